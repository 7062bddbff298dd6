//! A truststore with the semantics of Java's PKIX trust manager.
//!
//! The certificate verifiers call [`Trust::verify`] during each handshake. A peer's certificate is
//! accepted if it is in the truststore itself, or if webpki finds a valid path from it to an
//! *anchor*, a trusted certificate that may issue others. This module adds the checks that Java
//! makes and webpki omits, such as key usage.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName, OtherError};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;

use super::reload::{Material, Reloading};
use super::v1::EndEntity;
use super::{TlsError, not_after_s, parse_certificate};
use crate::keystore::Keystore;

/// The locations of the system's CA bundle on common distributions.
const SYSTEM_ROOTS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
    "/etc/ssl/ca-bundle.pem",
];

/// The certificates that peers are verified against.
#[derive(Debug, Default)]
pub(super) struct Trust {
    /// All trusted certificates. A peer may present one of them as its own.
    certificates: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may issue other certificates.
    anchors: Vec<TrustAnchor<'static>>,
    /// The subjects of all trusted certificates, which a listener sends so that a client can choose
    /// a certificate.
    pub(super) subjects: Vec<DistinguishedName>,
    /// The Unix time in seconds at which the last certificate expires. Earlier ones do not count,
    /// because truststores often keep CAs that are no longer used. `None` for the system's CAs.
    expiry_s: Option<i64>,
}

impl Material for Trust {
    fn expiry_s(&self) -> Option<i64> {
        self.expiry_s
    }
}

/// The result of a successful verification.
pub(super) struct Verified {
    /// Whether a CA on the path has name constraints, which webpki applies to subject alternative
    /// names only.
    pub(super) has_name_constraints: bool,
}

impl Trust {
    /// Loads a configured truststore, in which every certificate must be well-formed.
    pub(super) fn load(store: &Keystore) -> Result<Self, TlsError> {
        let mut trust = Self::default();
        for der in store.trusted_certificates()? {
            trust.expiry_s = trust.expiry_s.max(not_after_s(&der));
            trust
                .add(der)
                .ok_or_else(|| TlsError::MalformedTrustedCertificate(store.name()))?;
        }
        Ok(trust)
    }

    /// Loads a configured truststore, and again whenever its file changes.
    pub(super) fn watch(store: &Keystore) -> Result<Arc<Reloading<Self>>, TlsError> {
        let store = store.clone();
        Reloading::new(vec![store.clone()], move || Self::load(&store))
    }

    /// Loads the CAs in `SSL_CERT_FILE`, or in the system's bundle if that variable is not set, and
    /// again whenever the file changes. If the file is unreadable, nothing is trusted. There is no
    /// fallback, because the variable may have been set to exclude the public CAs.
    pub(super) fn watch_system() -> Result<Arc<Reloading<Self>>, TlsError> {
        let variable = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty());
        let paths = match &variable {
            Some(path) => vec![Path::new(path)],
            None => SYSTEM_ROOTS.map(Path::new).to_vec(),
        };

