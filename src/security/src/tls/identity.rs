//! The certificates and keys that a listener or a client presents.
//!
//! An *identity* is a private key with its certificate chain. [`Identities::load`] builds one from
//! each usable key in a keystore, by finding the certificate that has the matching public key.
//! During each handshake, rustls calls `resolve` to pick an identity that suits the peer.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivateSec1KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::X509Certificate;
use x509_parser::public_key::PublicKey;

use super::reload::{Material, Reloading};
use super::{TlsError, not_after_s, parse_certificate};
use crate::asn1::{self, BIT_STRING, EXPLICIT_1, INTEGER, OCTET_STRING, SEQUENCE, encode};
use crate::keystore::{Keystore, Secret};

// The OIDs of public key algorithms and elliptic curves.
const RSA: &str = "1.2.840.113549.1.1.1";
const RSASSA_PSS: &str = "1.2.840.113549.1.1.10";
const DSA: &str = "1.2.840.10040.4.1";
const ECDSA: &str = "1.2.840.10045.2.1";
const ED25519: &str = "1.3.101.112";
const ED448: &str = "1.3.101.113";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

/// The usable private key entries of a keystore, at least one. Each handshake takes the first that
/// suits the peer.
#[derive(Debug)]
pub(super) struct Identities(Vec<Arc<CertifiedKey>>);

