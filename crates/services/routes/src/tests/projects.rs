//! Problems of the Compose projects of this host.

use catalog::{ComposeIssues, ServiceHostAssignment, UnmanagedContainer};
use problem::{Problem, Severity};

use super::*;

fn database(name: &str, services: &str) -> InstanceRecord {
    let mut service = instance("there", "a", name, 1, &[]);
    service.tags.set_compose_services(services);
    service.tags.mark_as_storing_data();
    service
}

fn problems(local: &ComposeIssues, services: &[InstanceRecord]) -> Vec<Problem> {
    let host = LocalHost {
        compose_issues: local.clone(),
        ..LocalHost::default()
    };
    project_problems::local_project_problems(&host, &routes(services).named, &snapshot(services))
}

#[test]
fn uncovered_container_is_a_failure_if_it_has_data() {
    use ServiceHostAssignment::*;
    let (failure, warning) = (("data", Severity::Failed), ("compose", Severity::Warning));
    for (coverage, has_data, is_elsewhere, expected) in [
        (PlacedElsewhere, true, false, Some(failure)),
        (PlacedElsewhere, false, true, Some(failure)),
        (PlacedElsewhere, false, false, Some(warning)),
        (PlacedHere, true, false, Some(failure)),
        (PlacedHere, false, false, Some(warning)),
        (Unknown, true, false, Some(failure)),
        (Tool, true, false, Some(warning)),
        (FormerPlacement, true, true, Some(failure)),
        (FormerPlacement, true, false, None),
    ] {
        let container = UnmanagedContainer {
            container: "shop-db-1".into(),
            has_data,
            placement_status: coverage,
        };
        let local = ComposeIssues {
            uncovered: [("shop/db".into(), container)].into(),
            ..ComposeIssues::default()
        };
        let services = Vec::from_iter(is_elsewhere.then(|| database("shop/db", "db")));
        let problem = problems(&local, &services).pop();
        let kind = problem
            .as_ref()
            .map(|problem| (&*problem.part, problem.severity));
        assert_eq!(kind, expected, "{local:?}");
        let text = problem.map(|problem| problem.to_string());
        let text = text.unwrap_or_default();
        assert_eq!(text.contains("the data on there"), is_elsewhere, "{text}");
    }
}

#[test]
fn called_service_without_a_record_names_its_departed_home() {
    let mut host = LocalHost::default();
    let occasion = catalog::HomeDecisionMetadata {
        by: "a",
        reason: catalog::HomeReason::FirstStart,
        now: Timestamp::EPOCH,
        members: 2,
    };
    Arc::make_mut(&mut host.homes)
        .record_decision("shop/db", Some("gone"), occasion)
        .unwrap();
    let found = |host: &LocalHost, services: &[InstanceRecord]| {
        missing_services::missing_service_problems(
            host,
            &routes(services).named,
            &snapshot(services),
        )
    };
    assert_eq!(found(&host, &[]), [], "nothing calls it here");
    host.compose_issues.stand_ins.insert("shop/db".into());
    assert_eq!(found(&host, &[]), [], "it has lost its key");
    host.tunnel_keys.push(catalog::TunnelKey([1; 32]));
    assert_eq!(
        found(&host, &[])[0].cause,
        "the agent of gone, which has its data, has stopped or left"
    );
    assert_eq!(found(&host, &[database("shop/db", "db")]), []);
}

#[test]
fn awaited_service_names_a_project_with_the_same_services() {
    let local = ComposeIssues {
        stand_ins: ["blog-main/db".into()].into(),
        pending: [("blog-main/db".into(), ["db".into(), "site".into()].into())].into(),
        ..ComposeIssues::default()
    };
    let found = problems(&local, &[database("blog/db", "db,site")]);
    assert_eq!(
        found[0].what,
        "no host runs blog-main/db, but there runs blog/db"
    );
    assert!(found[0].remedy.contains("COMPOSE_PROJECT_NAME=blog "));
    let own = InstanceRecord {
        id: "b".into(),
        ..database("blog-main/db", "db,site")
    };
    for services in [
        vec![database("shop/db", "db,web")],
        vec![database("blog/site", "db,site")],
        vec![database("blog/db", "")],
        vec![database("blog/db", "db,site"), own],
    ] {
        assert_eq!(problems(&local, &services), []);
    }
}

#[test]
fn service_is_missing_only_while_containers_wait_for_it() {
    let mut local = ComposeIssues::default();
    local.stand_ins.insert("shop/db".into());
    assert_eq!(problems(&local, &[]), []);
    local.blocking.insert("shop/db".into());
    assert_eq!(problems(&local, &[])[0].what, "no host runs shop/db");
    assert_eq!(problems(&local, &[database("shop/db", "db")]), []);
}
