//! Text files embedded in the binary, compressed by `build.rs`.

use std::{io, sync::OnceLock};

use flate2::read::DeflateDecoder;

/// A compressed text file in the binary. It is unpacked at first use, so an agent that never serves
/// it does not keep the text in memory.
#[derive(Debug)]
pub(super) struct EmbeddedFile {
    compressed: &'static [u8],
    text: OnceLock<String>,
}

impl EmbeddedFile {
    pub(super) const fn new(compressed: &'static [u8]) -> Self {
        Self {
            compressed,
            text: OnceLock::new(),
        }
    }

    pub(super) fn decompressed_text(&self) -> &str {
        let unpack = || io::read_to_string(DeflateDecoder::new(self.compressed));
        self.text
            .get_or_init(|| unpack().expect("the build has compressed a text"))
    }
}

impl PartialEq for EmbeddedFile {
    fn eq(&self, other: &Self) -> bool {
        self.compressed == other.compressed
    }
}

impl Eq for EmbeddedFile {}

/// Creates an `EmbeddedFile` from the compressed copy that `build.rs` made of the file `$name`.
macro_rules! embed {
    ($name:literal) => {
        EmbeddedFile::new(include_bytes!(concat!(env!("OUT_DIR"), "/", $name)))
    };
}
pub(super) use embed;
