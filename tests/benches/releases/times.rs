//! The command's own time, with 15 services.

use std::time::Instant;

use blackbox::{IMAGE, Lab, Laptop, ProjectDirectory};

use crate::site;

const SERVICES: usize = 15;
const ROUNDS: usize = 7;

pub(crate) fn run() {
    let lab = Lab::exclusive(&["one"]);
    let (daemons, _agents) = site::start(&lab);
    let project = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let names = write_project(&project);

    project.run(&format!("sidecar deploy {} --watch 0s", names.join(" ")));
    let median = |script: &dyn Fn(usize) -> String| median(&project, script);
    let unchanged = median(&|_| "sidecar deploy".to_owned());
    let plain = median(&|_| "docker compose up -d".to_owned());
    println!(
        "no change, {SERVICES} services: {unchanged:.2} s, {:.1} times `docker compose up -d`",
        unchanged / plain
    );
    let changed = median(&|round| format!("RELEASE={round} sidecar deploy --watch 0s"));
    let own = median(&|_| {
        format!(
            "docker run -d --name own --network shop_default --stop-signal KILL {IMAGE}; docker stop own; docker rm own"
        )
    });
    println!(
        "one replacement: {:.2} s more than no change, of which the container's own start and stop take {own:.2} s; it adds {:.2} s",
        changed - unchanged,
        changed - unchanged - own
    );
}

/// Returns the names of the services.
fn write_project(project: &ProjectDirectory<'_>) -> Vec<String> {
    let names = Vec::from_iter((0..SERVICES).map(|number| format!("service-{number}")));
    let service =
        |name| format!("  {name}: {{ image: {IMAGE}, stop_signal: SIGKILL, expose: ['80'] }}\n");
    let services = String::from_iter(names.iter().map(service));
    let services = services.replacen("image:", "environment: [RELEASE], image:", 1);
    project.write("compose.yaml", &format!("services:\n{services}"));
    names
}

/// In seconds. The script may depend on the round.
fn median(project: &ProjectDirectory<'_>, script: &dyn Fn(usize) -> String) -> f64 {
    let mut seconds = Vec::from_iter((0..ROUNDS).map(|round| {
        let began = Instant::now();
        project.run(&script(round));
        began.elapsed().as_secs_f64()
    }));
    seconds.sort_by(f64::total_cmp);
    seconds[ROUNDS / 2]
}

/// Two hosts, so that each has a core of a small machine.
pub(crate) fn run_up() {
    let lab = Lab::exclusive(&["one", "two"]);
    let (daemons, _agents) = site::start(&lab);
    let hosts = [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let mut laptop = Laptop::new(&lab, "shop");
    hosts.iter().for_each(|host| laptop.start_ssh_server(host));
    let names = write_project(&laptop.project).join(", ");
    laptop.project.write(
        "sidecar.yaml",
        &format!("hosts: {{one: [{names}], two: [{names}]}}"),
    );
    laptop.project.run("sidecar up --watch 0s");
    let up = median(&laptop.project, &|_| "sidecar up".to_owned());
    let login = median(&laptop.project, &|_| "ssh one true".to_owned());
    let deploy = median(&hosts[0], &|_| {
        "cd ../sidecar-projects/shop; sidecar deploy".to_owned()
    });
    println!(
        "no change, `up` on two hosts: {up:.2} s, {:.2} times one host's `deploy`; a login takes {login:.2} s",
        up / deploy
    );
}
