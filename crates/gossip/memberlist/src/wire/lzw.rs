//! LZW as in Go's `compress/lzw` with `lzw.LSB` order and 8-bit literals: the GIF variant.
//! Independent of the message around it.

use weezl::{BitOrder, LzwError, LzwStatus, decode::Decoder, encode::Encoder};

use super::error::CompressionProblem;

/// Width of an LZW literal, in bits.
const LITERAL_BITS: u8 = 8;

/// Number of bytes that are decompressed between two checks of the output size limit.
const INFLATE_CHUNK_BYTES: usize = 8 * 1024;

/// Decompresses `data`. `budget` is the maximum output size in bytes; the bytes produced are
/// subtracted from it, even if decompression fails. Input after the LZW end code is ignored.
pub(super) fn decompress(data: &[u8], budget: &mut usize) -> Result<Vec<u8>, CompressionProblem> {
    let max = *budget;
    let mut decoder = Decoder::new(BitOrder::Lsb, LITERAL_BITS);
    let mut chunk = [0; INFLATE_CHUNK_BYTES];
    let mut output = Vec::new();
    let mut input = data;
    loop {
        let step = decoder.decode_bytes(input, &mut chunk);
        input = &input[step.consumed_in..];
        if step.consumed_out > *budget {
            *budget = 0;
            return Err(CompressionProblem::TooLarge { max });
        }
        *budget -= step.consumed_out;
        output.extend_from_slice(&chunk[..step.consumed_out]);
        match step.status {
            Ok(LzwStatus::Ok) => {}
            Ok(LzwStatus::NoProgress) => return Err(CompressionProblem::NoEnd),
            Ok(LzwStatus::Done) => return Ok(output),
            Err(LzwError::InvalidCode) => return Err(CompressionProblem::InvalidCode),
        }
    }
}

/// Compresses `data`. The output may differ from Go's, but every LZW decoder accepts both.
pub(super) fn compress(data: &[u8]) -> Vec<u8> {
    let mut compressor = Compressor::default();
    compressor.compress(data);
    compressor.output
}

/// Compressor that reuses its memory, 10 KiB of tables, for consecutive inputs.
#[derive(Default, derive_more::Debug)]
#[debug("Compressor")]
pub(super) struct Compressor {
    encoder: Option<Encoder>,
    output: Vec<u8>,
}

impl Compressor {
    /// Compresses `data` as [`compress`] does.
    pub(super) fn compress(&mut self, data: &[u8]) -> &[u8] {
        self.output.clear();
        let encoder = self
            .encoder
            .get_or_insert_with(|| Encoder::new(BitOrder::Lsb, LITERAL_BITS));
        encoder.reset();
        let result = encoder.into_vec(&mut self.output).encode_all(data);
        result
            .status
            .expect("invariant: every byte is an 8-bit literal");
        &self.output
    }
}

/// A clone starts with fresh, empty buffers.
impl Clone for Compressor {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests;