        for path in paths {
            let store = Keystore::file(path);
            let watched = Reloading::new(vec![store.clone()], move || {
                let mut trust = Self::default();
                for certificate in store.trusted_certificates()? {
                    // One malformed certificate must not disable the whole system bundle.
                    let _added = trust.add(certificate);
                }
                Ok(trust)
            });
            if watched.is_ok() {
                return watched;
            }
        }
        Reloading::new(Vec::new(), || Ok(Self::default()))
    }

    /// Adds a certificate. Returns `None` if it is malformed.
    fn add(&mut self, der: CertificateDer<'static>) -> Option<()> {
        let certificate = parse_certificate(&der)?;
        if may_issue(&certificate) {
            self.anchors
                .push(webpki::anchor_from_trusted_cert(&der).ok()?.to_owned());
        }
        self.subjects
            .push(certificate.subject().as_raw().to_vec().into());
        self.certificates.push(der);
        Some(())
    }

    /// Verifies that a peer's certificate is trusted itself, or has a valid path to a trusted CA.
    pub(super) fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Verified, CertificateError> {
        let certificate = parse_certificate(der).ok_or(CertificateError::BadEncoding)?;
        if has_short_rsa_key(&certificate) {
            return Err(unsupported(
                "the certificate's RSA key has fewer than 2048 bits",
            ));
        }

        // A certificate that is in the truststore itself needs no path, only a valid date.
        if self.certificates.iter().any(|trusted| trusted == der) {
            check_validity(&certificate, now)?;
            return Ok(Verified {
                has_name_constraints: false,
            });
        }

        // webpki ignores the key usage extension, so check it here. In every supported handshake
        // the peer uses its key to sign.
        let key_usage = certificate
            .key_usage()
            .map_err(|_| CertificateError::BadEncoding)?;
        if key_usage.is_some_and(|usage| !usage.value.digital_signature()) {
            return Err(CertificateError::InvalidPurpose);
        }

        // Let webpki find and validate a path. webpki rejects X.509 v1 certificates, so `EndEntity`
        // presents a v1 certificate to it as v3. The adapters then check the signature against the
        // original bytes.
        let end_entity = EndEntity::new(der);
        let adapters: Vec<_> = algorithms
            .all
            .iter()
            .map(|algorithm| end_entity.adapt(*algorithm))
            .collect();
        let adapters: Vec<&dyn SignatureVerificationAlgorithm> =
            adapters.iter().map(|adapter| adapter as _).collect();
        let parsed = EndEntityCert::try_from(&end_entity.der).map_err(certificate_error)?;
        let check_issuers = |path: &VerifiedPath<'_>| {
            if any_intermediate(path, |ca| !may_issue(ca)) {
                Err(webpki::Error::EndEntityUsedAsCa)
            } else {
                Ok(())
            }
        };
        let path = parsed
            .verify_for_usage(
                &adapters,
                &self.anchors,
                intermediates,
                now,
                usage,
                None,
                Some(&check_issuers),
            )
            .map_err(certificate_error)?;

        let has_name_constraints = path.anchor().name_constraints.is_some()
            || any_intermediate(&path, |ca| !matches!(ca.name_constraints(), Ok(None)));
        Ok(Verified {
            has_name_constraints,
        })
    }
}

/// Checks whether a certificate may sign others. Without this check, whoever has the key of a
/// trusted end-entity certificate could issue any identity. As in Java, an X.509 v1 certificate may
/// sign, since it has no extensions that could mark it as a CA.
fn may_issue(certificate: &X509Certificate<'_>) -> bool {
    let key_usage = certificate.key_usage();
    let may_sign =
        key_usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    certificate.version() == X509Version::V1 || (certificate.is_ca() && may_sign)
}

/// Checks whether an intermediate CA satisfies `predicate` or cannot be parsed.
fn any_intermediate(
    path: &VerifiedPath<'_>,
    predicate: impl Fn(&X509Certificate<'_>) -> bool,
) -> bool {
    let mut intermediates = path.intermediate_certificates();
    intermediates.any(|ca| parse_certificate(&ca.der()).is_none_or(|ca| predicate(&ca)))
}

/// Checks that `now` is within the certificate's validity period.
fn check_validity(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Checks for an RSA key below 2048 bits, for which ring would only report a bad signature.
fn has_short_rsa_key(certificate: &X509Certificate<'_>) -> bool {
    matches!(certificate.public_key().parsed(), Ok(PublicKey::RSA(key)) if key.modulus.len() < 256)
}

/// Builds the error for a certificate that Java accepts and webpki does not.
fn unsupported(reason: &str) -> CertificateError {
    let message = format!(
        "{reason}; issue a new one from an RSA-2048 key and CA: `openssl x509 -req -sha256 -in \
         peer.csr -CA ca.pem -CAkey ca-key.pem -out peer.pem`"
    );
    CertificateError::Other(OtherError(
        Box::<dyn std::error::Error + Send + Sync>::from(message).into(),
    ))
}

/// Maps webpki's error to the one that selects the TLS alert.
fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error;
    match error {
        Error::UnknownIssuer => CertificateError::UnknownIssuer,
        Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Error::BadDer | Error::BadDerTime | Error::TrailingData(_) => CertificateError::BadEncoding,
        Error::CaUsedAsEndEntity => {
            unsupported("the certificate has CA:TRUE and is not in the truststore itself")
        }
        Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => unsupported(
            "a certificate is signed with an unsupported algorithm, such as SHA-1, DSA or ECDSA \
             P-521",
        ),
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
