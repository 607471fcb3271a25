//! A spread project behaves as it does on one host.

use blackbox::spread;

use super::*;

/// The first has the oldest Compose, and the second the newest with the containerd image store.
/// `cargo bench -p blackbox --bench spread` runs more, and its variables apply here too.
const SEEDS: u64 = 2;

#[test]
fn random_projects_behave_as_on_one_host() {
    let program = env!("CARGO_BIN_EXE_lab-spread").as_ref();
    spread::compare(Lab::new, program, SEEDS);
}

#[test]
fn records_that_version_0_9_0_loses_are_found() {
    let program = env!("CARGO_BIN_EXE_lab-spread").as_ref();
    let released = blackbox::Release::of("0.9.0").program();
    let fault = spread::release_with(&Lab::new(&spread::HOSTS), program, &released, 1);
    assert_says(&fault.unwrap_err(), &["has lost"]);
}

#[test]
fn caller_outlasts_a_change_of_profiles_and_the_removal_of_a_service() {
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start_newest(&lab, lab.host(0), "one")];
    let agents = agents(&lab, &daemons);
    let shop = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let file = format!(
        "x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL }}
networks: {{ default: {{ name: outer, external: true }}, own: {{}} }}
services:
  web: {{ <<: *box, networks: {{ default: {{ ipv4_address: 172.29.0.2 }}, own: {{}} }} }}
  clerk: {{ <<: *box, networks: [own] }}
  cpu: &model {{ <<: *box, profiles: [cpu], container_name: model, depends_on: [web] }}
  gpu: {{ <<: *model, profiles: [gpu] }}
"
    );
    shop.write(
        "compose.yaml",
        &format!("{file}  mail: {{ <<: *box, networks: [own] }}"),
    );
    shop.run("docker network create --subnet 172.29.0.0/24 outer; sidecar compose clerk web cpu && docker compose up -d");
    let refusal = shop.try_run("timeout 60 docker compose run --rm -T mail");
    assert_says(&refusal.unwrap_err(), &["this container is a stand-in"]);
    let web = daemons[0].inspect("shop-web-1")["Id"].clone();

    shop.run("sidecar compose clerk web gpu; sidecar compose; docker compose up -d --remove-orphans; sidecar wait shop/gpu");
    assert_eq!(daemons[0].inspect("shop-web-1")["Id"], web);
    assert!(!shop.run("docker ps").contains("cpu"));
    wait("the name leads to the other profile", || {
        equals(
            shop.try_run("docker exec shop-web-1 /bin/busybox wget -qO- http://model/")?,
            "one",
        )
    });

    // In a shared network, the name of a removed service may pass to another project.
    let clerk = daemons[0].inspect("shop-clerk-1")["Id"].clone();
    shop.write("compose.yaml", &file);
    let output = shop.run("sidecar compose && docker compose up -d --remove-orphans");
    assert_says(&output, &["recreates web"]);
    assert_eq!(daemons[0].inspect("shop-clerk-1")["Id"], clerk);
    wait("the removed service is no longer announced", || {
        let all = crate::fixtures::agent::get_json(&agents[0], "/api/v2/instances")?;
        let mut instances = all["instances"].as_array().into_iter().flatten();
        let clerk = instances
            .find(|instance| instance["name"] == "shop/clerk")
            .ok_or("no clerk")?;
        equals(
            clerk["project"]["services"].to_string(),
            r#"["clerk","cpu","gpu","web"]"#,
        )
    });
}
