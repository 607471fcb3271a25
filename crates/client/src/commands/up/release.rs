//! The changes: joins, and the steps of a deploy.

use compose::stage::Order;
use fleet::{
    messages::Request,
    plan::{Wishes, membership::Joining, rollback::FailedRun, schedule::Step},
};
use problem::Error;

use super::{hosts::Hosts, moves, report::print_problems};

pub(super) fn join(hosts: &mut Hosts, joining: &Joining) -> Result<(), Error> {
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
) -> Result<(), Error> {
    let complete = |order: &Order| Order {
        flags: common.flags.clone(),
        commit: common.commit.clone(),
        moves_data: common.moves_data,
        ..order.clone()
    };
    for (position, step) in steps.iter().enumerate() {
        let outcome = match step {
            Step::Move(planned) => moves::run(hosts, planned).map_err(with_host),
            Step::Release(orders) => {
                let requests = orders
                    .iter()
                    .map(|(host, order)| (*host, Request::Release(complete(order))));
                together(hosts, &requests.collect::<Vec<_>>())
            }
        };
        if let Err(mut failure) = outcome {
            let run = FailedRun {
                completed: &steps[..position],
                failed: step,
            };
            let mut sentences = moves::roll_back(hosts, &run, &complete);
            sentences.extend(Some(failure.problem.remedy).filter(|remedy| !remedy.is_empty()));
            failure.problem.remedy = sentences.join("; ");
            return Err(failure);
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
pub(super) fn together(hosts: &mut Hosts, requests: &[(usize, Request)]) -> Result<(), Error> {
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

fn with_host(mut fault: Error) -> Error {
    fault.problem.what = format!("{}: {}", fault.problem.part, fault.problem.what);
    fault
}
