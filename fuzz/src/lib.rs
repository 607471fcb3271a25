//! Bodies of the fuzz targets as plain functions, so that other programs than the targets in `fuzz_targets`
//! can run the same code. A finding is a panic; a function that returns has found nothing.

pub mod catalog_json;
pub mod fork;
pub mod join_line;
pub mod node;
pub mod packet;
pub mod peer_question;
#[cfg(target_os = "linux")]
pub mod stand_in;
pub mod stream;
pub mod template;

use memberlist::wire::{ClusterNameFilter, Message};

/// Name of the cluster in the seeds, which are recordings.
pub const CLUSTER: &str = "lab";

/// A strict member of [`CLUSTER`], a lenient one, and two of other clusters.
pub fn filters() -> [ClusterNameFilter; 4] {
    [
        (CLUSTER, false),
        (CLUSTER, true),
        ("", false),
        ("other", true),
    ]
    .map(|(name, accept_missing)| ClusterNameFilter {
        name: name.to_owned(),
        accept_missing,
    })
}

/// Whether the encoder refuses to write this message: a suspicion or death that its node could not refute.
pub fn unwritable(message: &Message) -> bool {
    match message {
        Message::Suspect(suspect) => {
            suspect.incarnation == u32::MAX && suspect.from != suspect.node
        }
        Message::Dead(dead) => dead.incarnation == u32::MAX && dead.from != dead.node,
        _ => false,
    }
}
