//! Detects dropped hosts: hosts that were removed from a project, but whose last deploy record
//! still lists the project's services. No I/O.
//!
//! `sidecar up` and `sidecar down` do not contact a host that is missing from `sidecar.yaml`, so
//! that host never learns of its removal. Only the other hosts that took part in its last deploy
//! know.
//!
//! A host counts as dropped if one of those other hosts reports a completed `up` or `down` that
//! left the host out. No clocks need to be compared: the reported command can only have run after
//! the deploy in which both hosts took part.

use deploy_state::ServiceStatus;

use super::host_report::HostProblemReport;

/// The reports of some hosts, each with the name of its host.
pub(super) type HostReports<'a> = [(&'a str, &'a HostProblemReport)];

/// Returns whether the host that reported `status` has been removed from the status's project.
pub(super) fn is_removed_from_project(status: &ServiceStatus, reports: &HostReports<'_>) -> bool {
    let known_to = |host: &str| {
        let of_host = reports.iter().filter(|(name, _)| *name == host);
        let mut projects = of_host.flat_map(|(_, report)| &report.projects);
        projects.find(|hosts| hosts.project == status.project)
    };
    let peers = known_to(&status.host).map_or(&[][..], |own| &own.of_last_deploy);
    let mut current = peers
        .iter()
        .filter_map(|peer| known_to(peer)?.current.as_ref());
    !status.is_deploying && current.any(|hosts| !hosts.contains(&status.host))
}

/// Returns whether a host runs no container of the project to which `status` belongs. `statuses`
/// are all service statuses of that host.
pub(super) fn runs_no_container(status: &ServiceStatus, statuses: &[ServiceStatus]) -> bool {
    let mut of_project = statuses
        .iter()
        .filter(|other| other.project == status.project);
    of_project.all(|other| other.running().next().is_none())
}

/// Returns the service statuses in a host's report. Statuses that are left over from projects which
/// no longer use the host are omitted.
pub(super) fn current_statuses<'a>(
    report: &'a HostProblemReport,
    reports: &HostReports<'_>,
) -> Vec<&'a ServiceStatus> {
    let all = report.statuses.iter();
    all.filter(|status| {
        !(is_removed_from_project(status, reports) && runs_no_container(status, &report.statuses))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use catalog::Timestamp;
    use deploy_state::containers::DeployedContainer;
    use deploy_state::{DeployEvent, DeployRecord, DesiredDeployState, DesiredServiceState};

    use super::{
        super::merge::{self, HostReportResponse},
        *,
    };

    /// Replays a history such as `up:one,two fail:one`, and returns the remedies that `status`
    /// suggests. `db` never runs on `two`.
    fn remedies(history: &str, web_runs_on_two: bool) -> Vec<String> {
        let mut records = ["one", "two"].map(|host| (host, DeployRecord::new("shop")));
        for (command, hosts) in history.split(' ').filter_map(|step| step.split_once(':')) {
            for (host, record) in records.iter_mut().filter(|(host, _)| hosts.contains(host)) {
                let service = DesiredServiceState {
                    replicas: 1,
                    has_work: true,
                    ..DesiredServiceState::default()
                };
                let services = ["web", "db"].map(|name| (name.to_owned(), service.clone()));
                let began = DeployEvent::Began(DesiredDeployState {
                    hosts: hosts.split(',').map(str::to_owned).collect(),
                    services: services.into_iter().filter(|_| *host == "two").collect(),
                    ..DesiredDeployState::default()
                });
                let succeeded = |covers_all_hosts| DeployEvent::Succeeded { covers_all_hosts };
                let events = match command {
                    "up" => [began, succeeded(true)],
                    "skip" => [began, succeeded(false)],
                    "down" => [DeployEvent::Withdrawn, succeeded(true)],
                    _ => [began, DeployEvent::Failed],
                };
                for event in events {
                    record.apply_deploy_event(event, &[], Timestamp::EPOCH);
                }
            }
        }
        let web = Vec::from_iter(web_runs_on_two.then(|| DeployedContainer {
            service: "web".into(),
            ..DeployedContainer::default()
        }));
        let answers = records.map(|(host, record)| {
            let report = HostProblemReport {
                statuses: record.compare_with_containers(host, &web, false),
                projects: vec![record.project_hosts()],
                ..HostProblemReport::default()
            };
            (host.to_owned(), HostReportResponse::Report(report))
        });
        let problems = merge::merge_reports(&answers, "one", Timestamp::EPOCH).problems;
        Vec::from_iter(problems.into_iter().map(|entry| entry.problem.remedy))
    }

    #[test]
    fn unfinished_deploy_of_a_host_ends_with_a_later_success_without_it() {
        for (history, is_cleared) in [
            ("up:one fail:one,two up:one", true),
            ("fail:one,two down:one", true),
            ("fail:one,two up:one fail:one", true),
            ("up:one fail:one,two", false),
            ("up:one fail:one,two fail:one", false),
            ("up:one fail:one,two skip:one", false),
            ("up:one fail:two", false),
        ] {
            assert_eq!(remedies(history, false).is_empty(), is_cleared, "{history}");
        }
    }

    #[test]
    fn dropped_host_that_runs_a_service_has_its_own_remedy() {
        let [remedy] = &remedies("fail:one,two up:one", true)[..] else {
            panic!("one deploy is unfinished");
        };
        assert!(remedy.starts_with("shop no longer uses two"), "{remedy}");
    }
}
