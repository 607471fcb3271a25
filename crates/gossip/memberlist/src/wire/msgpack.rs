//! msgpack as memberlist uses it: structures are maps from field name to scalar, in the old
//! specification with a single "raw" type for strings and byte strings.
//!
//! | task | code | reason |
//! | --- | --- | --- |
//! | reading values | `rmp-serde` | It takes the old and the new forms and borrows from the input. Derived structs are not used: unlike Go they reject nil and repeated keys. |
//! | finding the end of a structure on a stream | [`MsgpackScanner`] | `rmp-serde` cannot resume, so a slow sender would cause quadratic work. `rmp::decode::MessageLen` panics on extensions. |
//! | writing | [`MsgpackWriter`] | For strings `rmp` writes `str8` and `bin`, which the old specification lacks. |
//!
//! Nothing is allocated from a declared length.

use rmp::{Marker, decode::ValueReadError};
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::error::{MsgpackProblem, quote_for_log};
use super::limits::MSGPACK_DEPTH_MAX;

/// Value of a field, limited to the types that the protocol uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MsgpackValue<'a> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Negative(i64),
    /// String or byte string: the old specification does not distinguish them.
    Raw(&'a [u8]),
    /// A float, array, map or extension. Its content is skipped; the string names the type for
    /// error messages.
    Other(&'static str),
}

impl MsgpackValue<'_> {
    /// Formats the value for an error.
    pub(super) fn describe_for_error(self) -> String {
        match self {
            Self::Nil => "nil".to_owned(),
            Self::Bool(value) => value.to_string(),
            Self::Unsigned(value) => value.to_string(),
            Self::Negative(value) => value.to_string(),
            Self::Raw(bytes) => quote_for_log(bytes),
            Self::Other(kind) => kind.to_owned(),
        }
    }
}

/// Passes each key and value of the structure at the start of `input` to `take`. Bytes after the
/// structure are ignored.
pub(super) fn visit_map_entries<'a>(
    mut input: &'a [u8],
    mut take: impl FnMut(&'a [u8], MsgpackValue<'a>),
) -> Result<(), MsgpackProblem> {
    let fields = match rmp::decode::read_map_len(&mut input) {
        Ok(0) => Err(MsgpackProblem::EmptyMap),
        Ok(fields) => Ok(fields),
        Err(ValueReadError::TypeMismatch(marker)) => Err(MsgpackProblem::NotAMap(marker.into())),
        Err(_) => Err(MsgpackProblem::Truncated),
    }?;
    let mut values = rmp_serde::Deserializer::from_read_ref(input);
    // Add 1, because the depth limit of `rmp-serde` is exclusive. Note that it also counts a
    // msgpack extension as a level.
    values.set_max_depth(MSGPACK_DEPTH_MAX + 1);
    for _ in 0..fields {
        match values
            .deserialize_any(ValueVisitor)
            .map_err(classify_error)?
        {
            MsgpackValue::Raw(key) => take(
                key,
                values
                    .deserialize_any(ValueVisitor)
                    .map_err(classify_error)?,
            ),
            other => return Err(MsgpackProblem::Key(other.describe_for_error())),
        }
    }
    Ok(())
}

fn classify_error(error: rmp_serde::decode::Error) -> MsgpackProblem {
    // `ValueVisitor` accepts every type, so any error other than the two below means that the input
    // ended early.
    match error {
        rmp_serde::decode::Error::DepthLimitExceeded => MsgpackProblem::TooDeep,
        rmp_serde::decode::Error::TypeMismatch(_) => MsgpackProblem::Reserved,
        _ => MsgpackProblem::Truncated,
    }
}

struct ValueVisitor;

