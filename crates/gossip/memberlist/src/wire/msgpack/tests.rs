//! Tests of reading and writing every form of msgpack.

use proptest::prelude::*;

use super::*;

fn written(
    write: impl for<'w, 'o> FnOnce(&'w mut MsgpackWriter<'o>) -> &'w mut MsgpackWriter<'o>,
) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut MsgpackWriter(&mut out));
    out
}

/// Returns every field of a structure, or its first error.
fn fields(input: &[u8]) -> Result<Vec<(&[u8], MsgpackValue<'_>)>, MsgpackProblem> {
    let mut fields = Vec::new();
    visit_map_entries(input, |key, value| fields.push((key, value)))?;
    Ok(fields)
}

fn scan(input: &[u8]) -> Result<ScanProgress, MsgpackProblem> {
    MsgpackScanner::for_structure_at(0).scan(input)
}

/// Encodes the structure `{"k": value}`.
fn with_value(value: &[u8]) -> Vec<u8> {
    [b"\x81\xa1k", value].concat()
}

/// Asserts that the reader and the scanner continue with the next field after `value`.
#[track_caller]
fn assert_reads(value: &[u8], expected: MsgpackValue<'_>) {
    let input = [b"\x82\xa1k", value, b"\xa1z\x07"].concat();
    let expected = vec![(&b"k"[..], expected), (b"z", MsgpackValue::Unsigned(7))];
    assert_eq!(fields(&input), Ok(expected), "{value:02x?}");
    assert_eq!(
        scan(&input),
        Ok(ScanProgress::End(input.len())),
        "{value:02x?}"
    );
}

#[test]
fn strings_have_the_old_forms() {
    for (length, head) in [
        (0, &[0xa0][..]),
        (31, &[0xbf]),
        (32, &[0xda, 0, 32]),
        (255, &[0xda, 0, 255]),
        (256, &[0xda, 1, 0]),
        (65_535, &[0xda, 255, 255]),
        (65_536, &[0xdb, 0, 1, 0, 0]),
    ] {
        let value = "x".repeat(length);
        let expected = [b"\xa1k", head, value.as_bytes()].concat();
        assert_eq!(written(|out| out.write_text_field("k", &value)), expected);
        if length > 0 {
            assert_eq!(
                written(|out| out.write_bytes_field("k", value.as_bytes())),
                expected
            );
        }
    }
    assert_eq!(written(|out| out.write_bytes_field("k", b"")), b"\xa1k\xc0");
}

#[test]
fn integers_are_written_shortest() {
    for (value, expected) in [
        (0, &[0][..]),
        (127, &[0x7f]),
        (128, &[0xcc, 128]),
        (255, &[0xcc, 255]),
        (256, &[0xcd, 1, 0]),
        (65_535, &[0xcd, 255, 255]),
        (65_536, &[0xce, 0, 1, 0, 0]),
        (u64::from(u32::MAX), &[0xce, 255, 255, 255, 255]),
        (1 << 32, &[0xcf, 0, 0, 0, 1, 0, 0, 0, 0]),
    ] {
        let field = written(|out| out.write_uint_field("k", value));
        assert_eq!(field, [b"\xa1k", expected].concat());
        assert_reads(expected, MsgpackValue::Unsigned(value));
    }
}

#[test]
fn scalars_are_read_in_every_form() {
    for (input, expected) in [
        (&b"\xc0"[..], MsgpackValue::Nil),
        (b"\xc2", MsgpackValue::Bool(false)),
        (b"\xc3", MsgpackValue::Bool(true)),
        (b"\xd0\x7f", MsgpackValue::Unsigned(127)),
        (b"\xd1\x00\xc8", MsgpackValue::Unsigned(200)),
        (b"\xd2\x00\x01\x11\x70", MsgpackValue::Unsigned(70_000)),
        (
            b"\xd3\x00\x00\x00\x00\x00\x00\x00\x05",
            MsgpackValue::Unsigned(5),
        ),
        (b"\xff", MsgpackValue::Negative(-1)),
        (b"\xe0", MsgpackValue::Negative(-32)),
        (b"\xd0\x80", MsgpackValue::Negative(-128)),
        (b"\xd1\xff\xff", MsgpackValue::Negative(-1)),
        (b"\xd2\xff\xff\xff\xff", MsgpackValue::Negative(-1)),
        (b"\xd3\x80\0\0\0\0\0\0\0", MsgpackValue::Negative(i64::MIN)),
        (
            b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
            MsgpackValue::Unsigned(u64::MAX),
        ),
        (b"\xa2ab", MsgpackValue::Raw(b"ab")),
        (b"\xa2\xff\xfe", MsgpackValue::Raw(b"\xff\xfe")),
        (b"\xd9\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xda\x00\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xdb\x00\x00\x00\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xc4\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xc5\x00\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xc6\x00\x00\x00\x02ab", MsgpackValue::Raw(b"ab")),
        (b"\xca\x00\x00\x00\x00", MsgpackValue::Other("a float")),
        (b"\xcb\0\0\0\0\0\0\0\0", MsgpackValue::Other("a float")),
    ] {
        assert_reads(input, expected);
    }
}

#[test]
fn map_headers_of_every_width_and_extra_bytes_are_accepted() {
    for head in [&b"\x81"[..], b"\xde\x00\x01", b"\xdf\x00\x00\x00\x01"] {
        let input = [head, b"\xa1k\x05", b"trailing"].concat();
        assert_eq!(
            fields(&input),
            Ok(vec![(&b"k"[..], MsgpackValue::Unsigned(5))])
        );
        assert_eq!(scan(&input), Ok(ScanProgress::End(head.len() + 3)));
    }
}

