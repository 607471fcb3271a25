//! Encrypted gossip: only hosts with the same key are members.

use blackbox::{AgentBuilder, Lab};

use crate::fixtures::{
    check::{ensure, metric},
    cluster::{on_all, run},
};

#[test]
fn hosts_with_another_key_or_none_do_not_join() {
    let lab = Lab::new(&["one", "two", "other", "plain"]);
    let keys = [(); 2].map(|()| run(lab.host(0), "keygen").assert_prints(0, &[]).stdout);
    let [shared, another] = keys.each_ref().map(|key| key.trim());
    let start = |host, key| {
        let agent = AgentBuilder::new(&lab, host);
        agent.env("SIDECAR_GOSSIP_KEY", key).start()
    };
    let members = [start(0, shared), start(1, shared)];
    let strangers = [start(2, another), AgentBuilder::new(&lab, 3).start()];
    // Both members are seeds of the other hosts.
    on_all("each of the others has tried", &strangers, |agent| {
        ensure(agent.count_log_lines("cannot join seed") > 0, agent.log())
    });
    on_all("the others were rejected", &members, |agent| {
        let rejected = metric(agent, "sidecar_gossip_malformed_total")?;
        ensure(rejected > 0.0, "no attempt yet")?;
        agent.expect_members(&["one", "two"])
    });
    for agent in &strangers {
        assert_eq!(agent.expect_members(&[&agent.host.name]), Ok(()));
    }
    for agent in &members {
        assert_eq!(
            [shared, another].map(|key| agent.count_log_lines(key)),
            [0, 0]
        );
    }
}
