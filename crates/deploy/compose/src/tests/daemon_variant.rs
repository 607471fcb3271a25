//! Podman and rootless daemons.

use super::*;
use crate::preflight::{check_podman_links, check_rootless_docker};

#[test]
fn podman_runs_only_what_needs_no_link() {
    let (project, mut cluster) = (project(json!({ "web": {}, "db": {} })), cluster(&[]));
    for (is_podman, chosen, is_accepted) in
        [(false, "web", true), (true, "web", false), (true, "", true)]
    {
        cluster.daemon.is_podman = is_podman;
        let plan = Plan::new(&project, names(chosen), None, &cluster, &[]);
        assert_eq!(check_podman_links(&plan,).is_ok(), is_accepted, "{chosen}");
    }
}

#[test]
fn rootless_engine_runs_only_what_gets_no_calls() {
    let (project, mut cluster) = (project(json!({ "worker": {}, "db": {} })), cluster(&[]));
    cluster.daemon.is_rootless = true;
    assert!(failed_checks(&project, "db", &cluster, &[]).contains("rootless"));
    assert_eq!(failed_checks(&project, "", &cluster, &[]), "");

    let containers = recreation::containers_of(&file(&project, "worker", ""));
    let plan = Plan::new(&project, names("worker"), None, &cluster, &containers);
    assert!(check_rootless_docker(&plan,).is_none());

    cluster.is_guest = true;
    assert!(!failed_checks(&project, "db", &cluster, &[]).contains("rootless"));
}
