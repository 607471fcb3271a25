//! Checks the seed hosts when no agent is running: resolves their names, connects to their gossip
//! ports, and compares their clocks with this host's.

use std::time::Duration;

use cluster_state::{
    cluster_time::CLOCK_OFFSET_TOLERANCE,
    join::seeds::{Seed, SeedErrorKind, Seeds},
};
use futures_util::future::join_all;
use jiff::Timestamp;
use net::{
    connector::{Address, Deadline, DialError, Dialer},
    resolver::Resolver,
};
use problem::{DiagnosticStep, Problem};
use tokio::time::{Instant, timeout};

use crate::api_client::{address::AgentEndpoint, agent::AgentClient};

pub(super) const NO_SEEDS_TEXT: &str = "none are set, so this host looks for no cluster";
/// Maximum number of seeds to check.
const TESTED_SEEDS_MAX: usize = 16;
/// Timeout for a connection, and for reading a seed's clock.
const SEED_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Smallest clock offset from the seeds, in seconds, that gets a warning. With an offset this
/// large, timestamps from different hosts become confusing to compare.
const CLOCK_OFFSET_WARNING_SECONDS: f64 = 2.0;

pub(super) async fn check_seeds(seeds: &Seeds) -> Vec<DiagnosticStep> {
    if seeds.list.is_empty() {
        return vec![DiagnosticStep::ok("seeds", NO_SEEDS_TEXT)];
    }
    let tests = seeds
        .list
        .iter()
        .take(TESTED_SEEDS_MAX)
        .map(|seed| probe_seed(seeds, seed));
    let results = join_all(tests).await;
    let offsets = results.iter().flatten().flatten().copied().collect();
    // One seed is enough to join. So if any seed responds, report the failures of the others only
    // as warnings.
    let any_seed_responds = results.iter().any(Result::is_ok);
    let findings = results
        .into_iter()
        .zip(&seeds.list)
        .map(|(result, seed)| match result {
            Ok(_) => DiagnosticStep::ok("seeds", format!("{seed} answers on its gossip port")),
            Err(problem) if any_seed_responds => problem.into_warning().into(),
            Err(problem) => problem.into(),
        });
    findings.chain(check_clock_against_seeds(offsets)).collect()
}

/// Connects to a seed. Returns the offset of its clock, if its API responds.
async fn probe_seed(seeds: &Seeds, seed: &Seed) -> Result<Option<f64>, Problem> {
    if seeds.seed_uses_api_port(seed) {
        return Err(seeds.join_failure_problem(seed, SeedErrorKind::UNREACHABLE, ""));
    }
    let address = |port| Address {
        host: seed.host.clone(),
        port,
    };
    let dialer = Dialer::new(Resolver::default());
    match dialer
        .connect(&address(seed.port), Deadline::after(SEED_REQUEST_TIMEOUT))
        .await
    {
        Ok(_) => {}
        Err(DialError::Resolve(error)) => {
            return Err(seeds.join_failure_problem(seed, SeedErrorKind::Unresolved, error));
        }
        Err(DialError::Timeout(error)) => {
            return Err(seeds.join_failure_problem(seed, SeedErrorKind::TIMED_OUT, error));
        }
        Err(error) => {
            return Err(seeds.join_failure_problem(seed, SeedErrorKind::UNREACHABLE, error));
        }
    }
    let offset = timeout(
        SEED_REQUEST_TIMEOUT,
        fetch_clock_offset_seconds(address(seeds.api_port)),
    )
    .await;
    Ok(offset.ok().flatten())
}

/// Returns the seconds by which the clock of the agent at this address is ahead of the local one.
async fn fetch_clock_offset_seconds(address: Address) -> Option<f64> {
    let agent = AgentClient::new(AgentEndpoint::remote(address)).ok()?;
    let (sent, before) = (Instant::now(), Timestamp::now());
    let overview = agent.fetch_overview().await.ok()?;
    let half = sent.elapsed().as_secs_f64() / 2.0;
    let theirs: Timestamp = overview.now.parse().ok()?;
    Some(theirs.duration_since(before).as_secs_f64() - half)
}

/// Compares the local clock with the seeds' clocks. `offsets` holds how many seconds each seed is
/// ahead. Like the agents, the check uses the median offset, or the lower of the two middle ones if
/// their number is even.
fn check_clock_against_seeds(mut offsets: Vec<f64>) -> Option<DiagnosticStep> {
    offsets.sort_unstable_by(f64::total_cmp);
    let median = *offsets.get(offsets.len().checked_sub(1)? / 2)?;
    let (side, seconds) = (
        if median < 0.0 { "ahead of" } else { "behind" },
        median.abs(),
    );
    let what = format!("this host's clock is {seconds:.1} s {side} the seeds' clocks");
    Some(match seconds {
        ..CLOCK_OFFSET_WARNING_SECONDS => DiagnosticStep::ok("clock", what),
        _ if seconds < CLOCK_OFFSET_TOLERANCE.as_secs_f64() => {
            cluster_state::cluster_time::clock_skew_problem(what)
                .into_warning()
                .into()
        }
        _ => cluster_state::cluster_time::clock_skew_problem(what).into(),
    })
}

#[cfg(test)]
mod tests {
    use problem::FindingStatus;

    use super::*;

    #[test]
    fn clock_is_compared_with_the_lower_median() {
        let state = |offsets: &[f64]| {
            check_clock_against_seeds(offsets.to_vec()).map(|finding| finding.state)
        };
        assert_eq!(state(&[]), None);
        assert_eq!(state(&[900.0, 0.1]), Some(FindingStatus::Ok));
        assert_eq!(state(&[0.0, 5.0, 6.0]), Some(FindingStatus::Warning));
        assert_eq!(state(&[-400.0]), Some(FindingStatus::Failed));
        let summary = check_clock_against_seeds(vec![-400.0]).unwrap().what;
        assert!(summary.contains("400.0 s ahead of"), "{summary}");
    }
}
