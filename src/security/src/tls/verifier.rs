//! The certificate verifiers that rustls calls during a handshake.
//!
//! A listener uses [`ClientVerifier`], and a client uses [`ServerVerifier`], which also checks the
//! host name. Both let [`Trust`], the truststore, decide whether a certificate is trusted. They
//! pass each certificate to rustls through [`EndEntity`], which presents an X.509 v1 certificate as
//! v3, because rustls cannot parse v1.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::KeyUsage;
use x509_parser::prelude::GeneralName;

use super::parse_certificate;
use super::reload::Reloading;
use super::trust::Trust;
use super::v1::EndEntity;

/// A listener's verifier of client certificates.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    trust: Arc<Reloading<Trust>>,
    is_required: bool,
    algorithms: WebPkiSupportedAlgorithms,
    hints: Hints,
}

/// The subjects of a truststore, followed by those of its later versions.
///
/// rustls borrows the subjects from the verifier, so a reload cannot free the earlier ones. The
/// list grows only when an operator changes the set of CAs.
#[derive(Debug)]
struct Hints {
    subjects: Vec<DistinguishedName>,
    next: OnceLock<Box<Hints>>,
}

impl Hints {
    fn of(trust: &Trust) -> Self {
        Self {
            subjects: trust.subjects.clone(),
            next: OnceLock::new(),
        }
    }

    fn matches(&self, trust: &Trust) -> bool {
        let own = self.subjects.iter().map(AsRef::<[u8]>::as_ref);
        own.eq(trust.subjects.iter().map(AsRef::<[u8]>::as_ref))
    }
}

impl ClientVerifier {
    pub(super) fn new(
        trust: Arc<Reloading<Trust>>,
        is_required: bool,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        Self {
            hints: Hints::of(&trust.current()),
            trust,
            is_required,
            algorithms,
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        let mut hints = &self.hints;
        while let Some(next) = hints.next.get() {
            hints = next;
        }

        let trust = self.trust.current();
        if !hints.matches(&trust) {
            hints = hints.next.get_or_init(|| Box::new(Hints::of(&trust)));
        }
        &hints.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.current().verify(
            certificate,
            intermediates,
            KeyUsage::client_auth(),
            now,
            &self.algorithms,
        )?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            &EndEntity::new(certificate).der,
            signature,
            &self.algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            &EndEntity::new(certificate).der,
            signature,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The method by which a client verifies the broker's host name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostnameCheck {
    Disabled,
    /// Match the host name against the subject alternative names only, as public CAs require.
    AlternativeNames,
    /// Match the subject alternative names, or the common name if the certificate has no DNS names,
    /// as Java does.
    AlternativeNamesOrCommonName,
}

/// A client's verifier of broker certificates.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// `None` accepts any certificate. The handshake signature is verified in any case.
    pub(super) trust: Option<Arc<Reloading<Trust>>>,
    pub(super) hostname_check: HostnameCheck,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let verified = trust.current().verify(
            certificate,
            intermediates,
            KeyUsage::server_auth(),
            now,
            &self.algorithms,
        )?;

        // Check the host name. A matching common name is enough only if no CA on the path has name
        // constraints. webpki applies the constraints only to subject alternative names, so a
        // common name could evade them.
        let needs_alternative_name = match self.hostname_check {
            HostnameCheck::Disabled => false,
            HostnameCheck::AlternativeNames => true,
            HostnameCheck::AlternativeNamesOrCommonName => {
                verified.has_name_constraints
                    || !common_name_matches(certificate, host).unwrap_or(false)
            }
        };
        if needs_alternative_name {
            verify_server_name(
                &ParsedCertificate::try_from(&EndEntity::new(certificate).der)?,
                host,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            &EndEntity::new(certificate).der,
            signature,
            &self.algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            &EndEntity::new(certificate).der,
            signature,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Compares a DNS name with the most specific common name of a certificate that has no DNS names
/// (RFC 6125, section 6.4.4). A leading `*.` stands for one label. Returns `None` if the common
/// name is missing or does not apply, which the caller treats as a mismatch.
fn common_name_matches(certificate: &[u8], host: &ServerName<'_>) -> Option<bool> {
    let ServerName::DnsName(host) = host else {
        return None;
    };
    let certificate = parse_certificate(certificate)?;

    // The common name does not count if there is a DNS name, or an unparsable name that might be
    // one.
    let alternatives = certificate.subject_alternative_name().ok()?;
    let is_dns =
        |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_) | GeneralName::Invalid(..));
    if alternatives.is_some_and(|names| names.value.general_names.iter().any(is_dns)) {
        return None;
    }

    let name = certificate
        .subject()
        .iter_common_name()
        .last()?
        .as_str()
        .ok()?;
    let host = host.as_ref().trim_end_matches('.');
    let Some(wildcard_domain) = name.strip_prefix("*.") else {
        return Some(host.eq_ignore_ascii_case(name));
    };
    let (_first_label, domain) = host.split_once('.')?;
    Some(domain.eq_ignore_ascii_case(wildcard_domain))
}
