//! Plans how the hosts in `sidecar.yaml` form one cluster. A host joins only if it is not yet in a
//! cluster with other members.

use problem::Problem;

use super::facts::Host;

/// Which host invites and which hosts join. Hosts are identified by index.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct JoinPlan {
    /// The host that creates the invitation, or `None` if all hosts are already in a cluster with a
    /// key. Inviting also gives a lone host a key.
    pub inviter: Option<usize>,
    pub joiners: Vec<usize>,
}

pub fn plan_cluster_joins(hosts: &[Host], problems: &mut Vec<Problem>) -> JoinPlan {
    let is_alone = |host: &Host| host.description.members.len() <= 1;
    // Prefer a host that is already in a cluster as the inviter. The other hosts have to join,
    // which restarts their agents and ends their guests' invitations.
    let rank = |host: &Host| {
        (
            is_alone(host),
            !host.description.has_key,
            host.description.services.is_empty(),
        )
    };
    let Some((position, first)) = hosts.iter().enumerate().min_by_key(|(_, host)| rank(host))
    else {
        return JoinPlan::default();
    };
    let mut joiners = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let name = &host.destination;
        let (own, fail) = (&host.description, |what| {
            Problem::failed(&host.destination, what)
        });
        if is_alone(host) {
            joiners.extend((index != position).then_some(index));
        } else if !first.description.members.contains(&own.members[0]) {
            let problem = fail(format!(
                "{name} belongs to a different sidecar cluster than {}",
                first.destination
            ))
            .with_cause(format!("its members include {}", own.members[1]));
            problems.push(problem.with_remedy(format!(
                "to switch clusters, run `sudo sidecar invite` on {}, and paste its output into \
                 `sudo sidecar join --force` on {name}",
                first.destination
            )));
        } else if !own.has_key {
            let problem = fail(
                "the host's cluster has no gossip key, which sidecar needs to encrypt the traffic \
                 between hosts"
                    .to_owned(),
            );
            problems.push(
                problem
                    .with_remedy(
                        "run this once, and restart all agents with the SIDECAR_JOIN setting that \
                         it prints",
                    )
                    .with_command("sidecar join-token"),
            );
        }
    }
    let invites = !joiners.is_empty() || !first.description.has_key;
    JoinPlan {
        inviter: invites.then_some(position),
        joiners,
    }
}

/// Returns an error for each host that has the same name as an earlier one.
pub fn duplicate_name_errors(hosts: &[Host]) -> Vec<Problem> {
    let error = |(index, host): (usize, &Host)| {
        let name = &host.description.name;
        let other = hosts[..index]
            .iter()
            .find(|other| other.description.name == *name)?;
        let what = format!(
            "{} and {} have the same hostname, {name}",
            host.destination, other.destination
        );
        let problem = Problem::failed(&host.destination, what);
        Some(problem.with_remedy(
            "if they are one machine, list it only once in sidecar.yaml; otherwise rename one, \
             and run `sudo systemctl restart sidecar` on it",
        ))
    };
    hosts.iter().enumerate().filter_map(error).collect()
}
