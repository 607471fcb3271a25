//! Routes while the host `away` is silent.

use catalog::{
    RecordExpiryPolicy, SILENT_HOST_GRACE_PERIOD, StickyMode, Tags, TunnelHost, TunnelKey,
};

use super::*;

fn on(host: &str, label: impl FnOnce(&mut Tags)) -> InstanceRecord {
    let mut service = in_mode("http", instance(host, host, "db", 1, &[(9000, 80)]));
    label(&mut service.tags);
    service
}

fn end_stage(state: &mut CatalogState) {
    let monotonic = state.next_expiry().unwrap();
    assert!(monotonic <= Instant::now() + SILENT_HOST_GRACE_PERIOD);
    state.expire_records(Moment { monotonic, ..now() });
}

struct Outage {
    state: CatalogState,
    router: Router,
    before: Routes,
}

impl Outage {
    fn of(services: &[InstanceRecord]) -> Self {
        let (mut state, mut router) = (state("here", services), Router::default());
        let address = ([10, 0, 0, 1], 7946).into();
        state.set_tunnel_endpoint(
            "away",
            Some(TunnelHost {
                address,
                is_private: false,
            }),
        );
        let host = LocalHost {
            tunnel_keys: vec![TunnelKey([1; 32])],
            ..LocalHost::default()
        };
        let before = derive(&mut router, &state, &host);
        state.start_grace_period("away", address, now());
        state.mark_member_down("away", now());
        Self {
            state,
            router,
            before,
        }
    }

    fn routes(&mut self) -> &Routes {
        self.router.apply_snapshot(self.state.snapshot())
    }

    /// Hosts of the endpoints and of the silent instances, and whether the connections to `away`
    /// last.
    fn seen(&mut self) -> (Vec<&str>, Vec<&str>, bool) {
        let routes = self.routes();
        let route = &routes.by_port[&9000];
        let lasts = routes
            .retained_instances
            .contains(&stable_instance_hash("away", "away"));
        (hostnames(&route.endpoints), hostnames(&route.silent), lasts)
    }
}

#[test]
fn silent_instance_stays_only_where_no_other_serves_as_well() {
    let sticky = |kind| on("here", |traits| traits.set_sticky_mode(&kind));
    let plain = on("here", |_| ());
    for (other, used, is_kept) in [
        (plain.clone(), "here", false),
        (with_status(Status::Unhealthy, plain), "away", true),
        (on("here", Tags::mark_as_backup_instance), "away", true),
        (sticky(StickyMode::OwnCookie), "here", true),
        (sticky(StickyMode::Client), "here", true),
    ] {
        let mut outage = Outage::of(&[on("away", Tags::set_closes_on_failure), other]);
        let kept = Vec::from_iter(is_kept.then_some("away"));
        assert_eq!(outage.seen(), (vec![used], kept.clone(), true));
        end_stage(&mut outage.state);
        assert_eq!(outage.seen(), (vec![used], kept, is_kept));
        outage
            .state
            .mark_member_up("away", RecordExpiryPolicy::Membership, now());
        assert_eq!(outage.routes().clone(), outage.before);
    }
}

#[test]
fn time_a_failed_check_and_a_promotion_end_the_wait() {
    let ends: [fn(&mut CatalogState); 4] = [
        end_stage,
        |state| state.end_grace_period("away"),
        |state| announce(state, with_status(Status::Unhealthy, on("away", |_| ()))),
        |state| announce(state, on("here", |_| ())),
    ];
    for end in ends {
        let mut outage = Outage::of(&[
            on("away", Tags::set_closes_on_failure),
            on("here", Tags::mark_as_backup_instance),
        ]);
        end_stage(&mut outage.state);
        assert_eq!(outage.seen(), (vec!["away"], vec!["away"], true));
        end(&mut outage.state);
        assert_eq!(outage.seen(), (vec!["here"], vec![], false));
    }
}

#[test]
fn silent_instance_keeps_its_tunnel_while_this_host_has_a_key() {
    let mut outage = Outage::of(&[with_access(PortReachability::Tunnel, on("away", |_| ()))]);
    let before = outage.before.by_port[&9000].endpoints.clone();
    assert_eq!(outage.routes().by_port[&9000].endpoints, before);
    outage.router.set_host(&LocalHost::default());
    assert!(outage.routes().by_port.is_empty());
}
