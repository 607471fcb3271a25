//! Decodes key presses from a terminal's input bytes. No I/O.

const ESCAPE: u8 = 0x1b;

/// A decoded key press.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Letter(u8),
    Scroll(ScrollKey),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScrollKey {
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
}

/// Decoder of the sequences that terminals send for cursor keys (ECMA-48: CSI and SS3).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum KeyDecoder {
    #[default]
    Idle,
    Escaped,
    /// Inside an escape sequence. Holds the first byte of the sequence's parameters, once it is
    /// read.
    InSequence(Option<u8>),
}

impl KeyDecoder {
    /// Returns the key that this byte completes.
    pub(crate) fn feed(&mut self, byte: u8) -> Option<Key> {
        let (next, key) = match (*self, byte) {
            (_, ESCAPE) => (Self::Escaped, None),
            (Self::Escaped, b'[' | b'O') => (Self::InSequence(None), None),
            (Self::Idle | Self::Escaped, _) => (Self::Idle, Some(decode_plain_key(byte))),
            (Self::InSequence(first), b'0'..=b'?') => {
                (Self::InSequence(first.or(Some(byte))), None)
            }
            (Self::InSequence(first), _) => {
                (Self::Idle, decode_cursor_key(first, byte).map(Key::Scroll))
            }
        };
        *self = next;
        key
    }
}

/// Maps a plain byte to a key. The scroll keys are those of `less`.
fn decode_plain_key(byte: u8) -> Key {
    Key::Scroll(match byte {
        b'k' => ScrollKey::Up,
        b'j' => ScrollKey::Down,
        b'b' => ScrollKey::PageUp,
        b' ' => ScrollKey::PageDown,
        b'g' => ScrollKey::Home,
        b'G' => ScrollKey::End,
        _ => return Key::Letter(byte),
    })
}

fn decode_cursor_key(parameter: Option<u8>, last: u8) -> Option<ScrollKey> {
    match (parameter, last) {
        (_, b'A') => Some(ScrollKey::Up),
        (_, b'B') => Some(ScrollKey::Down),
        (Some(b'5'), b'~') => Some(ScrollKey::PageUp),
        (Some(b'6'), b'~') => Some(ScrollKey::PageDown),
        (_, b'H') | (Some(b'1' | b'7'), b'~') => Some(ScrollKey::Home),
        (_, b'F') | (Some(b'4' | b'8'), b'~') => Some(ScrollKey::End),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_become_keys_and_unknown_ones_are_skipped() {
        let mut keyboard = KeyDecoder::default();
        let bytes = b"\x1b[B\x1bOA\x1b[6~\x1b[1;5C\x1b[4~G\x1bq";
        let keys = Vec::from_iter(bytes.iter().filter_map(|byte| keyboard.feed(*byte)));
        let scrolls = [
            ScrollKey::Down,
            ScrollKey::Up,
            ScrollKey::PageDown,
            ScrollKey::End,
            ScrollKey::End,
        ];
        assert_eq!(keys[..5], scrolls.map(Key::Scroll));
        assert_eq!(keys[5..], [Key::Letter(b'q')]);
    }
}
