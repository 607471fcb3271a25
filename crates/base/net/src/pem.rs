//! Certificates and private keys in PEM (RFC 7468).
//!
//! Any of these files may contain a private key, if only by mistake. So, unlike rustls's errors,
//! these name only a line and what was expected there, and never quote content.

use data_encoding::BASE64_MIME_PERMISSIVE;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{PemObject, SectionKind},
};
use zeroize::Zeroizing;

/// Why PEM text does not contain the expected objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The text has no certificate section.
    #[error("no certificate in it")]
    NoCertificate,
    /// The text has no private key section, or only an encrypted one.
    #[error("no private key in it")]
    NoPrivateKey,
    /// The `BEGIN` line has trailing text, because line breaks were lost.
    #[error("line {0}: expected a line break after -----BEGIN …")]
    MissingLineBreak(usize),
    /// The `END` line is missing, or another section begins before it.
    #[error("line {0}: expected an -----END … after this -----BEGIN …; the file is incomplete")]
    Unfinished(usize),
    /// The section contains invalid or truncated base64.
    #[error("line {0}: expected only base64 between this -----BEGIN … and its -----END …")]
    NotBase64(usize),
}

/// Parses a PEM certificate chain. The result is never empty.
///
/// # Errors
/// When there is none, or one is broken.
pub fn parse_certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let certificates: Vec<_> = parse_objects(text).into_iter().collect::<Result<_, _>>()?;
    match certificates.is_empty() {
        true => Err(PemError::NoCertificate),
        false => Ok(certificates),
    }
}

/// Parses a CA bundle, skipping broken certificates as other programs do.
///
/// # Errors
/// If there is no valid certificate.
pub fn parse_ca_bundle(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let valid: Vec<_> = parse_objects(text)
        .into_iter()
        .filter_map(Result::ok)
        .collect();
    match valid.is_empty() {
        true => parse_certificates(text),
        false => Ok(valid),
    }
}

/// Parses the first private key in PEM text.
///
/// # Errors
/// When there is none, or it is broken.
pub fn parse_private_key(text: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let first = parse_objects(text).into_iter().next();
    first.unwrap_or(Err(PemError::NoPrivateKey))
}

/// Parses the PEM sections that contain a `T`. If there are none but another section is broken,
/// returns the error of the first broken section, because the user may have meant it to hold the
/// `T`.
fn parse_objects<T: PemObject>(text: &[u8]) -> Vec<Result<T, PemError>> {
    let (mut objects, mut fault) = (Vec::new(), None);
    for section in split_sections(text) {
        let label = section.label.split(|byte| *byte == b'-').next();
        let kind = SectionKind::try_from(label.unwrap_or_default());
        let content = match section.fault {
            Some(fault) => Err(fault),
            None => BASE64_MIME_PERMISSIVE
                .decode(&section.base64)
                .map_err(|_| PemError::NotBase64(section.line)),
        };
        let error = content.as_ref().err().copied();
        let object = kind.map(|kind| T::from_pem(kind, content.unwrap_or_default()));
        match (object, error) {
            (Ok(Some(_)), Some(error)) => objects.push(Err(error)),
            (Ok(Some(object)), None) => objects.push(Ok(object)),
            (Ok(None) | Err(()), error) => fault = fault.or(error),
        }
    }
    if objects.is_empty() {
        objects.extend(fault.map(Err));
    }
    objects
}

struct PemSection<'a> {
    /// The rest of the first line, after `-----BEGIN `.
    label: &'a [u8],
    /// Line number of the section's `BEGIN` line, counted from 1.
    line: usize,
    fault: Option<PemError>,
    base64: Zeroizing<Vec<u8>>,
}

