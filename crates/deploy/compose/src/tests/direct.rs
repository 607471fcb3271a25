//! The label `SidecarDirect`.

use super::{
    recreation::{Host, containers_of},
    *,
};
use crate::{plan::differences, preflight::check_labels};

/// A project with three callers of `bus`: `web` has no data, `shop` mentions `bus`, and `db` does
/// not.
fn callers_of_bus(label: &str) -> Project {
    let volume = |source: &str| json!([{ "type": "volume", "source": source }]);
    project(json!({
        "bus": { "expose": ["4222"], "labels": { "SidecarDirect": label } },
        "web": {},
        "shop": { "volumes": volume("uploads"), "environment": { "BUS": "bus" } },
        "db": { "volumes": volume("rows") },
    }))
}

/// Each history has several deploys, each with or without the label, and with `bus` on this host or
/// on another.
#[test]
fn name_leads_to_the_service_or_its_stand_in_after_any_history() {
    let deploys = sys::test_effort::quick_or_full_suite(3, 4);
    for history in 0..1_u32 << (2 * deploys) {
        let mut host = Host::default();
        for step in 0..deploys {
            let [is_labelled, is_local] = [0, 1].map(|bit| history >> (2 * step + bit) & 1 == 1);
            let project = callers_of_bus(&is_labelled.to_string());
            let chosen = if is_local {
                "web shop db bus"
            } else {
                "web shop db"
            };
            let had_link = |host: &Host| settings(&host.file, "db").contains(":bus\"");
            let db_had_link = had_link(&host);
            let recreated = host.deploy(&project, chosen);

            let case = format!("history {history:08b}, step {step}:\n{}", host.file);
            let containers = containers_of(&host.file);
            for caller in ["web", "shop", "db"] {
                let container = containers.iter().find(|one| one.service == caller);
                let is_direct = is_labelled && is_local;
                match container.unwrap().links.get("bus") {
                    Some(target) => {
                        let mut stand_ins = containers.iter().filter(|one| one.is_stand_in);
                        assert!(stand_ins.any(|one| one.targets.contains(target)), "{case}");
                        assert!(!is_direct || (caller == "db" && db_had_link), "{case}");
                    }
                    None => assert!(is_direct, "{case}"),
                }
            }
            assert!(!db_had_link || !recreated.contains("db"), "{case}");
            assert_eq!(host.deploy(&project, chosen), "", "{case}");
        }
    }
}

#[test]
fn new_direct_service_has_no_stand_in_on_its_host() {
    let text = file(&callers_of_bus("true"), "web bus", "");
    assert!(!text.contains("bus-stand-in"), "{text}");
}

#[test]
fn invalid_value_is_refused() {
    let (project, cluster) = (callers_of_bus("ture"), cluster(&[]));
    let plan = Plan::new(&project, names("bus"), None, &cluster, &[]);
    let error = check_labels(&plan).unwrap_err().to_string();
    assert!(
        error.contains("SidecarDirect of bus")
            && error.contains("expected true or false, got \"ture\""),
        "{error}"
    );
}

#[test]
fn label_is_advised_for_services_of_one_image_that_name_each_other() {
    let seed = json!({ "image": "nats" });
    let labelled = json!({ "image": "nats", "labels": { "SidecarDirect": "true" } });
    let peer = |image: &str, host: &str| json!({ "image": image, "command": [format!("--routes=nats://{host}:6222")] });
    let mut built = peer("nats", "seed");
    built["build"] = json!({ "context": "/nats" });
    for (seed, peer, is_advised) in [
        (&seed, peer("nats", "seed"), true),
        (&labelled, peer("nats", "seed"), false),
        (&seed, peer("client", "seed"), false),
        (&seed, peer("nats", "other"), false),
        (
            &seed,
            json!({ "image": "nats", "environment": { "INNER_API_URL": "http://seed:5001" } }),
            false,
        ),
        (&seed, built, false),
    ] {
        let (project, cluster) = (project(json!({ "seed": seed, "peer": peer })), cluster(&[]));
        let plan = Plan::new(&project, names("seed peer"), None, &cluster, &[]);
        let notes = differences::multi_host_caveats(&plan).concat();
        assert_eq!(notes.contains("SidecarDirect=true"), is_advised, "{peer}");
    }
}
