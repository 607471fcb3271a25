//! The differential test of `sidecar compose`: a random project runs with plain Compose on one host, and spread over two others.
//!
//! | after | invariant |
//! |---|---|
//! | each `up` | the same programs run, only on the chosen hosts, and each gets the same answers at every name and port |
//! | a change | a container is recreated only if it is on one host, or if the command has said so |
//! | a new or removed service | the same, without that exception for containers with data |
//! | a change | the names of other services keep their addresses, unless the command has said otherwise |
//! | the last change | a tool runs its own program, or names a host on which it does |
//!
//! Then `releases` runs `sidecar deploy` on the two hosts. `versions` chooses Compose and the image store.

mod journal;
mod project;
mod releases;
mod site;
mod versions;

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    path::Path,
    thread,
    time::Instant,
};

use self::{
    project::{Change, POOL, PROGRAM, Project},
    site::{ComposeHost, Programs},
    versions::{Plugins, Store},
};
use crate::{
    Agent, Lab, WAIT_TIMEOUT, binary::stripped, eventually, faults::variable, image::Image, sidecar,
};

/// The names of the hosts that a lab needs.
pub const HOSTS: [&str; 3] = ["plain", "left", "right"];

/// Runs `SPREAD_SEEDS` seeds, or else `count`, from `SPREAD_SEED` on, and prints a line for each. `program` is `lab-spread`.
/// The seeds of one image store share a lab, which `new_lab` makes.
///
/// # Panics
/// At the end, if a seed has shown a difference.
pub fn compare(new_lab: fn(&[&str]) -> Lab, program: &Path, count: u64) {
    let first = variable("SPREAD_SEED").unwrap_or(1);
    let all = first..first + variable("SPREAD_SEEDS").unwrap_or(count);
    let (mut failed, mut logs) = (Vec::new(), String::new());
    for store in [Store::Classic, Store::Containerd] {
        let seeds: Vec<_> = all
            .clone()
            .filter(|seed| Store::of(*seed) == store)
            .collect();
        if seeds.is_empty() {
            continue;
        }
        let lab = new_lab(&HOSTS);
        let failed_here = run_seeds(&lab, program, store, &seeds);
        if !failed_here.is_empty() {
            logs += &lab.logs();
        }
        failed.extend(failed_here);
    }
    assert!(
        failed.is_empty(),
        "{logs}seeds {failed:?} differ; repeat one with SPREAD_SEED=N SPREAD_SEEDS=1"
    );
}

/// Runs only the releases of one seed, with this `sidecar`. Returns the first fault.
///
/// # Errors
/// When there is one.
pub fn release_with(lab: &Lab, program: &Path, sidecar: &Path, seed: u64) -> Result<(), String> {
    let (image, plugins) = (image_of(lab, program), Plugins::of(seed));
    let (compose_hosts, _agents) = start_hosts(lab, &image, Store::of(seed), sidecar);
    compose_hosts
        .iter()
        .for_each(|host| host.use_plugins(&plugins));
    run(
        &compose_hosts,
        &mut Project::new(seed, plugins.has_hooks),
        true,
    )
    .map(drop)
}

/// Returns the seeds that have failed.
fn run_seeds(lab: &Lab, program: &Path, store: Store, seeds: &[u64]) -> Vec<u64> {
    let image = image_of(lab, program);
    let (compose_hosts, _agents) = start_hosts(lab, &image, store, &sidecar());
    let only_releases = variable("SPREAD_ONLY_RELEASES") == Some(1);
    let mut failed = Vec::new();
    for &seed in seeds {
        let plugins = Plugins::of(seed);

        compose_hosts
            .iter()
            .for_each(|host| host.use_plugins(&plugins));
        let (start, mut project) = (Instant::now(), Project::new(seed, plugins.has_hooks));
        let verdict = match run(&compose_hosts, &mut project, only_releases) {
            Ok(summary) => summary,
            Err(difference) => {
                failed.push(seed);
                for compose_host in &compose_hosts[1..] {
                    lab.write(
                        &format!("seed{seed}-{}.log", compose_host.name),
                        &compose_host.describe(),
                    );
                }
                format!("{difference}\n{}", project.describe())
            }
        };
        on_all(&compose_hosts, ComposeHost::clear).expect("the engines work");
        writeln!(
            io::stderr(),
            "seed {seed}, {} Compose, {store:?} store, {:.0?}: {verdict}",
            plugins.name,
            start.elapsed()
        )
        .expect("the output is open");
    }
    failed
}

