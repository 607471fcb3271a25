//! Watches the host name, which DHCP or cloud-init may set after the agent has started.

use std::time::Duration;

use config::Config;
use tracing::info;

const HOSTNAME_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Host names that mean "no name set", as after the loss of a DHCP lease.
const PLACEHOLDER_HOSTNAMES: [&str; 3] = ["localhost", "localhost.localdomain", "(none)"];

/// Waits until the machine's host name changes so that the agent's node name is no longer `name`.
/// Returns the new configuration from `resolve`. A change that yields no valid configuration is
/// ignored.
pub(super) async fn wait_for_hostname_change(
    name: String,
    resolve: impl Fn() -> Option<Config>,
) -> Config {
    let mut seen = name.clone();
    loop {
        tokio::time::sleep(HOSTNAME_CHECK_INTERVAL).await;
        let before = std::mem::replace(&mut seen, sys::hostname());
        if seen != before
            && !PLACEHOLDER_HOSTNAMES.contains(&seen.as_str())
            && let Some(config) = resolve().filter(|config| config.node_name != name)
        {
            info!(
                from = name,
                to = seen,
                "this host's name has changed; joining again under the new one"
            );
            return config;
        }
    }
}
