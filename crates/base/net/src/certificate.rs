//! Parses the X.509 (RFC 5280) fields that rustls does not expose. Also reads version 1
//! certificates, which rustls cannot. No I/O.

use rustls::{
    CertificateError,
    pki_types::{
        AlgorithmIdentifier, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
        UnixTime,
    },
};
use x509_cert::{
    Version,
    der::{
        Decode as _, Encode as _,
        asn1::AnyRef,
        oid::{
            AssociatedOid as _,
            db::{
                rfc4519::COMMON_NAME,
                rfc5280::{ANY_EXTENDED_KEY_USAGE, ID_KP_SERVER_AUTH},
            },
        },
    },
    ext::pkix::{
        BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
        name::GeneralName,
    },
    name::Name,
    spki::AlgorithmIdentifierOwned,
};

/// A parsed certificate. Its signature is not verified.
#[derive(Debug)]
pub(super) struct Certificate(x509_cert::Certificate);

impl Certificate {
    /// Parses a DER certificate; `None` if it is malformed. This parser rejects some malformed
    /// certificates that rustls accepts.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        x509_cert::Certificate::from_der(der).ok().map(Self)
    }

    /// Whether this is an X.509 version 1 certificate, which has no extensions.
    pub(super) fn is_x509_v1(&self) -> bool {
        self.0.tbs_certificate().version() == Version::V1
    }

    pub(super) fn issuer(&self) -> &Name {
        self.0.tbs_certificate().issuer()
    }

    pub(super) fn subject(&self) -> &Name {
        self.0.tbs_certificate().subject()
    }

    /// Whether this is a CA certificate that may issue server certificates. Follows OpenSSL's
    /// rules, which also accept legacy forms such as a self-signed version 1 certificate.
    pub(super) fn is_ca(&self) -> bool {
        let fields = self.0.tbs_certificate();
        let usage = fields.get_extension::<KeyUsage>();
        let may_sign = usage.map(|extension| extension.map(|(_, usage)| usage.key_cert_sign()));
        let extensions = fields.extensions().into_iter().flatten();
        let mut constraints =
            extensions.filter(|extension| extension.extn_id == BasicConstraints::OID);
        let is_marked = match constraints.next() {
            // Check the raw DER for a sequence that starts with `cA = true`. Decoding it is not an
            // option, because `x509_cert` rejects some extensions with a large path length.
            Some(extension) => matches!(extension.extn_value.as_bytes(), [_, _, 1, 1, 0xff, ..]),
            None if self.is_x509_v1() => self.issuer() == self.subject(),
            None => may_sign == Ok(Some(true)),
        };
        is_marked && matches!(may_sign, Ok(None | Some(true))) && self.allows_server_auth()
    }

    /// Whether the extended key usage is absent or allows server authentication.
    pub(super) fn allows_server_auth(&self) -> bool {
        match self.0.tbs_certificate().get_extension::<ExtendedKeyUsage>() {
            Ok(Some((_, purposes))) => purposes
                .0
                .iter()
                .any(|purpose| [ID_KP_SERVER_AUTH, ANY_EXTENDED_KEY_USAGE].contains(purpose)),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Whether the certificate has the Name Constraints extension.
    pub(super) fn has_name_constraints(&self) -> bool {
        let fields = self.0.tbs_certificate();
        fields
            .filter_extensions::<NameConstraints>()
            .next()
            .is_some()
    }

    /// Checks the validity period.
    ///
    /// # Errors
    /// If the certificate is expired or not yet valid at `now`.
    pub(super) fn check_validity_period(&self, now: UnixTime) -> Result<(), CertificateError> {
        let period = self.0.tbs_certificate().validity();
        if now.as_secs() < period.not_before.to_unix_duration().as_secs() {
            Err(CertificateError::NotValidYet)
        } else if now.as_secs() > period.not_after.to_unix_duration().as_secs() {
            Err(CertificateError::Expired)
        } else {
            Ok(())
        }
    }

    /// Whether the certificate's common name matches `host`. Always false if the certificate has
    /// DNS or IP subject alternative names, which take precedence.
    pub(super) fn has_common_name(&self, host: &ServerName<'_>) -> bool {
        match self.0.tbs_certificate().get_extension::<SubjectAltName>() {
            Ok(None) => {}
            Ok(Some((_, names)))
                if !names.0.iter().any(|name| {
                    matches!(name, GeneralName::DnsName(_) | GeneralName::IpAddress(_))
                }) => {}
            Ok(Some(_)) | Err(_) => return false,
        }
        let attributes = self.subject().iter();
        let common = attributes.filter(|attribute| attribute.oid == COMMON_NAME);
        // The last common name is the most specific.
        let name = common.last().map(|name| str::from_utf8(name.value.value()));
        let Some(Ok(name)) = name else {
            return false;
        };
        let text = host.to_str();
        let domain = match host {
            ServerName::DnsName(_) => text.split_once('.').map(|(_, domain)| domain),
            _ => None,
        };
        let pattern = name.strip_prefix("*.").filter(|rest| rest.contains('.'));
        name.eq_ignore_ascii_case(&text)
            || pattern
                .zip(domain)
                .is_some_and(|(pattern, domain)| pattern.eq_ignore_ascii_case(domain))
    }

    /// The public key with its algorithm.
    pub(super) fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'static>> {
        let key = self.0.tbs_certificate().subject_public_key_info();
        key.to_der().ok().map(Into::into)
    }

    /// Whether `issuer` signed this certificate.
    pub(super) fn is_issued_by(
        &self,
        issuer: &Self,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        let (Ok(content), Some(signature)) = (
            self.0.tbs_certificate().to_der(),
            self.0.signature().as_bytes(),
        ) else {
            return false;
        };
        let mut algorithms = algorithms.iter();
        self.issuer() == issuer.subject()
            && algorithms.any(|algorithm| {
                is_same_algorithm(self.0.signature_algorithm(), algorithm.signature_alg_id())
                    && issuer.verifies_signature(*algorithm, &content, signature)
            })
    }

    /// Whether `signature` over `message` verifies with this certificate's public key.
    pub(super) fn verifies_signature(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let key = self.0.tbs_certificate().subject_public_key_info();
        let bits = key.subject_public_key.as_bytes();
        is_same_algorithm(&key.algorithm, algorithm.public_key_alg_id())
            && bits.is_some_and(|bits| algorithm.verify_signature(bits, message, signature).is_ok())
    }
}

/// Whether `algorithm` and `id` name the same algorithm. rustls encodes `id` without its DER
/// sequence header, so that header is left out of the comparison.
fn is_same_algorithm(algorithm: &AlgorithmIdentifierOwned, id: AlgorithmIdentifier) -> bool {
    let der = algorithm.to_der();
    der.is_ok_and(|der| AnyRef::from_der(&der).is_ok_and(|parsed| parsed.value() == id.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trusted_certs::tests::vector;

    #[test]
    fn authorities_are_marked_or_self_signed_with_version_1() {
        let is_authority = |name| Certificate::parse(&vector(name)).unwrap().is_ca();
        assert!(is_authority("authority") && is_authority("v1"));
        // "wildcard" is a version 3 certificate without the CA flag.
        assert!(!is_authority("v1-issued") && !is_authority("wildcard"));
    }
}
