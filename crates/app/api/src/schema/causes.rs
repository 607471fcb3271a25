//! The reasons why a service is down or degraded, shared by the CLI, the web UI and the metrics. No
//! I/O.
//!
//! A new cause also needs a code in `api_types::string_enums`.

use routes::{ExclusionReason, RouteExclusion};
use sys::text::format_list_up_to;

use super::{CauseCode, OutageCause, ServiceSummary};

/// Maximum number of hosts named in the text of one outage cause.
const HOSTS_IN_MESSAGE_MAX: usize = 3;

impl OutageCause {
    /// The cause shown for a service that is down because it has callers but no instance left.
    pub const STOPPED_TEXT: &str = "it was stopped or removed, and still has callers";
    /// The cause shown for a service that is known only from its traffic. It may never have run.
    pub const NO_INSTANCE_TEXT: &str = "it has callers, but no instance";

    /// Describes why a healthy instance is left out of a route.
    pub(super) fn not_routed(exclusion: &RouteExclusion) -> Self {
        let text = match (&exclusion.reason, exclusion.service_port) {
            (ExclusionReason::PortOwnedBy(owner), port) => {
                format!("not routed, because port {port} belongs to {owner}")
            }
            (reason, _) => format!("not routed, because {reason}"),
        };
        Self {
            code: CauseCode::NotRouted,
            text,
        }
    }
}

impl ServiceSummary {
    /// Returns the reasons why the service is down or degraded. If the agent sent none, they are
    /// derived from the summary's other fields.
    pub fn outage_causes(&self) -> Vec<OutageCause> {
        if !self.causes.is_empty() {
            return self.causes.clone();
        }
        let mut causes = Vec::new();
        let mut add = |code, text| causes.push(OutageCause { code, text });
        let dead: Vec<_> = self.dead_hosts.difference(&self.second_copies).collect();
        match (&dead[..], &self.empty_home) {
            ([], Some(home)) if self.is_down() => add(
                CauseCode::EmptyHome,
                format!("it does not run on its home {home}"),
            ),
            ([], _) => {}
            ([host], _) => add(CauseCode::DeadHost, format!("host {host} is dead")),
            _ => add(
                CauseCode::DeadHost,
                format!(
                    "hosts {} are dead",
                    format_list_up_to(dead, HOSTS_IN_MESSAGE_MAX)
                ),
            ),
        }
        let copies: Vec<_> = self.second_copies.difference(&self.dead_hosts).collect();
        if !copies.is_empty() {
            let hosts = format_list_up_to(copies, HOSTS_IN_MESSAGE_MAX);
            add(
                CauseCode::SecondCopy,
                format!("a second copy on {hosts} gets no callers"),
            );
        }
        let counts = self.instances;
        for (count, code, state) in [
            (counts.unhealthy, CauseCode::Unhealthy, "unhealthy"),
            (counts.unknown, CauseCode::Unchecked, "not checked yet"),
            (counts.draining, CauseCode::Drained, "drained"),
        ] {
            if count > 0 {
                add(code, format!("{count} {state}"));
            }
        }
        if causes.is_empty() && self.is_down() && counts.alive == 0 {
            causes.push(OutageCause {
                code: CauseCode::Stopped,
                text: OutageCause::STOPPED_TEXT.to_owned(),
            });
        }
        causes
    }
}
