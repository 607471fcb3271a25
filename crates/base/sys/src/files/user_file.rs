//! Reads user-written text files: UTF-8 with or without a byte-order mark, and UTF-16 from Windows
//! editors. Every file that a user writes is read through this module.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use zeroize::Zeroizing;

/// Reads a whole file. The text may be a secret, so it is wiped from memory after use.
///
/// # Errors
/// When it cannot be read; with the kind [`io::ErrorKind::InvalidData`] when it is larger than
/// `bytes_max` or is not text.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Zeroizing<String>> {
    read_with_decoder(decode, path, bytes_max)
}

/// Reads a PEM file with certificates or keys. It need not be valid UTF-8, because tools write
/// names in any encoding above the PEM blocks.
///
/// # Errors
/// As [`read`], except that invalid UTF-8 is tolerated.
pub fn read_pem(path: &Path, bytes_max: u64) -> io::Result<Zeroizing<String>> {
    read_with_decoder(decode_pem_text, path, bytes_max)
}

fn read_with_decoder(
    decode: impl Fn(&[u8]) -> Result<Cow<'_, str>, TextDecodeError>,
    path: &Path,
    bytes_max: u64,
) -> io::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new(Vec::new());
    let file = File::open(path)?;
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    if bytes.len() as u64 > bytes_max {
        return Err(invalid(format!("it is larger than {bytes_max} bytes")));
    }
    let text = decode(&bytes).map_err(|error| invalid(error.to_string()))?;
    Ok(Zeroizing::new(text.into_owned()))
}

/// Async version of [`read`].
///
/// # Errors
/// As [`read`].
pub async fn read_async(path: &Path, bytes_max: u64) -> io::Result<Zeroizing<String>> {
    let path = path.to_owned();
    crate::task::run_blocking_work(move || read(&path, bytes_max)).await
}

/// Why a file cannot be decoded as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextDecodeError {
    /// UTF-16 without a byte-order mark, or with an incomplete character.
    #[error("it is saved as UTF-16 without a byte-order mark; save it as UTF-8")]
    Utf16,
    /// Another encoding, or a binary file.
    #[error("line {line} is not UTF-8 text; save the file as UTF-8")]
    Invalid {
        /// The first line with invalid bytes, counted from 1.
        line: usize,
    },
}

/// Removes the quoted value, which may be a secret, from a serde error message. Keeps the "expected
/// …" part that follows the value.
pub fn redact_serde_error(message: &str) -> String {
    let Some((unexpected, expected)) = message.rsplit_once(", expected ") else {
        return message.to_owned();
    };
    let unexpected = unexpected.split(['"', '`']).next().unwrap_or_default();
    format!("{}, expected {expected}", unexpected.trim_end())
}

/// Decodes the content of a text file, and strips its byte-order mark.
///
/// # Errors
/// If the content is neither UTF-8 nor UTF-16 with a byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    let read: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        // UTF-8 text has no NUL bytes, whereas UTF-16 has one in every ASCII character.
        [0, _, ..] | [_, 0, ..] => return Err(TextDecodeError::Utf16),
        _ => {
            let text = str::from_utf8(bytes);
            let text = text.map_err(|error| {
                let valid = &bytes[..error.valid_up_to()];
                let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
                TextDecodeError::Invalid { line }
            })?;
            return Ok(text.strip_prefix('\u{feff}').unwrap_or(text).into());
        }
    };
    let (pairs, rest) = bytes[2..].as_chunks();
    let text: Result<String, _> =
        char::decode_utf16(pairs.iter().map(|pair| read(*pair))).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text.into()),
        _ => Err(TextDecodeError::Utf16),
    }
}

fn decode_pem_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    match decode(bytes) {
        Err(TextDecodeError::Invalid { .. }) => Ok(String::from_utf8_lossy(bytes)),
        text => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_as_editors_save_it() {
        let text = "[{\"Name\": \"grün\"}]\r\n";
        let utf16 = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            let units = text.encode_utf16().flat_map(bytes);
            mark.iter().copied().chain(units).collect::<Vec<u8>>()
        };
        for saved in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(b"\xff\xfe", u16::to_le_bytes),
            utf16(b"\xfe\xff", u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(text), "{saved:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn names_in_pem_files_have_any_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pem = "-----BEGIN PRIVATE KEY-----";
        let saved = [b"friendlyName: Schl\xfcssel\n", pem.as_bytes()].concat();
        std::fs::write(&file, saved).unwrap();
        assert!(read(file.path(), 100).is_err());
        let text = read_pem(file.path(), 100).unwrap();
        assert_eq!(text.lines().last(), Some(pem));
        std::fs::write(&file, "-\0-\0").unwrap();
        let error = read_pem(file.path(), 100).unwrap_err();
        assert!(error.to_string().contains("UTF-16"), "{error}");
    }

    #[test]
    fn messages_keep_place_and_expectation_but_no_value() {
        for (message, expected) in [
            (
                r#"[0].Port: invalid type: string "a, expected \"b\"", expected a port"#,
                "[0].Port: invalid type: string, expected a port",
            ),
            (
                "invalid value: integer `7`, expected \"tcp\" or \"udp\"",
                "invalid value: integer, expected \"tcp\" or \"udp\"",
            ),
            (
                "unknown field `a`, expected `b` or `c`",
                "unknown field, expected `b` or `c`",
            ),
            ("missing field `b`", "missing field `b`"),
        ] {
            assert_eq!(redact_serde_error(message), expected);
        }
    }

    #[test]
    fn other_encodings_are_named() {
        for (saved, error) in [
            (&b"[\0{\0"[..], TextDecodeError::Utf16),
            (b"\0[\0{", TextDecodeError::Utf16),
            (b"\xff\xfe[\0{", TextDecodeError::Utf16),
            (b"a\ngr\xfcn", TextDecodeError::Invalid { line: 2 }),
        ] {
            assert_eq!(decode(saved), Err(error), "{saved:?}");
        }
    }
}