fn image_of(lab: &Lab, program: &Path) -> Image {
    let program = stripped(lab, program);
    Image::from_files(lab, &[(program.as_ref(), &PROGRAM[1..])])
}

fn start_hosts<'lab>(
    lab: &'lab Lab,
    image: &'lab Image,
    store: Store,
    sidecar: &Path,
) -> ([ComposeHost<'lab>; 3], [Agent; 2]) {
    let compose_hosts = [0, 1, 2].map(|host| ComposeHost::start(lab, host, image, store));
    compose_hosts
        .iter()
        .for_each(|host| host.directory.install(sidecar));
    let key = compose_hosts[0].directory.run("sidecar keygen");
    let agents = [1, 2].map(|host| {
        let agent = compose_hosts[host]
            .daemon
            .agent(lab, host)
            .program(sidecar)
            .env("SIDECAR_GOSSIP_KEY", &key);
        agent
            .env("SIDECAR_SEEDS", &lab.host(1).ip.to_string())
            .start()
    });
    for agent in &agents {
        eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
    }
    (compose_hosts, agents)
}

/// The state of all hosts after `up`, the plain one first.
struct Deployment {
    /// Outputs of `sidecar compose`.
    outputs: Vec<String>,
    programs: Vec<Programs>,
}

/// Returns a summary of what was compared.
fn run(
    compose_hosts: &[ComposeHost<'_>],
    project: &mut Project,
    only_releases: bool,
) -> Result<String, String> {
    let mut changes = project.changes().to_vec();
    if only_releases {
        // The seed keeps its releases.
        for change in changes.drain(..) {
            project.apply(change);
        }
    }
    let mut deployments = vec![up(compose_hosts, project)?];
    for (step, change) in changes.into_iter().enumerate() {
        project.apply(change);
        let explained = |difference| format!("after {change:?}: {difference}");
        let after = up(compose_hosts, project).map_err(explained)?;
        for host in 1..compose_hosts.len() {
            check_change(project, change, host, &deployments[step], &after).map_err(explained)?;
        }
        deployments.push(after);
    }
    if project.has_tool() && !only_releases {
        check_tool(compose_hosts)?;
    }
    let spread = deployments
        .iter()
        .flat_map(|deployment| &deployment.programs[1..]);
    let answers: usize = spread
        .flat_map(Programs::values)
        .map(|program| program.answers.len())
        .sum();
    // Its health checks would only cost processor time from here on.
    compose_hosts[0].clear()?;
    let last = deployments.last().expect("there is a first one");
    let broken = releases::run(&compose_hosts[1..], project, &last.programs[1..])?;
    Ok(format!("{answers} equal answers, {broken} refused"))
}

fn up(compose_hosts: &[ComposeHost<'_>], project: &Project) -> Result<Deployment, String> {
    let outputs = on_all(compose_hosts, |compose_host| compose_host.prepare(project))?;
    on_all(compose_hosts, ComposeHost::up)?;
    // Otherwise all hosts could agree on the answers of a project that is still starting.
    compose_hosts[0].await_servers();
    let programs = settle(
        || on_all(compose_hosts, |compose_host| compose_host.programs(project)),
        |programs| check_programs(project, programs),
    )?;
    Ok(Deployment { outputs, programs })
}

/// Polls the hosts until they pass the check. A failure of `poll` is final.
fn settle(
    poll: impl Fn() -> Result<Vec<Programs>, String>,
    check: impl Fn(&[Programs]) -> Result<(), String>,
) -> Result<Vec<Programs>, String> {
    let start = Instant::now();
    loop {
        let programs = poll()?;
        match check(&programs) {
            Ok(()) => return Ok(programs),
            Err(difference) if start.elapsed() > WAIT_TIMEOUT => return Err(difference),
            // A look starts a process in every server, so the pauses grow.
            Err(_) => thread::sleep(start.elapsed() / 4),
        }
    }
}

fn check_programs(project: &Project, programs: &[Programs]) -> Result<(), String> {
    let plain = &programs[0];
    for (side, spread) in programs[1..].iter().enumerate() {
        let (host, choice) = (HOSTS[side + 1], project.choice(side));
        // The name of a job begins with that of its server.
        let expected = plain
            .keys()
            .filter(|name| choice.split(' ').any(|chosen| name.starts_with(chosen)));
        same(&format!("programs on {host}"), expected, spread.keys())?;
        for (name, program) in spread {
            if program.states != plain[name].states {
                return Err(format!(
                    "{name} on {host} is {:?}, expected {:?}",
                    program.states, plain[name].states
                ));
            }
            same(
                &format!("answers to {name} on {host}"),
                plain[name].answers.keys(),
                program.answers.keys(),
            )?;
        }
    }
    Ok(())
}

fn check_change(
    project: &Project,
    change: Change,
    host: usize,
    before: &Deployment,
    after: &Deployment,
) -> Result<(), String> {
    let output = &after.outputs[host];
    for (name, new) in &after.programs[host] {
        let Some(old) = before.programs[host].get(name) else {
            continue;
        };
        let fail = |what: &str| {
            Err(format!(
                "{name} on {} {what}; the command said:\n{output}",
                HOSTS[host]
            ))
        };
        let is_said = [':', ',']
            .iter()
            .any(|end| output.contains(&format!("recreates {name}{end}")));
        let is_needed = before.programs[0][name].containers != after.programs[0][name].containers;
        let is_allowed = match project.has_data(name) {
            true => is_said && (is_needed || change == Change::Move),
            false => is_said || is_needed,
        };
        match (old.containers != new.containers, is_allowed, is_said) {
            (true, true, _) => continue,
            (true, false, _) => return fail("was recreated"),
            (false, _, true) => return fail("was not recreated"),
            (false, _, false) => {}
        }
        for (answer, addresses) in &old.answers {
            // A name that the caller has itself is left to Docker, where a new version may get a new address.
            let may_change = output.contains(&format!("{name} keeps its container"))
                || (change != Change::Move && answer.starts_with(POOL));
            if !may_change && new.answers.get(answer).is_some_and(|now| now != addresses) {
                return fail(&format!("has another address for {answer}"));
            }
        }
    }
    Ok(())
}

fn check_tool(compose_hosts: &[ComposeHost<'_>]) -> Result<(), String> {
    let outcomes = on_all(compose_hosts, |compose_host| Ok(compose_host.run_tool()))?;
    let expected = outcomes[0].clone()?;
    for (host, other) in [(1, 2), (2, 1)] {
        match &outcomes[host] {
            Ok(answers) => same(
                &format!("the tool on {}", HOSTS[host]),
                expected.keys(),
                answers.keys(),
            )?,
            Err(output)
                if outcomes[other].is_ok()
                    && output.contains(&format!("such as {}", HOSTS[other])) => {}
            Err(output) => return Err(output.clone()),
        }
    }
    Ok(())
}

fn same<'a>(
    what: &str,
    plain: impl Iterator<Item = &'a String>,
    spread: impl Iterator<Item = &'a String>,
) -> Result<(), String> {
    let (plain, spread) = (BTreeSet::from_iter(plain), BTreeSet::from_iter(spread));
    match plain == spread {
        true => Ok(()),
        false => Err(format!(
            "{what}: missing {:?}, surplus {:?}",
            &plain - &spread,
            &spread - &plain
        )),
    }
}

/// Runs a step on all hosts at once, since one may wait for another.
fn on_all<H: Sync, T: Send>(
    hosts: &[H],
    step: impl Fn(&H) -> Result<T, String> + Sync,
) -> Result<Vec<T>, String> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(hosts.iter().map(|host| scope.spawn(|| step(host))));
        threads
            .into_iter()
            .map(|thread| thread.join().expect("the step does not panic"))
            .collect()
    })
}
