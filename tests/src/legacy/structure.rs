//! Go structures as encoded by the fork: small msgpack maps with their keys in ascending order.

use std::{collections::BTreeMap, net::Ipv4Addr};

use super::wire::{INFLATED_BYTES_MAX, Problem};

#[derive(Clone, Copy)]
pub(super) enum Put<'a> {
    Nil,
    Flag(bool),
    Number(u64),
    Bytes(&'a [u8]),
}

pub(super) fn put_map(out: &mut Vec<u8>, fields: &[(&str, Put<'_>)]) {
    out.push(0x80 | u8::try_from(fields.len()).expect("few fields"));
    for (key, value) in fields {
        put(out, Put::Bytes(key.as_bytes()));
        put(out, *value);
    }
}

fn put(out: &mut Vec<u8>, value: Put<'_>) {
    match value {
        Put::Nil => out.push(0xc0),
        Put::Flag(flag) => out.push(if flag { 0xc3 } else { 0xc2 }),
        Put::Number(number) => {
            let bytes = number.to_be_bytes();
            match number {
                0..=0x7f => out.push(bytes[7]),
                0x80..=0xff => out.extend([0xcc, bytes[7]]),
                0x100..=0xffff => {
                    out.push(0xcd);
                    out.extend(&bytes[6..]);
                }
                0x1_0000..=0xffff_ffff => {
                    out.push(0xce);
                    out.extend(&bytes[4..]);
                }
                _ => {
                    out.push(0xcf);
                    out.extend(bytes);
                }
            }
        }
        Put::Bytes(bytes) => {
            let length = u32::try_from(bytes.len()).expect("short values");
            match length {
                0..=31 => out.push(0xa0 | bytes.len() as u8),
                32..=0xffff => {
                    out.push(0xda);
                    out.extend(&length.to_be_bytes()[2..]);
                }
                _ => {
                    out.push(0xdb);
                    out.extend(length.to_be_bytes());
                }
            }
            out.extend(bytes);
        }
    }
}

#[derive(Debug)]
enum Value<'a> {
    Nil,
    Flag(bool),
    Number(u64),
    Bytes(&'a [u8]),
}

/// A structure: a small map with keys in ascending order.
pub(super) struct Fields<'a>(BTreeMap<&'a str, Value<'a>>);

impl<'a> Fields<'a> {
    pub(super) fn read(rest: &mut &'a [u8]) -> Result<Self, Problem> {
        let head = take(rest, 1)?[0];
        if head & 0xf0 != 0x80 {
            return Problem::bad(format!("marker {head:02x} where a map should be"));
        }
        let mut fields = BTreeMap::new();
        let mut last = "";
        for _ in 0..head & 0x0f {
            let Value::Bytes(key) = value(rest)? else {
                return Problem::bad("a key is not a string");
            };
            let key = std::str::from_utf8(key).map_err(|error| Problem::Bad(error.to_string()))?;
            if key <= last {
                return Problem::bad(format!("key {key} after {last}"));
            }
            last = key;
            fields.insert(key, value(rest)?);
        }
        Ok(Self(fields))
    }

    /// Checks that it has exactly these keys, which are separated by blanks.
    pub(super) fn has(&self, keys: &str) -> Result<(), Problem> {
        if self.0.keys().copied().eq(keys.split(' ')) {
            return Ok(());
        }
        Problem::bad(format!("fields {:?}, not {keys:?}", self.0.keys()))
    }

    pub(super) fn number(&self, key: &str) -> Result<u64, Problem> {
        match self.0.get(key) {
            Some(Value::Number(number)) => Ok(*number),
            other => Problem::bad(format!("{key} is {other:?}, not a number")),
        }
    }

    pub(super) fn u32(&self, key: &str) -> Result<u32, Problem> {
        let number = self.number(key)?;
        u32::try_from(number).map_err(|_| Problem::Bad(format!("{key} is {number}")))
    }

    /// A count or length. The fork does not validate it.
    pub(super) fn length(&self, key: &str) -> Result<usize, Problem> {
        let number = self.number(key)?;
        match usize::try_from(number) {
            Ok(length) if length <= INFLATED_BYTES_MAX => Ok(length),
            _ => Problem::bad(format!("{key} is {number}")),
        }
    }

    pub(super) fn flag(&self, key: &str) -> Result<bool, Problem> {
        match self.0.get(key) {
            Some(Value::Flag(flag)) => Ok(*flag),
            other => Problem::bad(format!("{key} is {other:?}, not a flag")),
        }
    }

    pub(super) fn bytes(&self, key: &str) -> Result<&'a [u8], Problem> {
        match self.0.get(key) {
            Some(Value::Bytes(bytes)) => Ok(bytes),
            Some(Value::Nil) => Ok(&[]),
            other => Problem::bad(format!("{key} is {other:?}, not bytes")),
        }
    }

    pub(super) fn text(&self, key: &str) -> Result<String, Problem> {
        let bytes = self.bytes(key)?;
        if bytes.len() > 255 {
            return Problem::bad(format!("{key} has {} bytes", bytes.len()));
        }
        String::from_utf8(bytes.to_vec()).map_err(|error| Problem::Bad(format!("{key}: {error}")))
    }

    pub(super) fn name(&self, key: &str) -> Result<String, Problem> {
        let name = self.text(key)?;
        if name.is_empty() {
            return Problem::bad(format!("{key} is empty"));
        }
        Ok(name)
    }

    /// Members of Go Sidecar have IPv4 addresses and compare their bytes.
    pub(super) fn ip(&self, key: &str) -> Result<Ipv4Addr, Problem> {
        let bytes = self.bytes(key)?;
        match <[u8; 4]>::try_from(bytes) {
            Ok(octets) => Ok(octets.into()),
            Err(_) => Problem::bad(format!("{key} is {bytes:?}, not four bytes")),
        }
    }

    pub(super) fn port(&self) -> Result<u16, Problem> {
        let number = self.number("Port")?;
        match u16::try_from(number) {
            Ok(port) if port != 0 => Ok(port),
            _ => Problem::bad(format!("Port is {number}")),
        }
    }

    pub(super) fn cluster(&self, cluster: &str) -> Result<(), Problem> {
        let name = self.bytes("ClusterName")?;
        if name == cluster.as_bytes() {
            return Ok(());
        }
        Problem::bad(format!(
            "cluster {:?}, which the fork drops",
            String::from_utf8_lossy(name)
        ))
    }
}

pub(super) fn take<'a>(rest: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Problem> {
    let (head, tail) = rest.split_at_checked(bytes).ok_or(Problem::Short)?;
    *rest = tail;
    Ok(head)
}

fn big_endian(rest: &mut &[u8], bytes: usize) -> Result<u64, Problem> {
    let read = take(rest, bytes)?;
    Ok(read.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

/// Decodes a value in one of the formats that the fork's library writes.
fn value<'a>(rest: &mut &'a [u8]) -> Result<Value<'a>, Problem> {
    let marker = take(rest, 1)?[0];
    let bytes = |rest: &mut &'a [u8], length: u64| {
        let length = usize::try_from(length).map_err(|_| Problem::Short)?;
        take(rest, length).map(Value::Bytes)
    };
    match marker {
        0xc0 => Ok(Value::Nil),
        0xc2 | 0xc3 => Ok(Value::Flag(marker == 0xc3)),
        0x00..=0x7f => Ok(Value::Number(marker.into())),
        0xcc..=0xcf => big_endian(rest, 1 << (marker - 0xcc)).map(Value::Number),
        0xa0..=0xbf => bytes(rest, (marker & 0x1f).into()),
        0xda | 0xdb => {
            let length = big_endian(rest, 2 << (marker - 0xda))?;
            bytes(rest, length)
        }
        other => Problem::bad(format!("marker {other:02x}, which the fork does not write")),
    }
}
