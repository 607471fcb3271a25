//! Four runs of `sidecar deploy` on a spread project: a good release, a broken one, its repair, and a repetition.
//!
//! | run | exit code | afterwards |
//! |---|---|---|
//! | good release, repair | 0 | all containers and answers are of the new release |
//! | broken release | 6 | the broken server has its old release, unless it has data; each other has one of the two on each host |
//! | repetition | 0 | no container was replaced or restarted |
//!
//! After each release, the same calls are answered as with plain Compose, and data is in the same volumes. A server with a
//! ledger has written to it throughout, has lost no record, and has had its hooks.

use std::collections::BTreeSet;

use super::{
    on_all,
    project::{Fault, Project, Releases},
    same, settle,
    site::{ComposeHost, Program, Programs, server_in},
};

/// The default timeout costs a good release nothing.
const GOOD_FLAGS: &str = "--watch 0s";
/// Only the watch shows the crash of a worker.
const CRASH_FLAGS: &str = "--watch 3s";
/// This timeout is used up. On a busy machine it may also fail a good service of the broken release, which is allowed.
const CLOSED_PORT_FLAGS: &str = "--watch 0s --timeout 5s";
const EXIT_UNHEALTHY: u8 = 6;

/// `before` has the programs of `compose_hosts`, which have agreed with plain Compose. Returns a
/// description of the broken release.
pub(super) fn run(
    compose_hosts: &[ComposeHost<'_>],
    project: &mut Project,
    before: &[Programs],
) -> Result<String, String> {
    project.release_well();
    release(compose_hosts, project, before, None)
        .map_err(|fault| format!("good release: {fault}"))?;

    let good = project.clone();
    let (server, fault) = project.release_badly(&called_servers(before));
    let title = format!("{fault:?} of {server}");
    let broken = Broken {
        server: &server,
        fault,
        old: good.releases(),
    };
    release(compose_hosts, project, before, Some(&broken))
        .map_err(|fault| format!("{title}: {fault}"))?;

    project.repair(&server, good);
    release(compose_hosts, project, before, None)
        .map_err(|fault| format!("repair after {title}: {fault}"))?;
    on_all(compose_hosts, repeat)?;
    Ok(title)
}

struct Broken<'a> {
    server: &'a str,
    fault: Fault,
    old: Releases,
}

fn release(
    compose_hosts: &[ComposeHost<'_>],
    project: &Project,
    before: &[Programs],
    broken: Option<&Broken<'_>>,
) -> Result<(), String> {
    let outputs = on_all(compose_hosts, |compose_host| {
        let (flags, exit) = match broken {
            None => (GOOD_FLAGS, 0),
            // A pipeline stops at the first failure.
            Some(broken) if !compose_host.runs(project, broken.server) => return Ok(String::new()),
            Some(broken) if broken.fault == Fault::Crash => (CRASH_FLAGS, EXIT_UNHEALTHY),
            Some(_) => (CLOSED_PORT_FLAGS, EXIT_UNHEALTHY),
        };
        compose_host.receive(project);
        compose_host.deploy(flags, exit)
    })?;
    let server = broken.map(|broken| broken.server);
    let expectation = Expectation {
        new: project.releases(),
        broken,
        lost: server.filter(|server| !project.is_taken_back(server)),
    };
    // A wrong release fails at once. A missing answer gets time, since a call may time out on a busy machine.
    let look = || {
        let programs = on_all(compose_hosts, |compose_host| compose_host.programs(project))?;
        for (compose_host, programs) in compose_hosts.iter().zip(&programs) {
            expectation.check_releases(compose_host.name, programs)?;
        }
        Ok(programs)
    };
    let settled = settle(look, |after| {
        let mut hosts = compose_hosts.iter().zip(before).zip(after);
        hosts.try_for_each(|((compose_host, before), after)| {
            expectation.check_programs(compose_host.name, before, after)?;
            compose_host.check_ledgers(project)
        })
    });
    settled.map_err(|fault| format!("{fault}\n{}", outputs.join("\n")))?;
    Ok(())
}

fn repeat(compose_host: &ComposeHost<'_>) -> Result<(), String> {
    let before = compose_host.starts();
    let output = compose_host.deploy(GOOD_FLAGS, 0);
    let output = output.map_err(|fault| format!("repetition: {fault}"))?;
    same("containers", before.iter(), compose_host.starts().iter())
        .map_err(|fault| format!("repetition: {fault}\n{output}"))
}

/// The servers that have answered another service.
fn called_servers(hosts: &[Programs]) -> BTreeSet<&str> {
    let mut called = BTreeSet::new();
    for (caller, program) in hosts.iter().flatten() {
        let servers = program.heard.iter().map(|(server, _)| server.as_str());
        called.extend(servers.filter(|server| server != caller));
    }
    called
}

/// The allowed states after a release.
struct Expectation<'a> {
    new: Releases,
    broken: Option<&'a Broken<'a>>,
    /// The server that stays broken, since it has data.
    lost: Option<&'a str>,
}

impl Expectation<'_> {
    fn allowed(&self, server: &str) -> Vec<&String> {
        let new = &self.new[server];
        match self.broken {
            None => vec![new],
            Some(broken) if broken.server == server && self.lost.is_none() => {
                vec![&broken.old[server]]
            }
            Some(broken) => vec![&broken.old[server], new],
        }
    }

    fn check_releases(&self, host: &str, programs: &Programs) -> Result<(), String> {
        for (name, program) in programs {
            if program.releases.len() > 1 {
                let releases = &program.releases;
                return Err(format!(
                    "{name} on {host} runs the releases {releases:?}, expected one"
                ));
            }
            let own = program.releases.iter().map(|own| ("runs", name, own));
            let heard = program.heard.iter();
            let heard = heard.map(|(server, release)| ("reaches", server, release));
            for (verb, server, release) in own.chain(heard) {
                let allowed = self.allowed(server);
                if !allowed.contains(&release) {
                    return Err(format!(
                        "{name} on {host} {verb} release {release} of {server}, expected one of {allowed:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_programs(
        &self,
        host: &str,
        before: &Programs,
        after: &Programs,
    ) -> Result<(), String> {
        same(&format!("programs on {host}"), before.keys(), after.keys())?;
        for (name, new) in after {
            let (old, subject) = (&before[name], format!("{name} on {host}"));
            same(
                &format!("volumes of {subject}"),
                old.volumes.iter(),
                new.volumes.iter(),
            )?;
            if self.lost == Some(name) {
                continue;
            }
            if new.states != old.states {
                return Err(format!(
                    "{subject} is {:?}, expected {:?}",
                    new.states, old.states
                ));
            }
            same(
                &format!("answers to {subject}"),
                self.judged(old),
                self.judged(new),
            )?;
        }
        Ok(())
    }

    /// Leaves out the answers of a lost server, and the calls that wait for its return.
    fn judged<'p>(&self, program: &'p Program) -> impl Iterator<Item = &'p String> {
        program.answers.keys().filter(|answer| {
            self.lost
                .is_none_or(|lost| server_in(answer).is_some_and(|server| server != lost))
        })
    }
}
