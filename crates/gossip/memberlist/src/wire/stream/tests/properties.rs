//! Properties of every message, every split and arbitrary bytes.

use proptest::prelude::*;

use super::*;

fn any_node() -> impl Strategy<Value = PushPullEntry> {
    use NodeState::{Alive, Dead, Left, Suspect};
    let state = prop::sample::select(vec![Alive, Suspect, Dead, Left]);
    let meta = proptest::collection::vec(any::<u8>(), 0..80).prop_map(Bytes::from);
    (state, 1..=u32::MAX, any::<u16>(), "[a-z0-9]{1,40}", meta).prop_map(
        |(state, incarnation, port, name, meta)| PushPullEntry {
            name,
            port,
            meta,
            incarnation,
            state,
            ..node("")
        },
    )
}

fn any_stream_message() -> impl Strategy<Value = StreamMessage> {
    let content = || proptest::collection::vec(any::<u8>(), 0..1000).prop_map(Bytes::from);
    let nodes = proptest::collection::vec(any_node(), 0..20);
    let tables = (any::<bool>(), nodes, content());
    prop_oneof![
        tables.prop_map(
            |(join, nodes, state)| StreamMessage::PushPull(push_pull_message(join, nodes, state))
        ),
        content().prop_map(StreamMessage::User),
        "[ -~]{0,300}".prop_map(StreamMessage::Error),
    ]
}

proptest! {
    #[test]
    fn messages_round_trip_in_pieces_of_any_size(
        message in any_stream_message(),
        compress: bool,
        mut cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..20),
    ) {
        let stream = encode_stream(&message, "lab", compress);
        cuts.sort_unstable_by_key(|cut| cut.index(stream.len()));
        let mut decoder = StreamDecoder::new(cluster_name_filter("lab"));
        let mut fed = 0;
        for cut in cuts {
            let end = cut.index(stream.len());
            prop_assert_eq!(decoder.feed(&stream[fed..end]), Ok(StreamProgress::NeedMore));
            fed = end;
        }
        prop_assert_eq!(decoder.feed(&stream[fed..]), Ok(StreamProgress::Complete(message)));
    }

    #[test]
    fn arbitrary_bytes_never_panic(
        type_id in prop_oneof![0_u8..=13, any::<u8>()],
        content in proptest::collection::vec(any::<u8>(), 0..300),
    ) {
        let plain = [&[type_id][..], &content].concat();
        for stream in [packet::wrap_compressed(&plain), plain] {
            let _ = feed(&stream);
        }
    }

    /// The result for a damaged stream does not depend on its split.
    #[test]
    fn corrupted_streams_never_panic(
        message in any_stream_message(),
        compress: bool,
        at: prop::sample::Index,
        value: u8,
    ) {
        let mut stream = encode_stream(&message, "", compress);
        let at = at.index(stream.len());
        stream[at] = value;
        let whole = feed(&stream);
        let mut decoder = StreamDecoder::new(cluster_name_filter(""));
        let pieces = stream.iter().map(|byte| decoder.feed(&[*byte]));
        let piecewise = pieces.into_iter().find(|progress| *progress != Ok(StreamProgress::NeedMore));
        prop_assert_eq!(piecewise.unwrap_or(Ok(StreamProgress::NeedMore)), whole);
    }
}
