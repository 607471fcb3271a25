//! Certificates and private keys in PEM (RFC 7468).
//!
//! Any of these files may contain a private key, if only by mistake. So, unlike rustls's errors,
//! these never quote content.

use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{self, PemObject},
};
use zeroize::Zeroizing;

const SECTION_START: &str = "\n-----BEGIN ";

/// Why PEM text does not contain the expected objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The text has no certificate section.
    #[error("no certificate in it")]
    NoCertificate,
    /// The text has no private key section, or only an encrypted one.
    #[error("no private key in it")]
    NoPrivateKey,
    /// A `BEGIN` or `END` line is missing, or has other text.
    #[error(
        "expected -----BEGIN … and -----END … on lines of their own; the file is incomplete, or has lost its line breaks"
    )]
    Unfinished,
    /// A section contains invalid or truncated base64.
    #[error("expected only base64 between -----BEGIN … and -----END …")]
    NotBase64,
}

/// Parses a PEM certificate chain. The result is never empty.
///
/// # Errors
/// When there is none, or one is broken.
pub fn parse_certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let certificates: Vec<_> = parse_objects(text, "CERTIFICATE")
        .into_iter()
        .collect::<Result<_, _>>()?;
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
    let valid: Vec<_> = parse_objects(text, "CERTIFICATE")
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
    let first = parse_objects(text, "PRIVATE KEY").into_iter().next();
    first.unwrap_or(Err(PemError::NoPrivateKey))
}

/// Parses each section with a label that ends in `label`, so that a broken one hides no other.
fn parse_objects<T: PemObject>(text: &[u8], label: &str) -> Vec<Result<T, PemError>> {
    // Text from a YAML file or a mail may be indented.
    let lines = text
        .split(|byte| b"\r\n".contains(byte))
        .map(<[u8]>::trim_ascii);
    let bytes = Zeroizing::new(Vec::from_iter([&[][..]].into_iter().chain(lines)).join(&b'\n'));
    let text = Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned());
    let sections = text.split(SECTION_START).skip(1);
    let wanted = sections.filter(|section| {
        section
            .split('-')
            .next()
            .is_some_and(|own| own.ends_with(label))
    });
    let parse = |section| match T::from_pem_slice(
        Zeroizing::new([SECTION_START, section].concat()).as_bytes(),
    ) {
        Ok(object) => Some(Ok(object)),
        Err(pem::Error::NoItemsFound) => None,
        Err(pem::Error::Base64Decode(_)) => Some(Err(PemError::NotBase64)),
        Err(_) => Some(Err(PemError::Unfinished)),
    };
    wanted.filter_map(parse).collect()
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
            format!("# {}\n{text}", certificate.replace('\n', "\n# ")),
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
    fn broken_section_is_an_error() {
        let (certificate, key) = (pem("CERTIFICATE", CERTIFICATE), pem("PRIVATE KEY", KEY));
        let both = format!("{key}{certificate}");
        let request = key.replace("PRIVATE KEY", "CERTIFICATE REQUEST");
        for (text, error) in [
            (String::new(), None),
            (request, None),
            (
                [&key, &certificate]
                    .map(|one| one.replace('\n', " "))
                    .join("\n"),
                Some(Unfinished),
            ),
            (
                format!("{}\n{}", &key[..99], &certificate[..99]),
                Some(Unfinished),
            ),
            (both.replace("\nM", "\n%"), Some(NotBase64)),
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
            Err(Unfinished)
        ));
        assert_eq!(parse_ca_bundle(half.as_bytes()).unwrap().len(), 1);
    }
}
