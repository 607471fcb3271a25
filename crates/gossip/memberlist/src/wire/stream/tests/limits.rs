//! Tests of the limits: sizes just within and just beyond them.

use super::*;

#[test]
fn oversized_values_are_rejected_at_their_head() {
    let entry = [push_pull_header(b"\x01", b"\x00"), b"\x81\xa4Name".to_vec()].concat();
    for start in [
        &b"\x00\x81\xa4Node"[..],
        b"\x00\x81\xa1x",
        b"\x09\x82\xa4Algo\x00\xa3Buf",
        b"\x0d\x81\xa5Error",
        &entry,
    ] {
        // Strings, bytes and an extension of two to four gigabytes.
        for marker in [0xdb, 0xc6, 0xc9] {
            for length in [u32::MAX / 2, 1 << 31, u32::MAX] {
                let stream = [start, &[marker], &length.to_be_bytes()].concat();
                assert_eq!(refused(&stream), too_large_error(), "{stream:02x?}");
            }
        }
    }
}

#[test]
fn declared_counts_have_ranges() {
    let length = |field, value, max| WireError::Stream(StreamProblem::Length { field, value, max });
    for (type_id, field, max) in [
        (6, "Nodes", 65_536),
        (6, "UserStateLen", 20 << 20),
        (8, "UserMsgLen", 1 << 20),
    ] {
        let declare = |value: i64| {
            message_with_fields(
                type_id,
                &[(field, &[&[0xd3][..], &value.to_be_bytes()].concat())],
            )
        };
        for value in [-1, i32::MIN.into(), max + 1, u32::MAX.into(), i64::MAX] {
            assert_eq!(refused(&declare(value)), length(field, value, max as usize));
        }
        assert_eq!(feed(&declare(max)), Ok(StreamProgress::NeedMore));
    }
    // No more entries than the bytes of a compressed table can hold.
    let stream =
        packet::wrap_compressed(&[push_pull_header(b"\x02", b"\x00"), vec![0; 39]].concat());
    assert_eq!(refused(&stream), length("Nodes", 2, 1));
}

#[test]
fn messages_of_maximum_size_are_accepted() {
    let user = StreamMessage::User(vec![7; USER_MESSAGE_BYTES_MAX].into());
    let state = StreamMessage::PushPull(push_pull_message(
        false,
        vec![node("a")],
        vec![7; USER_STATE_BYTES_MAX],
    ));
    for (message, compress) in [(user.clone(), false), (user, true), (state, true)] {
        let stream = encode_stream(&message, "", compress);
        assert_eq!(feed(&stream), Ok(StreamProgress::Complete(message)));
    }
}

#[test]
fn stream_is_capped_raw_and_inflated() {
    // An endless stream of small entries.
    let mut decoder = StreamDecoder::new(cluster_name_filter(""));
    let skipped = [&b"\x81\xa1x\xda\xff\xff"[..], &[0; 65_535]].concat();
    let head = push_pull_header(b"\xce\x00\x01\x00\x00", b"\x00");
    assert_eq!(decoder.feed(&head), Ok(StreamProgress::NeedMore));
    let outcome = (0..=STREAM_BYTES_MAX / skipped.len())
        .map(|_| decoder.feed(&skipped))
        .find(|progress| *progress != Ok(StreamProgress::NeedMore));
    assert_eq!(outcome, Some(Err(too_large_error())));
    // 40 MiB and one byte of zeros.
    let bomb = packet::wrap_compressed(&vec![0; DECOMPRESSED_STREAM_BYTES_MAX + 1]);
    assert!(bomb.len() < 40_000);
    let max = DECOMPRESSED_STREAM_BYTES_MAX;
    let problem = CompressionProblem::TooLarge { max };
    assert_eq!(feed(&bomb), Err(WireError::Compression(problem)));
}
