//! Tests of LZW against a slow reference encoder and decoder written for these tests.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

const CLEAR: u16 = 256;
const END: u16 = 257;
const CODES_MAX: u16 = 4095;

/// Packs codes, least significant bit first, at the width that a decoder expects.
struct CodeWriter {
    bytes: Vec<u8>,
    bits: u32,
    bit_count: u32,
    hi: u16,
}

impl CodeWriter {
    fn new() -> Self {
        Self {
            bytes: Vec::new(),
            bits: 0,
            bit_count: 0,
            hi: END,
        }
    }

    fn write(&mut self, code: u16) {
        let width = (16 - self.hi.leading_zeros()).clamp(9, 12);
        self.bits |= u32::from(code) << self.bit_count;
        self.bit_count += width;
        while self.bit_count >= 8 {
            self.bytes.push(self.bits as u8);
            self.bits >>= 8;
            self.bit_count -= 8;
        }
        self.hi = if code == CLEAR {
            END
        } else {
            (self.hi + 1).min(CODES_MAX)
        };
    }

    fn finish(mut self) -> Vec<u8> {
        if self.bit_count > 0 {
            self.bytes.push(self.bits as u8);
        }
        self.bytes
    }
}

/// Compresses as Go does; without `clear`, like an encoder that continues with a full table.
fn reference_compress(data: &[u8], clear: bool) -> Vec<u8> {
    let mut writer = CodeWriter::new();
    writer.write(CLEAR);
    let mut table = HashMap::new();
    let mut code = None;
    for &byte in data {
        let Some(prefix) = code else {
            code = Some(u16::from(byte));
            continue;
        };
        if let Some(longer) = table.get(&(prefix, byte)) {
            code = Some(*longer);
            continue;
        }
        let full = writer.hi == CODES_MAX;
        writer.write(prefix);
        code = Some(u16::from(byte));
        if writer.hi == CODES_MAX && clear {
            writer.write(CLEAR);
            table.clear();
        } else if !full {
            table.insert((prefix, byte), writer.hi);
        }
    }
    if let Some(code) = code {
        writer.write(code);
    }
    writer.write(END);
    writer.finish()
}

/// Decompresses LZW as Go does: least significant bit first, literals of 8 bits, codes up to 12.
fn reference_decode(data: &[u8]) -> Result<Vec<u8>, CompressionProblem> {
    let mut output = Vec::new();
    // Position and length in the output of the string for each code after 257.
    let mut table: Vec<(usize, usize)> = Vec::new();
    let mut previous: Option<(usize, usize)> = None;
    let (mut bits, mut bit_count, mut width) = (0_u32, 0, 9);
    let mut bytes = data.iter();
    loop {
        while bit_count < width {
            let byte = bytes.next().ok_or(CompressionProblem::NoEnd)?;
            bits |= u32::from(*byte) << bit_count;
            bit_count += 8;
        }
        let code = (bits & ((1 << width) - 1)) as usize;
        bits >>= width;
        bit_count -= width;
        match code {
            256 => {
                table.clear();
                previous = None;
                width = 9;
                continue;
            }
            257 => return Ok(output),
            _ => {}
        }
        if let Some((start, length)) = previous
            && table.len() + 258 < 4096
        {
            // The previous string and one more byte, which this code is about to write.
            table.push((start, length + 1));
        }
        let start = output.len();
        if code < 256 {
            output.push(code as u8);
        } else {
            let &(from, length) = table
                .get(code - 258)
                .ok_or(CompressionProblem::InvalidCode)?;
            for at in from..from + length {
                output.push(output[at]);
            }
        }
        previous = Some((start, output.len() - start));
        if table.len() + 258 >= (1 << width) && width < 12 {
            width += 1;
        }
    }
}

fn inflate(data: &[u8], max: usize) -> Result<Vec<u8>, CompressionProblem> {
    decompress(data, &mut { max })
}

/// Bytes without much repetition.
fn noise(bytes: usize) -> Vec<u8> {
    let mut state = 1_u32;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    std::iter::repeat_with(next).take(bytes).collect()
}