impl<'a> Visitor<'a> for ValueVisitor {
    type Value = MsgpackValue<'a>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Nil)
    }

    fn visit_bool<E>(self, value: bool) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Bool(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Unsigned(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<MsgpackValue<'a>, E> {
        Ok(u64::try_from(value).map_or(MsgpackValue::Negative(value), MsgpackValue::Unsigned))
    }

    fn visit_f64<E>(self, _: f64) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Other("a float"))
    }

    fn visit_borrowed_str<E>(self, value: &'a str) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Raw(value.as_bytes()))
    }

    /// Handles a byte string. `rmp-serde` also calls this for a text string that is not valid
    /// UTF-8.
    fn visit_borrowed_bytes<E>(self, value: &'a [u8]) -> Result<MsgpackValue<'a>, E> {
        Ok(MsgpackValue::Raw(value))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, array: A) -> Result<MsgpackValue<'a>, A::Error> {
        IgnoredAny.visit_seq(array)?;
        Ok(MsgpackValue::Other("an array"))
    }

    fn visit_map<A: MapAccess<'a>>(self, map: A) -> Result<MsgpackValue<'a>, A::Error> {
        IgnoredAny.visit_map(map)?;
        Ok(MsgpackValue::Other("a map"))
    }

    fn visit_newtype_struct<D: Deserializer<'a>>(
        self,
        body: D,
    ) -> Result<MsgpackValue<'a>, D::Error> {
        IgnoredAny.visit_newtype_struct(body)?;
        Ok(MsgpackValue::Other("an extension"))
    }
}

/// Result of scanning a structure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanProgress {
    /// The structure is complete, and ends at this offset (exclusive).
    End(usize),
    /// Scanning can continue once the input has at least this many bytes.
    Needs(usize),
}

/// Finds the end of one msgpack map without decoding its values. If the input is incomplete, the
/// scan can resume where it stopped once more bytes have arrived.
#[derive(Debug)]
pub(super) struct MsgpackScanner {
    at: usize,
    /// For each map or array that the scan is inside, the number of values still to come; outermost
    /// first.
    open: Vec<u64>,
}

impl MsgpackScanner {
    /// Creates a scanner for the msgpack map that starts at offset `at`. The nesting limit applies
    /// to the values of the map's fields.
    pub(super) fn for_structure_at(at: usize) -> Self {
        let open = Vec::new();
        Self { at, open }
    }

    /// Continues the scan. `input` is all input so far, from its very start.
    pub(super) fn scan(&mut self, input: &[u8]) -> Result<ScanProgress, MsgpackProblem> {
        while let Some(&marker) = input.get(self.at) {
            let layout = size_encoding_for_marker(marker);
            if self.open.is_empty() && !matches!(layout, Ok((.., MsgpackSizeUnit::Pairs))) {
                return Err(MsgpackProblem::NotAMap(marker));
            }
            let (width, implied, unit) = layout?;
            let head_end = self.at + 1 + width;
            let Some(declared) = input.get(self.at + 1..head_end) else {
                return Ok(ScanProgress::Needs(head_end));
            };
            let declared = declared.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
            let count = declared + u64::from(implied);
            let (bytes, values) = match unit {
                MsgpackSizeUnit::Bytes => (count, 0),
                _ if self.open.len() > MSGPACK_DEPTH_MAX => return Err(MsgpackProblem::TooDeep),
                MsgpackSizeUnit::Values => (0, count),
                MsgpackSizeUnit::Pairs => (0, 2 * count),
            };
            let end = head_end.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));
            if end > input.len() {
                return Ok(ScanProgress::Needs(end));
            }
            self.at = end;
            if let Some(left) = self.open.last_mut() {
                *left -= 1;
            }
            self.open.push(values);
            while self.open.pop_if(|left| *left == 0).is_some() {}
            if self.open.is_empty() {
                return Ok(ScanProgress::End(end));
            }
        }
        Ok(ScanProgress::Needs(self.at + 1))
    }
}

/// What the declared size of a msgpack value counts.
enum MsgpackSizeUnit {
    Bytes,
    Values,
    Pairs,
}