fn split_sections(text: &[u8]) -> Vec<PemSection<'_>> {
    let mut sections: Vec<PemSection<'_>> = Vec::new();
    let lines = text.split(|byte| *byte == b'\n').zip(1..);
    // Old programs end lines with a carriage return alone.
    let lines = lines.flat_map(|(line, number)| {
        let parts = line.split(|byte| *byte == b'\r');
        parts.map(move |part| (part.trim_ascii(), number))
    });
    for (text, line) in lines {
        if let Some(label) = text.strip_prefix(b"-----BEGIN ") {
            let dashes = label.iter().position(|byte| *byte == b'-');
            let is_whole = dashes.is_some_and(|at| &label[at..] == b"-----");
            let fault = match is_whole {
                true => PemError::Unfinished(line),
                false => PemError::MissingLineBreak(line),
            };
            sections.push(PemSection {
                label,
                line,
                fault: Some(fault),
                base64: Zeroizing::default(),
            });
        } else if let Some(open) = sections.last_mut()
            && let Some(PemError::Unfinished(_)) = open.fault
        {
            match text.strip_prefix(b"-----END ") {
                Some(label) if label.starts_with(open.label) => open.fault = None,
                _ => open.base64.extend_from_slice(text),
            }
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64;

    use super::{PemError::*, *};

    const CERTIFICATE: &[u8] = include_bytes!("../tests/vectors/tls/localhost.der");
    const KEY: &[u8] = include_bytes!("../tests/vectors/tls/localhost.key.der");

    fn pem(label: &str, der: &[u8]) -> String {
        let text = BASE64.encode(der);
        let lines = text.as_bytes().chunks(64).collect::<Vec<_>>().join(&b'\n');
        let lines = String::from_utf8(lines).unwrap();
        format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
    }

    #[test]
    fn objects_are_found_among_others() {
        let (certificate, key) = (pem("CERTIFICATE", CERTIFICATE), pem("PRIVATE KEY", KEY));
        let request = pem("CERTIFICATE REQUEST", b"request");
        let text = format!("Bag Attributes\n{key}{request}subject=a\n{certificate}{certificate}");
        for text in [
            text.clone(),
            text.replace('\n', "\r\n"),
            text.replace('\n', "\r"),
            text.replace('\n', " \n  "),
            // The key has lost its line breaks.
            text.replace(&key, &format!("{}\n", key.replace('\n', " "))),
        ] {
            let parsed = parse_certificates(text.as_bytes()).unwrap();
            assert_eq!(parsed, [CERTIFICATE, CERTIFICATE].map(CertificateDer::from));
        }
        assert_eq!(
            parse_private_key(text.as_bytes()).unwrap().secret_der(),
            KEY
        );
    }

    #[test]
    fn errors_have_the_line_of_the_broken_section() {
        let (certificate, key) = (pem("CERTIFICATE", CERTIFICATE), pem("PRIVATE KEY", KEY));
        let joined = format!("{key}{certificate}").replace('\n', " ");
        let name = "friendlyName: a\n";
        let request = key.replace("PRIVATE KEY", "CERTIFICATE REQUEST");
        for (text, error) in [
            (String::new(), None),
            (request, None),
            (joined, Some(MissingLineBreak(1))),
            (format!("{name}{}", &key[..99]), Some(Unfinished(2))),
            (
                format!("{name}{key}").replace("\nM", "\n%"),
                Some(NotBase64(2)),
            ),
        ] {
            let (text, or) = (text.as_bytes(), |absence| error.unwrap_or(absence));
            assert_eq!(parse_certificates(text).unwrap_err(), or(NoCertificate));
            assert_eq!(parse_ca_bundle(text).unwrap_err(), or(NoCertificate));
            assert_eq!(parse_private_key(text).unwrap_err(), or(NoPrivateKey));
        }
        assert_eq!(parse_certificates(key.as_bytes()), Err(NoCertificate));
        let half = format!("{certificate}{}", &certificate[..99]);
        assert!(matches!(
            parse_certificates(half.as_bytes()),
            Err(Unfinished(_))
        ));
        assert_eq!(parse_ca_bundle(half.as_bytes()).unwrap().len(), 1);
    }
}
