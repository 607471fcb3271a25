//! The changes: joins, moves of data, and the parts of each host's deploy.

use std::time::{Duration, Instant};

use fleet::{
    messages::{Fault, Order, Place, Request},
    plan::{Wishes, membership::Joining, placement::Move, schedule::Step},
    transport::{frames::stream, ssh::Session},
};
use problem::Problem;

use super::{
    hosts::Hosts,
    report::{print_problems, print_progress},
};
use crate::terminal::Failure;

/// Time between two lines about a copy.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn join(hosts: &mut Hosts, joining: &Joining) -> Result<(), Failure> {
    let Some(inviter) = joining.inviter else {
        return Ok(());
    };
    // A single host needs an invitation too, which gives it a key.
    for number in 0..joining.joiners.len().max(1) {
        let line = hosts.sessions[inviter]
            .ask(&Request::Invite)
            .map_err(with_host)?;
        if let Some(&joiner) = joining.joiners.get(number) {
            hosts.sessions[joiner]
                .ask::<()>(&Request::Join(line))
                .map_err(with_host)?;
        }
    }
    // A host answers once its restarted agent is ready.
    hosts.describe();
    hosts.conclude("no container was changed")
}

/// `common` has what all orders share.
pub(super) fn run(
    hosts: &mut Hosts,
    steps: &[Step],
    common: &Order,
    wishes: &Wishes,
) -> Result<(), Failure> {
    let complete = |order: &Order| Order {
        flags: common.flags.clone(),
        commit: common.commit.clone(),
        ..order.clone()
    };
    for step in steps {
        match step {
            Step::Move(moved) => move_data(hosts, moved).map_err(with_host)?,
            Step::Release(orders) => together(
                hosts,
                &orders
                    .iter()
                    .map(|(host, order)| (*host, Request::Release(complete(order))))
                    .collect::<Vec<_>>(),
            )?,
        }
    }
    if !wishes.services.is_empty() {
        return Ok(());
    }
    let last = hosts.facts.iter().map(|host| {
        Request::Finish(Order {
            services: host.choice.clone(),
            ..common.clone()
        })
    });
    let last: Vec<_> = last.enumerate().collect();
    together(hosts, &last)
}

/// Waits for all hosts. The first failure is returned, and the others are shown.
fn together(hosts: &mut Hosts, requests: &[(usize, Request)]) -> Result<(), Failure> {
    for (host, request) in requests {
        hosts.sessions[*host].request(request);
    }
    let mut faults = requests
        .iter()
        .filter_map(|(host, _)| hosts.sessions[*host].answer::<()>().err());
    let first = faults.next();
    print_problems(&faults.map(|fault| *fault.problem).collect::<Vec<_>>());
    first.map_or(Ok(()), |fault| Err(with_host(fault)))
}

fn move_data(hosts: &mut Hosts, moved: &Move) -> Result<(), Fault> {
    let [from, to] = hosts
        .sessions
        .get_disjoint_mut([moved.from, moved.to])
        .expect("a move has two hosts");
    let (services, home) = (
        moved.services.join(", "),
        &hosts.facts[moved.to].description.name,
    );
    let (old_host, mut began) = (from.destination.clone(), Instant::now());
    let mut done = |action: &str| {
        print_progress(
            &old_host,
            &format!(
                "✓ {:5.1} s  {services}: {action}",
                began.elapsed().as_secs_f64()
            ),
        );
        began = Instant::now();
    };
    let mut steps = || {
        from.ask::<()>(&Request::Stop(moved.services.clone()))?;
        done("stop for the move");
        for (source, target) in &moved.places {
            copy(from, source, to, target)?;
            done(&format!(
                "copy {} to {}, and compare the checksums",
                source.source, to.destination
            ));
        }
        from.ask::<()>(&Request::MoveHome(home.clone()))?;
        done(&format!("move the home to {home}; the old data stays here"));
        Ok(())
    };
    // Either may be in the middle of a stream. At its end, the old host starts the service again.
    steps().inspect_err(|_| [from, to].iter().for_each(|session| session.close()))
}

fn copy(from: &mut Session, source: &Place, to: &mut Session, target: &Place) -> Result<(), Fault> {
    from.request(&Request::Send(source.clone()));
    to.request(&Request::Receive(target.clone()));
    let (mut bytes, mut reminded) = (0, Instant::now());
    let mut next = || {
        if reminded.elapsed() >= REMINDER_INTERVAL {
            print_progress(
                &from.destination,
                &format!("… {}: {} MiB copied", source.source, bytes >> 20),
            );
            reminded = Instant::now();
        }
        from.chunk().inspect(|chunk| bytes += chunk.len() as u64)
    };
    stream(&mut next, &mut |frame| to.send(frame))?;
    if from.answer::<String>()? != to.answer::<String>()? {
        let problem = Problem::failed(
            &to.destination,
            format!("the copy of {} differs from the original", source.source),
        );
        return Err(problem
            .fix("stop all other programs that write to it, and repeat the command")
            .into());
    }
    Ok(())
}

fn with_host(mut fault: Fault) -> Failure {
    fault.problem.what = format!("{}: {}", fault.problem.part, fault.problem.what);
    fault.into()
}