fn samples() -> Vec<Vec<u8>> {
    vec![
        Vec::new(),
        b"a".to_vec(),
        vec![b'a'; 40],
        vec![0; 100_000],
        noise(100_000),
        b"abc".repeat(20_000),
        (0..100_000_u64).map(|i| ((i * i) >> 3) as u8).collect(),
    ]
}

#[test]
fn decodes_go_output_with_and_without_clear_codes() {
    for sample in samples() {
        for clear in [true, false] {
            let data = reference_compress(&sample, clear);
            assert_eq!(inflate(&data, sample.len()).as_ref(), Ok(&sample));
        }
    }
    // Output sizes observed with Go's encoder, which the reference encoder reproduces.
    assert_eq!(reference_compress(&samples()[6], true).len(), 58_873);
    assert_eq!(reference_compress(&samples()[5], true).len(), 720);
}

#[test]
fn compressed_samples_round_trip() {
    for sample in samples() {
        let data = compress(&sample);
        assert_eq!(reference_decode(&data).as_ref(), Ok(&sample));
        assert_eq!(inflate(&data, sample.len()), Ok(sample));
    }
}

#[test]
fn missing_end_code_is_an_error() {
    let data = compress(b"hello hello hello");
    for cut in 0..data.len() {
        assert_eq!(
            inflate(&data[..cut], 100),
            Err(CompressionProblem::NoEnd),
            "{cut} bytes"
        );
    }
}

#[test]
fn undefined_code_is_an_error() {
    for codes in [
        &[CLEAR, 258][..],
        &[CLEAR, 97, 259],
        &[300],
        &[CLEAR, 97, CLEAR, 258],
    ] {
        let mut writer = CodeWriter::new();
        codes.iter().for_each(|code| writer.write(*code));
        writer.write(END);
        assert_eq!(
            inflate(&writer.finish(), 100),
            Err(CompressionProblem::InvalidCode)
        );
    }
}

#[test]
fn bytes_after_the_end_code_are_ignored() {
    let mut data = compress(b"hello");
    data.extend_from_slice(&[0xff; 20]);
    assert_eq!(inflate(&data, 5), Ok(b"hello".to_vec()));
}

#[test]
fn output_is_capped_and_charged_to_the_budget() {
    let data = compress(&vec![0; 1_000_000]);
    assert!(data.len() < 20_000);
    assert_eq!(
        inflate(&data, 999_999),
        Err(CompressionProblem::TooLarge { max: 999_999 })
    );
    let mut budget = 1_000_001;
    assert!(decompress(&data, &mut budget).is_ok());
    assert_eq!(budget, 1);
    let mut budget = 100;
    assert!(decompress(&compress(b"hello")[..4], &mut budget).is_err());
    assert!(budget < 100);
}

proptest! {
    #[test]
    fn arbitrary_bytes_round_trip_and_never_panic(data in proptest::collection::vec(any::<u8>(), 0..600)) {
        let _ = inflate(&data, 10_000);
        prop_assert_eq!(reference_decode(&compress(&data)), Ok(data));
    }

    /// Mostly valid sequences, over the whole range of widths and past a full table.
    #[test]
    fn agrees_with_the_reference_decoder(
        picks in proptest::collection::vec((any::<u16>(), 0_u16..2000), 0..6000),
    ) {
        let mut writer = CodeWriter::new();
        for (pick, chance) in &picks {
            let code = match chance {
                0 => CLEAR,
                1 => END,
                // An unknown code, if the width has room for one.
                2 if !(writer.hi + 1).is_power_of_two() => writer.hi + 1,
                3..200 => writer.hi,
                _ => pick % (writer.hi + 1),
            };
            // Clear and end codes chosen by `pick` would leave no long sequence.
            let code = if *chance > 1 && (code == CLEAR || code == END) { 65 } else { code };
            writer.write(code);
        }
        writer.write(END);
        let data = writer.finish();
        prop_assert_eq!(inflate(&data, 1 << 30), reference_decode(&data));
    }
}