/// Returns how to find the size of the msgpack value that starts with `marker`. The result holds
/// the width of the size field after the marker, any size that the marker itself contains, and the
/// unit of the size. The value's size is the size field's value plus the size in the marker. The
/// type byte of an extension counts as part of its body.
fn size_encoding_for_marker(marker: u8) -> Result<(usize, u8, MsgpackSizeUnit), MsgpackProblem> {
    use Marker::*;
    Ok(match Marker::from_u8(marker) {
        Reserved => return Err(MsgpackProblem::Reserved),
        Null | False | True | FixPos(_) | FixNeg(_) => (0, 0, MsgpackSizeUnit::Bytes),
        U8 | I8 => (0, 1, MsgpackSizeUnit::Bytes),
        U16 | I16 => (0, 2, MsgpackSizeUnit::Bytes),
        U32 | I32 | F32 => (0, 4, MsgpackSizeUnit::Bytes),
        U64 | I64 | F64 => (0, 8, MsgpackSizeUnit::Bytes),
        FixStr(bytes) => (0, bytes, MsgpackSizeUnit::Bytes),
        Str8 | Bin8 => (1, 0, MsgpackSizeUnit::Bytes),
        Str16 | Bin16 => (2, 0, MsgpackSizeUnit::Bytes),
        Str32 | Bin32 => (4, 0, MsgpackSizeUnit::Bytes),
        FixExt1 | FixExt2 | FixExt4 | FixExt8 | FixExt16 => (
            0,
            1 + (1 << (marker - FixExt1.to_u8())),
            MsgpackSizeUnit::Bytes,
        ),
        Ext8 | Ext16 | Ext32 => (1 << (marker - Ext8.to_u8()), 1, MsgpackSizeUnit::Bytes),
        FixArray(values) => (0, values, MsgpackSizeUnit::Values),
        Array16 => (2, 0, MsgpackSizeUnit::Values),
        Array32 => (4, 0, MsgpackSizeUnit::Values),
        FixMap(pairs) => (0, pairs, MsgpackSizeUnit::Pairs),
        Map16 => (2, 0, MsgpackSizeUnit::Pairs),
        Map32 => (4, 0, MsgpackSizeUnit::Pairs),
    })
}

/// Appends values to a message.
///
/// Values are cut to the length that a `u32` can hold, so that a written length always matches the
/// bytes after it; no value of the protocol comes near this length.
#[derive(Debug)]
pub(super) struct MsgpackWriter<'a>(pub(super) &'a mut Vec<u8>);

impl MsgpackWriter<'_> {
    /// Writes the header of a map with `fields` entries. The one-byte form is enough, because every
    /// structure of the protocol has fewer than sixteen fields.
    pub(super) fn write_map_header(&mut self, fields: u8) -> &mut Self {
        debug_assert!((1..16).contains(&fields), "structure with {fields} fields");
        self.0.push(0x80 | fields);
        self
    }

    pub(super) fn write_text_field(&mut self, key: &str, value: &str) -> &mut Self {
        self.write_raw_string(key.as_bytes());
        self.write_raw_string(value.as_bytes());
        self
    }

    /// Writes a field whose value is a byte string. An empty value is written as nil, as Go does
    /// for a nil slice.
    pub(super) fn write_bytes_field(&mut self, key: &str, value: &[u8]) -> &mut Self {
        self.write_raw_string(key.as_bytes());
        if value.is_empty() {
            self.0.push(0xc0);
        } else {
            self.write_raw_string(value);
        }
        self
    }

    pub(super) fn write_bool_field(&mut self, key: &str, value: bool) -> &mut Self {
        self.write_raw_string(key.as_bytes());
        self.0.push(if value { 0xc3 } else { 0xc2 });
        self
    }

    /// Writes an integer in its shortest form, even for Go's signed fields. Every memberlist
    /// version accepts that.
    pub(super) fn write_uint_field(&mut self, key: &str, value: u64) -> &mut Self {
        self.write_raw_string(key.as_bytes());
        // Writing to a vector cannot fail.
        let _ = rmp::encode::write_uint(self.0, value);
        self
    }

    fn write_raw_string(&mut self, value: &[u8]) {
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        let bytes = length.to_be_bytes();
        match length {
            0..=31 => self.0.push(0xa0 | bytes[3]),
            32..=0xffff => self.0.extend_from_slice(&[0xda, bytes[2], bytes[3]]),
            0x1_0000.. => {
                self.0.push(0xdb);
                self.0.extend_from_slice(&bytes);
            }
        }
        self.0.extend_from_slice(&value[..length as usize]);
    }
}

#[cfg(test)]
mod tests;
