//! Reports members whose agent is older than the previous release. They stay members and are
//! routed, but nothing else is promised beside them.

use memberlist::{Handle, Member};
use problem::{Problem, ProblemReporter};
use sys::{
    text::format_list_up_to,
    version::{PREVIOUS_RELEASE, upgrade_advice},
};

use crate::member_meta::MemberMeta;

const LISTED_HOSTS_MAX: usize = 4;

/// Keeps the report up to date, until gossip shuts down.
pub async fn report(gossip: Handle) {
    let mut reporter = ProblemReporter::default();
    let mut members_rx = gossip.watch_members();
    loop {
        reporter.replace_problems(problem(&members_rx.borrow_and_update()));
        if members_rx.changed().await.is_err() {
            return;
        }
    }
}

fn problem(members: &[Member]) -> Option<Problem> {
    let outdated = members
        .iter()
        .filter(|member| MemberMeta::parse(&member.meta).is_outdated());
    let names = Vec::from_iter(outdated.map(|member| &member.name));
    let hosts = format_list_up_to(&names, LISTED_HOSTS_MAX);
    (!names.is_empty()).then(|| {
        Problem::warning(
            "cluster",
            format!("agents before {PREVIOUS_RELEASE} run on {hosts}"),
        )
        .with_cause("their services are routed, but locks, homes and key changes may fail")
        .with_remedy(upgrade_advice("them"))
    })
}
