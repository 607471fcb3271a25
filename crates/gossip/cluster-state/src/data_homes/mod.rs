//! Replicates the [`catalog::Homes`] table (which host has each service's data) between agents, and
//! records new decisions in it.
//!
//! A service's *home* is the host that holds its data. A home must be remembered after its instance
//! and its host are gone, so it cannot be part of a service record. Instead, each agent stores the
//! whole table in [`catalog::LocalHost::homes`], and compares it with the tables of a few members.
//! Such a round runs soon after startup, after a change and after a member joins, and then less and
//! less often. A cluster without homes sends nothing after startup.
//!
//! [`HomesTableSyncMachine`] schedules those rounds. A [`HomesTableExchange`] runs one round, or
//! one operator's decision, on the host's [`DataHomesTable`]. These three are pure; [`HomesReplicator`]
//! performs their I/O.

pub mod cloned_machine;

mod exchange;
mod home_sync;
pub mod homes_file;
mod observation;
mod problems;
mod replicator;
mod sync_schedule;
mod table;

pub use self::{
    exchange::{Action, HomesTableExchange},
    home_sync::HomesTableSyncMachine,
    observation::DataHomesClusterSnapshot,
    replicator::HomesReplicator,
    table::{DataHomeChange, DataHomesTable, HomesQuery, HomesResponse},
};

#[cfg(test)]
mod tests {
    use super::{homes_file::HOMES_FILE, *};

    #[test]
    fn files_and_messages_of_released_versions_are_read_and_written() {
        use sys::release_fixtures::{
            assert_messages_round_trip, assert_state_round_trips, recorded_gossip_messages,
        };
        assert_state_round_trips(HOMES_FILE, |directory| {
            let homes = homes_file::load(directory, "alpha", [10, 0, 0, 1].into());
            let mut saved = serde_json::to_value(homes).unwrap();
            // The time of the last stop is not kept: it only served downgrades to 0.4.0.
            let recorded: serde_json::Value = directory.load_json(HOMES_FILE).unwrap();
            saved["stopped"] = recorded["stopped"].clone();
            HOMES_FILE.encode(&saved)
        });
        assert_messages_round_trip::<HomesQuery>(recorded_gossip_messages("homes-question"));
        assert_messages_round_trip::<HomesResponse>(recorded_gossip_messages("homes-answer"));
    }
}