#[test]
fn unknown_values_of_every_kind_are_skipped() {
    for (kind, value) in [
        ("an array", &b"\x90"[..]),
        ("an array", b"\x93\x01\xc0\xa1\xff"),
        ("an array", b"\xdc\x00\x02\x01\xd4\x00a"),
        ("an array", b"\xdd\x00\x00\x00\x01\x01"),
        ("a map", b"\x80"),
        ("a map", b"\x82\xa1x\x91\x80\x05\xc3"),
        ("a map", b"\xde\x00\x01\x01\x02"),
        ("a map", b"\xdf\x00\x00\x00\x01\x01\x02"),
        ("an extension", b"\xd4\x00a"),
        ("an extension", b"\xd5\x00ab"),
        ("an extension", b"\xd6\x00abcd"),
        ("an extension", b"\xd7\x00abcdefgh"),
        ("an extension", b"\xd8\x00abcdefghabcdefgh"),
        ("an extension", b"\xc7\x00\x00"),
        ("an extension", b"\xc7\x03\x00abc"),
        ("an extension", b"\xc8\x00\x03\x00abc"),
        ("an extension", b"\xc9\x00\x00\x00\x03\x00abc"),
    ] {
        assert_reads(value, MsgpackValue::Other(kind));
    }
}

#[test]
fn nesting_ends_at_sixteen() {
    for level in [&b"\x91"[..], b"\xdc\x00\x01", b"\x81\x00"] {
        let too_deep = || Some(MsgpackProblem::TooDeep);
        for (depth, expected) in [(16, None), (17, too_deep()), (100_000, too_deep())] {
            let input = with_value(&[&level.repeat(depth - 1), &b"\x90"[..]].concat());
            assert_eq!(fields(&input).err(), expected, "depth {depth}");
            assert_eq!(scan(&input).err(), expected, "depth {depth}");
        }
    }
}

#[test]
fn only_a_map_with_fields_is_a_structure() {
    for (input, problem) in [
        (&b"\xc0"[..], MsgpackProblem::NotAMap(0xc0)),
        (b"\x91\x01", MsgpackProblem::NotAMap(0x91)),
        (b"\x05", MsgpackProblem::NotAMap(0x05)),
        (b"\xa1k", MsgpackProblem::NotAMap(0xa1)),
        (b"\x80", MsgpackProblem::EmptyMap),
        (b"\xde\x00\x00", MsgpackProblem::EmptyMap),
        (b"\x81\x05\x05", MsgpackProblem::Key("5".into())),
        (b"\x81\xc0\x05", MsgpackProblem::Key("nil".into())),
        (b"\xc1", MsgpackProblem::NotAMap(0xc1)),
        (b"\x81\xa1k\xc1", MsgpackProblem::Reserved),
    ] {
        assert_eq!(fields(input), Err(problem), "{input:02x?}");
    }
}

#[test]
fn declared_lengths_beyond_the_input_are_errors() {
    for value in [
        &b"\xa2a"[..],
        b"\xdb\x7f\xff\xff\xffa",
        b"\xdb\xff\xff\xff\xffa",
        b"\xc6\xff\xff\xff\xffa",
        b"\xc9\xff\xff\xff\xff\x00a",
        b"\xdd\xff\xff\xff\xff\x01",
        b"\xdf\x80\x00\x00\x00\x01\x01",
        b"\xcd\x01",
        b"\xd8\x00",
        b"",
    ] {
        let input = with_value(value);
        assert_eq!(
            fields(&input),
            Err(MsgpackProblem::Truncated),
            "{value:02x?}"
        );
        assert!(
            matches!(scan(&input), Ok(ScanProgress::Needs(_))),
            "{value:02x?}"
        );
    }
    // More fields declared than present.
    assert_eq!(
        fields(b"\xdf\xff\xff\xff\xff\xa1k\x01"),
        Err(MsgpackProblem::Truncated)
    );
}

#[test]
fn scanner_resumes_where_it_stopped() {
    let input = b"\x83\xa1a\x93\x01\x02\xda\x00\x03xyz\xa1b\x81\x01\x90\xa1c\xcf\x00\x00\x00\x00\x00\x00\x00\x01";
    let mut scanner = MsgpackScanner::for_structure_at(0);
    for end in 0..input.len() {
        match scanner.scan(&input[..end]) {
            Ok(ScanProgress::Needs(needed)) => assert!(needed > end && needed <= input.len()),
            other => panic!("{other:?} after {end} bytes"),
        }
    }
    assert_eq!(scanner.scan(input), Ok(ScanProgress::End(input.len())));
}

proptest! {
    #[test]
    fn never_panics(input in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = fields(&input);
        let _ = scan(&input);
    }

    /// The fields and the scanner must agree on the format.
    #[test]
    fn scanner_ends_where_the_fields_end(
        mut input in proptest::collection::vec(
            prop_oneof![Just(0xa1), Just(0x81), Just(0x92), Just(0xc0), any::<u8>()], 1..60),
    ) {
        input[0] = 0x82;
        match (fields(&input).map(drop), scan(&input)) {
            (Ok(()), Ok(ScanProgress::End(end))) => {
                prop_assert!(fields(&input[..end]).is_ok());
                prop_assert_eq!(fields(&input[..end - 1]), Err(MsgpackProblem::Truncated));
            }
            (Err(MsgpackProblem::Truncated), Ok(ScanProgress::Needs(needed))) => {
                prop_assert!(needed > input.len());
            }
            // The scanner does not check the types of keys.
            (Err(MsgpackProblem::Key(_)), _) => {}
            (Err(problem), scan) => prop_assert_eq!(scan, Err(problem)),
            other => prop_assert!(false, "{other:?}"),
        }
    }
}
