//! The questions of other agents, with the answerers that need no network.

use bytes::Bytes;
use catalog::{Snapshot, Timestamp};
use cluster_state::{
    data_homes::{HomesQuery, HomesResponse, cloned_machine::ClonedMachineQuery},
    locks::LockGrantor,
    peer_query::QueryResponder,
    sync::message::{Message, MessageHeader},
};
use history::History;
use serde_json::Value;
use sys::files::state_file::StateDirectory;
use tokio::sync::watch;

/// Takes the input as one message, and each of its lines as a question. Every answer is JSON.
pub fn run(input: &[u8]) {
    let (responder, snapshot) = (responder(), Snapshot::empty("us", super::CLUSTER));
    let input = Bytes::copy_from_slice(input);
    responder.reply(&snapshot, &input);
    for line in input.split(|byte| *byte == b'\n') {
        let question = Message::Query {
            query: input.slice_ref(line),
        };
        let message = question.encode(&MessageHeader::from_snapshot(&snapshot, Timestamp::EPOCH));
        if let Some(reply) = responder.reply(&snapshot, &message) {
            let Ok((_, Message::QueryResponse { response: answer })) = Message::decode(&reply)
            else {
                panic!("{reply:?} is no answer");
            };
            serde_json::from_slice::<Value>(&answer).expect("an answer is JSON");
        }
    }
}

fn responder() -> QueryResponder {
    let responder = QueryResponder::default();
    let grantor = LockGrantor::load(StateDirectory::default());
    responder.add_handler(move |question| grantor.respond(&question));
    responder.add_handler(|question| {
        let checks_rx = watch::Sender::default().subscribe();
        Some(history::collect::respond(
            &History::default(),
            &checks_rx,
            history::collect::ContainerNames::new,
            question,
        ))
    });
    let own = ClonedMachineQuery {
        name: "us".to_owned(),
        address: [192, 0, 2, 1].into(),
        is_clone: false,
    };
    responder.add_handler(move |other| Some(own.detect_clone(other, &watch::Sender::default())));
    responder.add_handler(merge_homes);
    responder
}

/// Does with the table of a peer what the keeper does. A second merge must change nothing, or hosts would never agree.
fn merge_homes(question: HomesQuery) -> Option<HomesResponse> {
    let theirs = question.homes?;
    let mut ours = theirs.clone();
    ours.merge(&theirs);
    assert_eq!(ours, theirs);
    Some(HomesResponse { homes: Some(ours) })
}
