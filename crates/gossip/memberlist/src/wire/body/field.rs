//! Fields of a received msgpack map. Each is read as the type that it has in Go, and then
//! validated. Validation rejects values that are well-formed, but that only an attacker would send.

use std::net::Ipv4Addr;

use super::Result;
use crate::wire::{
    ClusterNameFilter,
    error::{MsgpackProblem, StreamProblem, WireError, quote_for_log},
    limits::NAME_BYTES_MAX,
    message::{ProtocolVersions, RawIp},
    msgpack::{self, MsgpackValue},
};

/// One field of a received msgpack map. `structure` and `key` identify it in error messages.
#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    structure: &'static str,
    key: &'static str,
    /// The field's value; `None` if the key is missing.
    value: Option<MsgpackValue<'a>>,
}

/// Reads the fields with these keys from the structure at the start of `input`. If a key is
/// repeated, its last value wins.
pub(super) fn read_fields<'a, const N: usize>(
    structure: &'static str,
    input: &'a [u8],
    keys: [&'static str; N],
) -> Result<[Field<'a>; N]> {
    let mut fields = keys.map(|key| Field {
        structure,
        key,
        value: None,
    });
    msgpack::visit_map_entries(input, |key, value| {
        if let Some(field) = fields.iter_mut().find(|field| field.key.as_bytes() == key) {
            field.value = Some(value);
        }
    })
    .map_err(|problem| WireError::Msgpack { structure, problem })?;
    Ok(fields)
}

impl<'a> Field<'a> {
    pub(super) fn bytes(self) -> Result<&'a [u8]> {
        match self.value {
            None | Some(MsgpackValue::Nil) => Ok(&[]),
            Some(MsgpackValue::Raw(bytes)) => Ok(bytes),
            _ => Err(self.wrong_type_error("a string")),
        }
    }

    pub(super) fn text(self) -> Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_| self.wrong_type_error("UTF-8 text"))
    }

    pub(super) fn bool(self) -> Result<bool> {
        // Go also reads the numbers 0 and 1 as booleans.
        match self.value {
            None
            | Some(MsgpackValue::Nil | MsgpackValue::Bool(false) | MsgpackValue::Unsigned(0)) => {
                Ok(false)
            }
            Some(MsgpackValue::Bool(true) | MsgpackValue::Unsigned(1)) => Ok(true),
            _ => Err(self.wrong_type_error("a bool")),
        }
    }

    /// Reads the field as an integer. Any encoded width is accepted if the value fits into `T`.
    pub(super) fn integer<T: TryFrom<u64> + TryFrom<i64> + Default>(self) -> Result<T> {
        let integer = match self.value {
            None | Some(MsgpackValue::Nil) => Some(T::default()),
            Some(MsgpackValue::Unsigned(number)) => T::try_from(number).ok(),
            Some(MsgpackValue::Negative(number)) => T::try_from(number).ok(),
            _ => None,
        };
        integer.ok_or_else(|| self.wrong_type_error(std::any::type_name::<T>()))
    }

    /// Reads the field as a count or length, which must be between 0 and `max`.
    pub(super) fn as_length(self, max: usize) -> Result<usize> {
        check_length(self.key, self.integer()?, max)
    }

    pub(super) fn bytes_up_to(self, max: usize, expected: &'static str) -> Result<&'a [u8]> {
        match self.bytes()? {
            bytes if bytes.len() > max => Err(self.invalid_size_error(bytes, expected)),
            bytes => Ok(bytes),
        }
    }

    pub(super) fn as_node_name(self) -> Result<&'a str> {
        match self.as_node_name_or_empty()? {
            "" => Err(self.invalid_value_error("empty", "a name")),
            name => Ok(name),
        }
    }

    pub(super) fn as_node_name_or_empty(self) -> Result<&'a str> {
        let name = self.text()?;
        let expected = if name.len() > NAME_BYTES_MAX {
            "at most 255 bytes"
        } else if name.chars().any(char::is_control) {
            "a name without control characters"
        } else {
            return Ok(name);
        };
        Err(self.invalid_value_error(quote_for_log(name.as_bytes()), expected))
    }

    pub(super) fn ip(self) -> Result<RawIp> {
        let bytes = self.bytes()?;
        RawIp::from_bytes(bytes).ok_or_else(|| self.invalid_size_error(bytes, "4 or 16 bytes"))
    }

    /// Reads the field as an IP address. Rejects unspecified, multicast and broadcast addresses.
    pub(super) fn unicast_ip(self) -> Result<RawIp> {
        let addr = self.ip()?;
        let ip = addr.ip();
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST {
            return Err(self.invalid_value_error(ip, "a unicast address"));
        }
        Ok(addr)
    }

    pub(super) fn versions(self) -> Result<ProtocolVersions> {
        let bytes = self.bytes()?;
        let Some(&six @ [minimum, maximum, current, ..]) = bytes.first_chunk::<6>() else {
            return Err(self.invalid_size_error(bytes, "6 bytes"));
        };
        if minimum == 0 || minimum > current || current > maximum {
            let expected = "1 <= minimum <= current <= maximum protocol version";
            return Err(self.invalid_value_error(format!("{six:?}"), expected));
        }
        Ok(ProtocolVersions(six))
    }

    pub(super) fn as_incarnation(self, is_alive: bool) -> Result<u32> {
        match self.integer()? {
            0 if is_alive => Err(self.invalid_value_error(0, "at least 1 for a live node")),
            incarnation => Ok(incarnation),
        }
    }

    /// Checks that `filter` accepts the cluster name in this field, which may be absent.
    pub(super) fn check_cluster(self, filter: &ClusterNameFilter) -> Result<()> {
        let name = self.value.and(Some(self.bytes()?));
        if filter.accepts(name) {
            return Ok(());
        }
        let structure = self.structure;
        let found = name.map_or_else(|| "no name".to_owned(), quote_for_log);
        Err(WireError::ClusterMismatch { structure, found })
    }

    /// Builds the error for a value that has the right type but is invalid.
    pub(super) fn invalid_value_error(
        self,
        value: impl ToString,
        expected: &'static str,
    ) -> WireError {
        WireError::FieldInvalid {
            structure: self.structure,
            field: self.key,
            value: value.to_string(),
            expected,
        }
    }

    fn invalid_size_error(self, bytes: &[u8], expected: &'static str) -> WireError {
        self.invalid_value_error(format!("{} bytes long", bytes.len()), expected)
    }

    fn wrong_type_error(self, expected: &'static str) -> WireError {
        let (structure, field) = (self.structure, self.key);
        let found = self.value.unwrap_or(MsgpackValue::Nil).describe_for_error();
        let problem = MsgpackProblem::Type {
            field,
            found,
            expected,
        };
        WireError::Msgpack { structure, problem }
    }
}

/// Returns a declared count or length, if it is between 0 and `max`.
pub(in crate::wire) fn check_length(field: &'static str, value: i64, max: usize) -> Result<usize> {
    let length = usize::try_from(value).ok().filter(|length| *length <= max);
    length.ok_or(WireError::Stream(StreamProblem::Length {
        field,
        value,
        max,
    }))
}
