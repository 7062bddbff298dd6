//! X.509 v1 end-entity certificates for webpki, which parses only v3.
//!
//! A v1 certificate means the same as a v3 certificate without extensions (RFC 5280, section 4.1.2.1). So webpki
//! gets a copy with the version field added, and validates the path as usual. When it verifies the issuer's
//! signature of that copy, the signature is verified over the original bytes instead. CA certificates that a peer
//! sends are never converted: as in Java, a v1 certificate cannot be an intermediate CA.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};

use crate::asn1::{EXPLICIT_0, Element, INTEGER, SEQUENCE, encode};

/// A peer's own certificate in the form that webpki parses.
#[derive(Debug)]
pub(super) struct EndEntity<'a> {
    /// The certificate itself, or the v3 copy of a v1 certificate.
    pub(super) der: CertificateDer<'a>,
    /// If `der` is a v3 copy: the signed part (`TBSCertificate`) of the copy, and that of the v1 original.
    substitution: Option<(Vec<u8>, &'a [u8])>,
}

impl<'a> EndEntity<'a> {
    pub(super) fn new(der: &'a [u8]) -> Self {
        Self::from_v1(der).unwrap_or_else(|| Self {
            der: der.into(),
            substitution: None,
        })
    }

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
        let version = encode(EXPLICIT_0, &[&encode(INTEGER, &[&[2]])]);
        let copy = encode(SEQUENCE, &[&version, signed.content]);
        Some(Self {
            der: encode(SEQUENCE, &[&copy, algorithm.encoded, signature.encoded]).into(),
            substitution: Some((copy, signed.encoded)),
        })
    }

    /// Wraps a signature algorithm for the validation of this certificate's path.
    pub(super) fn adapt(&self, inner: &'static dyn SignatureVerificationAlgorithm) -> Adapter<'_> {
        let substitution = self
            .substitution
            .as_ref()
            .map(|(copy, original)| (&copy[..], *original));
        Adapter {
            inner,
            substitution,
        }
    }
}

/// A signature algorithm that verifies the signature over the original v1 certificate when webpki passes it the v3 copy
/// in an [`EndEntity`].
#[derive(Debug)]
pub(super) struct Adapter<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    substitution: Option<(&'a [u8], &'a [u8])>,
}

impl SignatureVerificationAlgorithm for Adapter<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = match self.substitution {
            Some((copy, original)) if message == copy => original,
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
