//! X.509 v1 end-entity certificates for webpki, which parses only v3.
//!
//! A v1 certificate means the same as a v3 certificate without extensions (RFC 5280, section
//! 4.1.2.1). [`EndEntity::new`] therefore makes a copy with the version field added, and webpki
//! validates the copy's path as usual. The issuer has signed the original and not the copy, so
//! [`Adapter`] substitutes the original bytes when webpki verifies that signature.
//!
//! CA certificates that a peer sends are never converted: as in Java, a v1 certificate cannot be an
//! intermediate CA.
//!
//! The alternative is a second path validator, such as OpenSSL, with its own cryptography.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};

use crate::asn1::{EXPLICIT_0, Element, INTEGER, SEQUENCE, encode};

/// A peer's own certificate in the form that webpki parses.
#[derive(Debug)]
pub(super) struct EndEntity<'a> {
    /// The certificate itself, or the v3 copy of a v1 certificate.
    pub(super) der: CertificateDer<'a>,
    /// The signed parts of the copy and the original, if `der` is a copy.
    substitution: Option<Substitution<'a>>,
}

/// The signed parts (`TBSCertificate`) of a v1 certificate and of its v3 copy.
#[derive(Debug)]
struct Substitution<'a> {
    copy: Vec<u8>,
    original: &'a [u8],
}

impl<'a> EndEntity<'a> {
    pub(super) fn new(der: &'a [u8]) -> Self {
        Self::from_v1(der).unwrap_or_else(|| Self {
            der: der.into(),
            substitution: None,
        })
    }

    /// Builds the v3 copy. Returns `None` if `der` is not exactly one v1 certificate.
    fn from_v1(der: &'a [u8]) -> Option<Self> {
        let certificate = Element::first(der).filter(|certificate| certificate.encoded == der)?;
        let [signed, algorithm, signature] = certificate.children(SEQUENCE)?[..] else {
            return None;
        };
        // Exactly the six fields of v1: no version before the serial number, and no extensions.
        let [serial, _, _, _, _, _] = signed.children(SEQUENCE)?[..] else {
            return None;
        };
        serial.content_of(INTEGER)?;

        // Prepend the version field, in which 2 means v3.
        let version = encode(EXPLICIT_0, &[&encode(INTEGER, &[&[2]])]);
        let copy = encode(SEQUENCE, &[&version, signed.content]);
        Some(Self {
            der: encode(SEQUENCE, &[&copy, algorithm.encoded, signature.encoded]).into(),
            substitution: Some(Substitution {
                copy,
                original: signed.encoded,
            }),
        })
    }

    /// Wraps a signature algorithm for the validation of this certificate's path.
    pub(super) fn adapt(&self, inner: &'static dyn SignatureVerificationAlgorithm) -> Adapter<'_> {
        Adapter {
            inner,
            substitution: self.substitution.as_ref(),
        }
    }
}

/// A signature algorithm that verifies the signature over the original v1 certificate when webpki
/// passes it the v3 copy in an [`EndEntity`].
#[derive(Debug)]
pub(super) struct Adapter<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    substitution: Option<&'a Substitution<'a>>,
}

impl SignatureVerificationAlgorithm for Adapter<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = match self.substitution {
            Some(substitution) if message == substitution.copy => substitution.original,
            _ => message,
        };
        self.inner.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
