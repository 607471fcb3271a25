//! Weighted load balancing in the built-in proxy. `planes_agree` has the exact shares of the other data planes.

use blackbox::{AgentBuilder, Lab};

use crate::fixtures::{check::*, plane::*};

const PORT: u16 = 10_000;

#[test]
fn built_in_proxy_follows_weights() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _servers = [respond(host, 8300, "first"), respond(host, 8301, "second")];
    let mut agent = AgentBuilder::new(&lab, 0).start();
    let instance = |port, weight| with(target("web", "http", port, PORT), "Weight", weight);
    for percent in [25, 75] {
        let services = [instance(8300, percent), instance(8301, 100 - percent)];
        announce(&lab, &mut agent, &services);
        // The proxy also prefers the faster instance, so shares vary while the machine is busy.
        wait("shares follow the weights", || {
            let counts = host.count_responses(PORT, 100)?;
            let first = counts.get("first").copied().unwrap_or_default();
            ensure(first.abs_diff(percent) <= 3, counts)
        });
    }
}
