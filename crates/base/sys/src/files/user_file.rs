//! Reads user-written text files: UTF-8 with or without a byte-order mark, and UTF-16 from Windows
//! editors. Every file that a user writes is read through this module.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use encoding_rs::UTF_8;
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
    read_with_decoder(|bytes| Ok(UTF_8.decode(bytes).0), path, bytes_max)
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

/// A file has another encoding, or is binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text; save the file as UTF-8")]
pub struct TextDecodeError {
    line: usize,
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
    let (text, _, has_errors) = UTF_8.decode(bytes);
    // No text has a NUL.
    match text.find(|char| char == '\0' || (has_errors && char == char::REPLACEMENT_CHARACTER)) {
        Some(at) => Err(TextDecodeError {
            line: text[..at].matches('\n').count() + 1,
        }),
        None => Ok(text),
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
        for (saved, line) in [
            (&b"[\0{\0"[..], 1),
            (b"\0[\0{", 1),
            (b"\xff\xfe[\0{", 1),
            (b"a\ngr\xfcn", 2),
        ] {
            assert_eq!(decode(saved), Err(TextDecodeError { line }), "{saved:?}");
        }
    }
}
