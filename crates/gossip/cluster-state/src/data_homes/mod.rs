//! Replicates the [`catalog::Homes`] table (which host has each service's data) between agents, and
//! records new decisions in it.
//!
//! Service records cannot carry a home, since a home must outlive its instance and its host. So
//! each agent stores the whole table, in [`catalog::LocalHost::homes`], and compares it with those
//! of a few members: soon after startup, a change or a new member, and then less and less often. A
//! cluster without homes sends nothing after startup.
//!
//! [`Agreement`] schedules those rounds. An [`Exchange`] runs one round, or one operator's
//! decision, on the host's [`Table`]. These three are pure; [`HomeKeeper`] performs their I/O.

mod agreement;
mod downgrade;
mod exchange;
pub mod homes_file;
mod keeper;
pub mod machine_copy;
mod observation;
mod problems;
mod sync_schedule;
mod table;

pub use self::{
    agreement::Agreement,
    exchange::{Action, Exchange},
    keeper::HomeKeeper,
    observation::Observation,
    problems::older_agents_problem,
    table::{Decision, PeerAnswer, PeerQuestion, Table},
};

#[cfg(test)]
mod tests {
    use super::{homes_file::FILE, *};

    #[test]
    fn files_and_messages_of_released_versions_are_read_and_written() {
        use sys::released::{assert_messages_survive, assert_state_survives, gossip};
        assert_state_survives(FILE, |directory| {
            FILE.encode(&homes_file::load(directory, "alpha", [10, 0, 0, 1].into()))
        });
        assert_messages_survive::<PeerQuestion>(gossip("homes-question"));
        assert_messages_survive::<PeerAnswer>(gossip("homes-answer"));
    }
}
