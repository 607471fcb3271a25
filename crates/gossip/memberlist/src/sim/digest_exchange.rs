//! State exchanges that omit the member tables, for simulated applications that do not implement
//! this themselves. As in a real application, the member table's digest precedes the state.

use bytes::Bytes;

/// First byte of an encoded `TableSummary`. No application state begins with this byte.
const TABLE_COMPARISON_MAGIC: u8 = 0xb1;

/// What a message says about the sender's member table, in place of the table itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TableSummary {
    /// Digest of the sender's table.
    Digest(u64),
    /// Reply to a digest: the responder's member table has the same digest.
    Same,
    /// Reply to a digest: the responder's member table has a different digest.
    Differ,
}

impl TableSummary {
    /// Encodes `self` (a digest, or the reply to one), and appends the application's `state`.
    pub(super) fn prepend_to(self, state: &[u8]) -> Bytes {
        let mut out = vec![TABLE_COMPARISON_MAGIC];
        match self {
            Self::Digest(digest) => {
                out.push(b'd');
                out.extend(digest.to_le_bytes());
            }
            Self::Same => out.push(b's'),
            Self::Differ => out.push(b'x'),
        }
        out.extend_from_slice(state);
        out.into()
    }

    /// Splits `bytes` into the leading digest or reply to a digest, and the application state that
    /// follows it.
    pub(super) fn decode(bytes: &Bytes) -> Option<(Self, Bytes)> {
        match bytes.get(..2)? {
            [TABLE_COMPARISON_MAGIC, b'd'] => {
                let digest = bytes.get(2..10)?.try_into().ok()?;
                Some((Self::Digest(u64::from_le_bytes(digest)), bytes.slice(10..)))
            }
            [TABLE_COMPARISON_MAGIC, b's'] => Some((Self::Same, bytes.slice(2..))),
            [TABLE_COMPARISON_MAGIC, b'x'] => Some((Self::Differ, bytes.slice(2..))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_round_trip_and_other_states_are_not_decoded() {
        for tables in [
            TableSummary::Digest(0x1234),
            TableSummary::Same,
            TableSummary::Differ,
        ] {
            let bytes = tables.prepend_to(b"state");
            let read = TableSummary::decode(&bytes).expect("just written");
            assert_eq!(read, (tables, Bytes::from_static(b"state")));
        }
        for other in [&b""[..], b"\xb1", b"\xb1d1234567", b"a 1  00000000"] {
            assert_eq!(TableSummary::decode(&Bytes::copy_from_slice(other)), None);
        }
    }
}