impl Identities {
    /// Loads the keys in `key_store` and pairs each with its certificate chain from `chain_store`.
    pub(super) fn load(
        chain_store: &Keystore,
        key_store: &Keystore,
        key_password: Option<&Secret>,
        crypto: &CryptoProvider,
    ) -> Result<Self, TlsError> {
        let entries = key_store.entries()?;

        // Collect the certificates for keys that have no chain of their own.
        let is_one_store = chain_store == key_store;
        let certificates = if is_one_store {
            entries.certificates
        } else {
            let other = chain_store.entries()?;
            let chains = other.keys.into_iter().flat_map(|entry| entry.chain);
            chains.chain(other.certificates).collect()
        };
        let has_chain = is_one_store && entries.keys.iter().any(|entry| !entry.chain.is_empty());
        if certificates.is_empty() && !has_chain {
            return Err(TlsError::NoCertificate(chain_store.name()));
        }

        // Pair each key with its certificate. An unusable key is an error only if no key is usable.
        let mut identities = Vec::new();
        let mut first_error = None;
        for entry in &entries.keys {
            let chain = if is_one_store && !entry.chain.is_empty() {
                &entry.chain
            } else {
                &certificates
            };
            let key = key_store.private_key(entry, key_password);
            let identity = key.map_err(TlsError::from).and_then(|key| {
                certify(&key, chain, crypto)
                    .ok_or_else(|| explain_unusable(chain, chain_store, key_store))
            });
            match identity {
                Ok(identity) => identities.push(Arc::new(identity)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        if identities.is_empty() {
            return Err(first_error.unwrap_or_else(|| TlsError::NoPrivateKey(key_store.name())));
        }

        // Sort CA keys last: a keystore may also hold the key of the CA that signed the other
        // entries.
        identities.sort_by_key(|identity| {
            let leaf = identity
                .cert
                .first()
                .and_then(|leaf| parse_certificate(leaf));
            leaf.is_some_and(|leaf| leaf.is_ca())
        });
        Ok(Self(identities))
    }

    /// Calls [`Self::load`] now, and again whenever one of the files changes.
    pub(super) fn watch(
        chain_store: &Keystore,
        key_store: &Keystore,
        key_password: Option<&Secret>,
        crypto: &Arc<CryptoProvider>,
    ) -> Result<Arc<Reloading<Self>>, TlsError> {
        let chain_store = chain_store.clone();
        let key_store = key_store.clone();
        let key_password = key_password.cloned();
        let crypto = Arc::clone(crypto);
        Reloading::new(vec![chain_store.clone(), key_store.clone()], move || {
            Self::load(&chain_store, &key_store, key_password.as_ref(), &crypto)
        })
    }

    /// Returns the identities whose key can sign with one of `schemes`.
    fn supporting(&self, schemes: &[SignatureScheme]) -> impl Iterator<Item = &Arc<CertifiedKey>> {
        self.0
            .iter()
            .filter(|identity| identity.key.choose_scheme(schemes).is_some())
    }
}

impl Material for Identities {
    fn expiry_s(&self) -> Option<i64> {
        let certificates = self.0.iter().flat_map(|identity| &identity.cert);
        certificates.filter_map(|der| not_after_s(der)).min()
    }
}

impl ResolvesServerCert for Reloading<Identities> {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let identities = self.current();
        let suitable = identities.supporting(hello.signature_schemes()).next();
        suitable.or(identities.0.first()).cloned()
    }
}

impl ResolvesClientCert for Reloading<Identities> {
    fn resolve(
        &self,
        accepted_issuers: &[&[u8]],
        schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        let has_accepted_issuer = |identity: &&Arc<CertifiedKey>| {
            let mut chain = identity
                .cert
                .iter()
                .filter_map(|der| parse_certificate(der));
            chain.any(|certificate| accepted_issuers.contains(&certificate.issuer().as_raw()))
        };

        // Prefer an identity from a CA that the server names.
        let identities = self.current();
        let preferred = identities.supporting(schemes).find(has_accepted_issuer);
        preferred
            .or_else(|| identities.supporting(schemes).next())
            .cloned()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Finds the key's certificate and moves it to the front of the chain. Returns `None` if the key is
/// unusable or no certificate matches it. rustls' own check is not used, because it rejects X.509
/// v1.
fn certify(
    key: &PrivateKeyDer<'static>,
    chain: &[CertificateDer<'static>],
    crypto: &CryptoProvider,
) -> Option<CertifiedKey> {
    let load = |key| crypto.key_provider.load_private_key(key).ok();

    // An EC key from Java lacks its public point, and does not load by itself. In that case, try to
    // complete the key with the point from each certificate.
    let complete = load(key.clone_key());
    chain.iter().enumerate().find_map(|(index, der)| {
        let certificate = parse_certificate(der)?;
        let signer = complete
            .clone()
            .or_else(|| load(with_public_point(key, &certificate)?))?;
        if signer.public_key()?.as_ref() != certificate.public_key().raw {
            return None;
        }

        // Move the matching certificate to the front, and keep the order of the others.
        let mut chain = chain.to_vec();
        chain.get_mut(..=index)?.rotate_right(1);
        Some(CertifiedKey::new(chain, signer))
    })
}

/// Adds a certificate's public point to an EC key (RFC 5915). Java omits that optional field; ring
/// requires it, and verifies that it belongs to the private scalar.
fn with_public_point(
    key: &PrivateKeyDer<'_>,
    certificate: &X509Certificate<'_>,
) -> Option<PrivateKeyDer<'static>> {
    // Extract the private scalar. PKCS#8 wraps the SEC 1 structure in its third field.
    let sec1 = match key {
        PrivateKeyDer::Pkcs8(_) => asn1::fields(key.secret_der())?
            .get(2)?
            .content_of(OCTET_STRING)?,
        _ => key.secret_der(),
    };
    let scalar = asn1::fields(sec1)?.get(1)?.content_of(OCTET_STRING)?;
    let point: &[u8] = &certificate.public_key().subject_public_key.data;

    // Encode the key again, with the point. Restore the scalar's leading zeros, which old Java
    // versions drop.
    let padding = vec![0; (point.len() / 2).saturating_sub(scalar.len())];
    let version = encode(INTEGER, &[&[1]]);
    let scalar = encode(OCTET_STRING, &[&padding, scalar]);
    let point = encode(EXPLICIT_1, &[&encode(BIT_STRING, &[&[0], point])]);
    Some(PrivateSec1KeyDer::from(encode(SEQUENCE, &[&version, &scalar, &point])).into())
}

/// Explains why [`certify`] failed, from the certificate's public key.
fn explain_unusable(
    chain: &[CertificateDer<'_>],
    chain_store: &Keystore,
    key_store: &Keystore,
) -> TlsError {
    let Some(certificate) = chain.first().and_then(|der| parse_certificate(der)) else {
        return TlsError::MalformedCertificate(chain_store.name());
    };
    match unsupported_key_type(&certificate) {
        Some(kind) => TlsError::UnsupportedKey {
            chain_store: chain_store.name(),
            kind,
        },
        None => TlsError::KeyMismatch {
            key_store: key_store.name(),
            chain_store: chain_store.name(),
        },
    }
}

/// Returns a description of the certificate's key type if it is not supported.
fn unsupported_key_type(certificate: &X509Certificate<'_>) -> Option<String> {
    let info = certificate.public_key();
    let parameters = info.algorithm.parameters.as_ref();
    let curve = parameters
        .and_then(|curve| curve.as_oid().ok())
        .map(|oid| oid.to_id_string());

    let kind = match (
        info.algorithm.algorithm.to_id_string().as_str(),
        curve.as_deref(),
    ) {
        (RSA, _) => match info.parsed() {
            Ok(PublicKey::RSA(key))
                if key.try_exponent().is_ok_and(|exponent| exponent < 65537) =>
            {
                "RSA with a public exponent below 65537"
            }
            Ok(PublicKey::RSA(key)) => {
                let bits = key.modulus.iter().skip_while(|byte| **byte == 0).count() * 8;
                return (![2048, 3072, 4096].contains(&bits))
                    .then(|| format!("RSA with {bits} bits"));
            }
            _ => "malformed RSA",
        },
        (ECDSA, Some(P256 | P384)) | (ED25519, _) => return None,
        (ECDSA, Some(P521)) => "ECDSA P-521",
        (ECDSA, Some(curve)) => return Some(format!("ECDSA on curve {curve}")),
        (ECDSA, None) => "ECDSA with explicit curve parameters",
        (DSA, _) => "DSA",
        (RSASSA_PSS, _) => "RSASSA-PSS",
        (ED448, _) => "Ed448",
        (other, _) => return Some(format!("algorithm {other}")),
    };
    Some(kind.to_owned())
}
