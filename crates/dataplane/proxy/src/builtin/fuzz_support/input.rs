//! Decodes the fuzzer's raw bytes into a test case. No I/O.

/// Maximum number of pieces into which the fuzz input is split for sending. Each piece costs system
/// calls.
const FUZZ_INPUT_PIECES_MAX: usize = 512;

/// One fuzz case: 12 bytes of parameters, followed by the bytes that the peer sends.
#[derive(Debug)]
pub(in crate::builtin) struct FuzzInput {
    /// Fuzzer-chosen bytes that select the variant of the test. Each fuzz target interprets them in
    /// its own way.
    pub(in crate::builtin) choices: [u8; 4],
    /// Lengths, minus one, of the pieces in which the peer sends its bytes. The list is repeated as
    /// often as needed.
    lengths: [u8; 4],
    /// Bytes that the peer sends.
    pub(in crate::builtin) text: Vec<u8>,
}

impl FuzzInput {
    /// Decodes the fuzzer's bytes. Returns `None` if they are too short for the 12 bytes of
    /// parameters.
    pub(in crate::builtin) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&choices, rest) = bytes.split_first_chunk()?;
        let (&lengths, rest) = rest.split_first_chunk()?;
        let (&stretch, text) = rest.split_first_chunk()?;
        Some(Self {
            choices,
            lengths,
            text: maybe_repeat_section(text, stretch),
        })
    }

    /// Cuts `bytes` into the pieces in which they arrive.
    pub(in crate::builtin) fn split_into_pieces<'a>(&self, mut bytes: &'a [u8]) -> Vec<&'a [u8]> {
        let scale = bytes.len() / FUZZ_INPUT_PIECES_MAX + 1;
        let mut split_into_pieces = Vec::new();
        while !bytes.is_empty() {
            let length =
                usize::from(self.lengths[split_into_pieces.len() % self.lengths.len()]) + 1;
            let (piece, rest) = bytes.split_at(bytes.len().min(length * scale));
            split_into_pieces.push(piece);
            bytes = rest;
        }
        split_into_pieces
    }
}

/// Repeats a part of `text`, so that a short input reaches the size limits of buffers, heads and
/// frames. Only few inputs enable this, since long texts are slow.
fn maybe_repeat_section(text: &[u8], [switch, at, length, times]: [u8; 4]) -> Vec<u8> {
    if switch != b'*' {
        return text.to_vec();
    }
    let (before, after) = text.split_at(text.len().min(at.into()));
    let part = &after[..after.len().min(usize::from(length % 8) + 1)];
    [before, &part.repeat(usize::from(times).pow(2)), after].concat()
}
