//! Builds the response of `/api/v2/problems` from the reports of all hosts. No I/O.

use catalog::Timestamp;
use deploy_state::ServiceStatus;
use problem::{Problem, Severity};
use sys::text::format_list_up_to;

use super::{deploy_warnings, dropped_hosts, host_report::HostProblemReport, versions};
use crate::schema::{ClusterProblem, ClusterProblems};

/// Maximum number of problems listed for one host, and for the whole cluster. If there are more,
/// warnings are dropped before failures.
pub(super) const PROBLEMS_PER_HOST_MAX: usize = 32;
const CLUSTER_PROBLEMS_MAX: usize = 256;
/// Maximum number of hosts named in one message.
const HOSTS_IN_MESSAGE_MAX: usize = 4;

#[derive(Debug)]
pub(super) enum HostReportResponse {
    Report(HostProblemReport),
    Silent,
}

/// Merges the hosts' reports into one list of problems. `responses` holds the name and response of
/// each host, including `own_host`.
pub(super) fn merge_reports(
    responses: &[(String, HostReportResponse)],
    own_host: &str,
    now: Timestamp,
) -> ClusterProblems {
    let hosts_with = |is_wanted: fn(&HostReportResponse) -> bool| {
        let hosts = responses.iter().filter(|(_, response)| is_wanted(response));
        Some(format_list_up_to(
            hosts.map(|(host, _)| host),
            HOSTS_IN_MESSAGE_MAX,
        ))
        .filter(|hosts| !hosts.is_empty())
    };
    let (mut reports, mut running) = (Vec::new(), Vec::new());
    for (host, response) in responses {
        if let HostReportResponse::Report(report) = response {
            reports.push((host.as_str(), report));
            running.extend(
                report
                    .versions
                    .iter()
                    .flatten()
                    .map(|version| (host.as_str(), version)),
            );
        }
    }
    let mut document = ClusterProblems {
        problems: problems_of_other_hosts(&reports, own_host),
        ..ClusterProblems::default()
    };
    if let Some(hosts) = hosts_with(|response| matches!(response, HostReportResponse::Silent)) {
        let problem = Problem::warning("hosts", format!("no answer from {hosts}"))
            .with_cause("their problems are not listed")
            .with_command("sidecar members");
        document.problems.insert(0, problem.into());
    }
    let statuses = Vec::from_iter(
        reports
            .iter()
            .flat_map(|(_, report)| dropped_hosts::current_statuses(report, &reports)),
    );
    let is_dropped =
        |status: &ServiceStatus| dropped_hosts::is_removed_from_project(status, &reports);
    let is_reported = |id: &str| {
        reports
            .iter()
            .flat_map(|(_, report)| &report.problems)
            .any(|problem| problem.subject == id)
    };
    let in_transition =
        deploy_warnings::add_deploy_warnings(&statuses, &is_reported, &is_dropped, &mut document);
    running.retain(|(_, version)| !in_transition.contains(&&*version.image.project));
    versions::add_mismatch_warnings(&running, now, &mut document);
    if let Some(hosts) = hosts_with(|response| {
        matches!(
            response,
            HostReportResponse::Report(HostProblemReport { versions: None, .. })
        )
    }) {
        document.notes.push(format!(
            "the versions deployed on {hosts} are unknown: Docker did not list them in time"
        ));
    }

    document
}

/// Returns the problems of all hosts other than `own_host`. A problem that several hosts report is
/// listed once, with all their names. A problem that `own_host` also has is left out.
fn problems_of_other_hosts(
    reports: &[(&str, &HostProblemReport)],
    own_host: &str,
) -> Vec<ClusterProblem> {
    let own = reports.iter().find(|(host, _)| *host == own_host);
    let is_own = |problem: &Problem| own.is_some_and(|(_, own)| own.problems.contains(problem));
    let mut merged: Vec<ClusterProblem> = Vec::new();
    for severity in [Severity::Failed, Severity::Warning] {
        for &(host, report) in reports {
            let problems = report.problems.iter().take(PROBLEMS_PER_HOST_MAX);
            for problem in
                problems.filter(|problem| problem.severity == severity && !is_own(problem))
            {
                if let Some(same) = merged.iter_mut().find(|other| other.problem == *problem) {
                    same.hosts.push(host.to_owned());
                } else if merged.len() < CLUSTER_PROBLEMS_MAX {
                    merged.push(ClusterProblem {
                        hosts: vec![host.to_owned()],
                        problem: problem.clone(),
                    });
                }
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_problem_is_listed_once_and_an_older_agent_is_not_silent() {
        let report = |problems: &[&Problem]| {
            HostReportResponse::Report(HostProblemReport {
                problems: problems.iter().copied().cloned().collect(),
                versions: Some(Vec::new()),
                ..HostProblemReport::default()
            })
        };
        let [everywhere, twice] =
            ["everywhere", "twice"].map(|what| Problem::warning("route", what));
        let responses = [
            ("a", report(&[&everywhere])),
            ("b", report(&[&everywhere, &twice])),
            ("c", report(&[&Problem::failed("dns", "broken"), &twice])),
            ("frozen", HostReportResponse::Silent),
        ];
        let responses = responses.map(|(host, response)| (host.to_owned(), response));
        let document = merge_reports(&responses, "a", Timestamp::EPOCH);
        let lines = document
            .problems
            .iter()
            .map(|entry| format!("{:?} {}", entry.hosts, entry.problem.what));
        let lines: Vec<_> = lines.chain(document.notes).collect();
        expect_test::expect![[r#"
            [] no answer from frozen
            ["c"] broken
            ["b", "c"] twice"#]]
        .assert_eq(&lines.join("\n"));
    }
}
