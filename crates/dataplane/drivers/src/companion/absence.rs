//! What it means for this host's clients that its companion is not connected. No I/O.

use std::{collections::BTreeSet, net::SocketAddr};

use problem::Problem;
use proxy::plane::status::companion::{COMPANION_NAME, CompanionSetup};
use routes::Routes;
use sys::text::format_list_up_to;

const SERVICES_IN_MESSAGE_MAX: usize = 8;

/// The consequence of a missing companion.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Absence {
    /// Its own port and the service ports are open: a companion without the link has replaced it.
    Replaced,
    /// HAProxy has outlived it, and keeps its last routes.
    Outdated,
    /// The ports of these services are closed.
    Refusing(BTreeSet<String>),
    /// It would have no port to serve.
    Unneeded,
}

impl Absence {
    /// Decides from the addresses at which any process of this host is `listening`.
    pub(super) fn observe(
        setup: &CompanionSetup,
        routes: &Routes,
        listening: &BTreeSet<SocketAddr>,
    ) -> Self {
        let wanted = || {
            let all = routes.by_port.iter();
            all.filter(|(_, route)| setup.is_subscribed_to(&route.service))
        };
        let is_served =
            wanted().any(|(port, _)| listening.contains(&(setup.bind_ip, *port).into()));
        let services = BTreeSet::from_iter(wanted().map(|(_, route)| route.service.clone()));
        match (is_served, listening.contains(&setup.address)) {
            (false, _) if !services.is_empty() => Self::Refusing(services),
            (_, true) => Self::Replaced,
            (true, false) => Self::Outdated,
            (false, false) => Self::Unneeded,
        }
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let what = format!("the companion (`sidecar {COMPANION_NAME}`) is gone");
        let problem = match self {
            Self::Replaced => return None,
            Self::Outdated => Problem::warning("haproxy", what)
                .with_cause("HAProxy still serves, but its routes are no longer updated"),
            Self::Refusing(services) => Problem::failed("haproxy", what).with_cause(format!(
                "this host's clients cannot reach {}",
                format_list_up_to(services, SERVICES_IN_MESSAGE_MAX)
            )),
            Self::Unneeded => Problem::warning("haproxy", what),
        };
        Some(
            problem
                .with_remedy("start it again. If you have retired it, run")
                .with_command_to_forget(COMPANION_NAME),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use routes::Route;

    use super::*;

    #[test]
    fn open_ports_decide_what_the_absence_means() {
        let route = |service: &str| {
            Arc::new(Route {
                service: service.to_owned(),
                ..Route::default()
            })
        };
        let routes = Routes {
            by_port: [(80, route("web")), (81, route("api"))]
                .into_iter()
                .collect(),
            ..Routes::default()
        };
        let (own, web) = ("0.0.0.0:7778", "192.168.168.168:80");
        let refusing = || Absence::Refusing(["web".to_owned()].into());
        for (service, listening, expected) in [
            ("web", &[own, web][..], Absence::Replaced),
            ("web", &[web], Absence::Outdated),
            // The instance itself listens on this port.
            ("web", &["0.0.0.0:80"], refusing()),
            // The companion is back, but gets no state.
            ("web", &[own], refusing()),
            ("other", &[], Absence::Unneeded),
        ] {
            let setup = CompanionSetup {
                address: own.parse().unwrap(),
                bind_ip: [192, 168, 168, 168].into(),
                services: [service.to_owned()].into(),
            };
            let listening = listening.iter().map(|text| text.parse().unwrap());
            let absence = Absence::observe(&setup, &routes, &listening.collect());
            assert_eq!(absence, expected);
        }
    }
}
