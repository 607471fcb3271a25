//! Netlink attributes: length, type and value, padded to four bytes. Values may be nested
//! attributes.

/// Length of an attribute header.
const HEADER_BYTES: usize = 4;
/// Flag in an attribute's type which says that its value consists of further attributes.
const NLA_F_NESTED: u16 = 1 << 15;
/// Mask that removes the flag bits from an attribute's type field.
const NLA_TYPE_MASK: u16 = 0x3fff;

/// Writes attributes at the end of a message.
#[derive(Debug)]
pub struct AttributeWriter<'a>(&'a mut Vec<u8>);

impl<'a> AttributeWriter<'a> {
    pub fn new(bytes: &'a mut Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn put_bytes(&mut self, kind: u16, value: &[u8]) {
        self.put_attribute(kind, |writer| writer.0.extend_from_slice(value));
    }

    pub fn put_u32(&mut self, kind: u16, value: u32) {
        self.put_bytes(kind, &value.to_be_bytes());
    }

    /// Writes a NUL-terminated string.
    pub fn put_string(&mut self, kind: u16, value: &str) {
        self.put_attribute(kind, |writer| {
            writer.0.extend_from_slice(value.as_bytes());
            writer.0.push(0);
        });
    }

    pub fn put_nested(&mut self, kind: u16, fill: impl FnOnce(&mut AttributeWriter<'_>)) {
        self.put_attribute(kind | NLA_F_NESTED, fill);
    }

    fn put_attribute(&mut self, kind: u16, fill: impl FnOnce(&mut AttributeWriter<'_>)) {
        let start = self.0.len();
        self.0.extend_from_slice(&[0; HEADER_BYTES]);
        fill(&mut AttributeWriter(self.0));
        let length = u16::try_from(self.0.len() - start)
            .expect("invariant: callers bound what they put into one attribute");
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0[start + 2..start + 4].copy_from_slice(&kind.to_ne_bytes());
        pad_to_alignment(self.0);
    }
}

/// Pads with zeros to a multiple of four bytes.
pub fn pad_to_alignment(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

/// Iterator over netlink attributes. Stops at the first truncated one.
#[derive(Debug, Clone)]
pub struct AttributeReader<'a>(&'a [u8]);

impl<'a> AttributeReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// The value of the first attribute of this kind.
    pub fn get_bytes(&self, kind: u16) -> Option<&'a [u8]> {
        Some(self.clone().find(|(other, _)| *other == kind)?.1)
    }

    pub fn get_nested(&self, kind: u16) -> Option<Self> {
        self.get_bytes(kind).map(Self)
    }

    pub fn get_u32(&self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(self.get_bytes(kind)?.try_into().ok()?))
    }

    pub fn get_string(&self, kind: u16) -> Option<&'a str> {
        let bytes = self.get_bytes(kind)?;
        let text = std::str::from_utf8(bytes).ok()?;
        Some(text.trim_end_matches('\0'))
    }
}

impl<'a> Iterator for AttributeReader<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let head = self.0.first_chunk::<HEADER_BYTES>()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let kind = u16::from_ne_bytes([head[2], head[3]]) & NLA_TYPE_MASK;
        let value = self.0.get(HEADER_BYTES..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some((kind, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let mut bytes = Vec::new();
        let mut attributes = AttributeWriter::new(&mut bytes);
        attributes.put_string(1, "inet");
        attributes.put_u32(2, 0x0102_0304);
        attributes.put_nested(3, |inner| {
            inner.put_u32(1, 7);
            inner.put_bytes(2, &[9]);
        });
        assert_eq!(bytes.len() % 4, 0);
        // "inet" with its NUL is five bytes, followed by three bytes of padding.
        assert_eq!(bytes[..12], *b"\x09\0\x01\0inet\0\0\0\0");
        let parse = AttributeReader::new(&bytes);
        assert_eq!(parse.get_string(1), Some("inet"));
        assert_eq!(parse.get_u32(2), Some(0x0102_0304));
        let inner = parse.get_nested(3).unwrap();
        assert_eq!(
            (inner.get_u32(1), inner.get_bytes(2)),
            (Some(7), Some(&[9][..]))
        );
        assert_eq!(parse.get_bytes(4), None);
    }

    #[test]
    fn truncated_attributes_are_skipped() {
        let mut bytes = Vec::new();
        AttributeWriter::new(&mut bytes).put_u32(1, 5);
        for length in 0..bytes.len() {
            assert_eq!(AttributeReader::new(&bytes[..length]).count(), 0);
        }
        // A length smaller than the attribute header.
        assert_eq!(AttributeReader::new(&[1, 0, 1, 0, 0, 0, 0, 0]).count(), 0);
    }
}
