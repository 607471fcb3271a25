//! The differential test of `sidecar compose`: a random project runs with plain Compose on one host, and spread over two others.
//!
//! | after | invariant |
//! |---|---|
//! | each `up` | the same programs run, only on the chosen hosts, and each gets the same answers at every name and port |
//! | a change | a container is recreated only if it is on one host, or if the command has said so |
//! | a new or removed service | the same, without that exception for containers with data |
//! | a change | the names of other services keep their addresses, unless the command has said otherwise |
//! | the last change | a tool runs its own program, or names a host on which it does |

mod project;
mod site;

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    path::Path,
    thread,
    time::Instant,
};

use self::{
    project::{Change, POOL, Project},
    site::{Programs, Site},
};
use crate::{Lab, SETTLED, eventually, faults::variable, wait::pause};

/// Names of the hosts that the lab needs.
pub const HOSTS: [&str; 3] = ["plain", "left", "right"];

/// Runs `SPREAD_SEEDS` seeds, or else `count`, from `SPREAD_SEED` on, and prints a line for each. `program` is `lab-spread`.
///
/// # Panics
/// At the end, if a seed has shown a difference.
pub fn compare(lab: &Lab, program: &Path, count: u64) {
    let sites = [0, 1, 2].map(|host| Site::start(lab, host, program));
    let key = sites[0].directory.types("sidecar keygen");
    let agents = [1, 2].map(|host| {
        let agent = sites[host]
            .engine
            .agent(lab, host)
            .env("SIDECAR_GOSSIP_KEY", &key);
        agent
            .env("SIDECAR_SEEDS", &lab.host(1).ip.to_string())
            .start()
    });
    for agent in &agents {
        eventually("the agent is ready", SETTLED, || agent.expect_ready());
    }
    let (first, mut failed) = (variable("SPREAD_SEED").unwrap_or(1), Vec::new());
    for seed in first..first + variable("SPREAD_SEEDS").unwrap_or(count) {
        let (start, mut project) = (Instant::now(), Project::new(seed));
        let verdict = match run(&sites, &mut project) {
            Ok(answers) => format!("{answers} equal answers"),
            Err(difference) => {
                failed.push(seed);
                format!("{difference}\n{}", project.describe())
            }
        };
        on_all(&sites, Site::clear).expect("the engines work");
        writeln!(
            io::stderr(),
            "seed {seed}, {:.0?}: {verdict}",
            start.elapsed()
        )
        .expect("the output is open");
    }
    assert!(
        failed.is_empty(),
        "seeds {failed:?} differ; repeat one with SPREAD_SEED=N SPREAD_SEEDS=1"
    );
}

/// The state of all hosts after `up`, the plain one first.
struct Deployment {
    /// Outputs of `sidecar compose`.
    outputs: Vec<String>,
    programs: Vec<Programs>,
}

/// Returns the number of compared answers.
fn run(sites: &[Site<'_>], project: &mut Project) -> Result<usize, String> {
    let mut deployments = vec![deploy(sites, project)?];
    for (step, change) in project.changes().into_iter().enumerate() {
        project.apply(change);
        let explained = |difference| format!("after {change:?}: {difference}");
        let after = deploy(sites, project).map_err(explained)?;
        for host in 1..sites.len() {
            check_change(project, change, host, &deployments[step], &after).map_err(explained)?;
        }
        deployments.push(after);
    }
    if project.has_tool() {
        check_tool(sites)?;
    }
    let spread = deployments
        .iter()
        .flat_map(|deployment| &deployment.programs[1..]);
    Ok(spread
        .flat_map(Programs::values)
        .map(|program| program.answers.len())
        .sum())
}

fn deploy(sites: &[Site<'_>], project: &Project) -> Result<Deployment, String> {
    let outputs = on_all(sites, |site| site.prepare(project))?;
    on_all(sites, Site::up)?;
    let start = Instant::now();
    loop {
        let programs = on_all(sites, |site| site.programs(project))?;
        match check_programs(project, &programs) {
            Ok(()) => return Ok(Deployment { outputs, programs }),
            Err(difference) if start.elapsed() > SETTLED => return Err(difference),
            Err(_) => thread::sleep(pause(start)),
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

fn check_tool(sites: &[Site<'_>]) -> Result<(), String> {
    let outcomes = on_all(sites, |site| Ok(site.run_tool()))?;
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
