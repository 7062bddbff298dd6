//! PKCS#12 keystores (RFC 7292) and encrypted PKCS#8 keys (RFC 5958).
//!
//! A file has a MAC and a list of *safes*. A safe is either encrypted as a whole or a plain list of
//! *bags*, and a bag holds a certificate or a key, which may have its own encryption.
//!
//! The `p12-keystore` library does all cryptography, but only for a whole file (an *archive*) under
//! one password. Java allows a separate key password, and reads a truststore without that password.
//! [`parse`] therefore takes the encrypted keys out of the file, and passes the rest to the library
//! as a new archive. [`decrypt_key`] later wraps one key in an archive of its own.
//!
//! RC2 and 3DES are accepted. They only protect a local file, which rejecting them would not make
//! safer.

use p12_keystore::error::Error;
use p12_keystore::{CertificateBag, Pkcs12Archive};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{Entries, KeyEntry, StoreError, StoredKey};
use crate::asn1::{self, EXPLICIT_0, Element, INTEGER, OCTET_STRING, SEQUENCE, SET, encode};

/// The encoded OID 1.2.840.113549.1.7.1: unencrypted content.
const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
/// The encoded OID 1.2.840.113549.1.12.10.1.2: a bag with an encrypted key.
const SHROUDED_KEY_BAG: &[u8] = b"\x06\x0b\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x0a\x01\x02";
/// The encoded OID 1.2.840.113549.1.9.21: the attribute that links a key to its certificate.
const LOCAL_KEY_ID: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x15";
/// The limit on the number of certificates in a key's chain.
const CHAIN_LENGTH_MAX: usize = 16;

/// Detects PKCS#12 by its first bytes: a DER SEQUENCE with a long-form length, which no text file
/// starts with.
pub(super) fn has_magic(bytes: &[u8]) -> bool {
    matches!(bytes, [SEQUENCE, 0x80..=0x84, ..])
}

/// The parts of a PKCS#12 file, separated so that each can be decrypted on its own.
#[derive(Default)]
struct Parts<'a> {
    /// Encrypted `ContentInfo`s, which usually hold the certificates.
    encrypted_safes: Vec<&'a [u8]>,
    /// Unencrypted `SafeBag`s.
    plain_bags: Vec<&'a [u8]>,
    keys: Vec<LinkedKey>,
}

/// A private key, with the ID that links it to its certificate.
struct LinkedKey {
    key: StoredKey,
    local_key_id: Option<Vec<u8>>,
}

/// Parses a store. Without a password, as in Java, the MAC is not checked and encrypted parts are
/// skipped.
pub(super) fn parse(bytes: &[u8], password: Option<&str>) -> Result<Entries, StoreError> {
    let mut parts = split(bytes).ok_or(StoreError::MalformedPkcs12)?;

    // Pass the whole file to the library, only to check its MAC.
    let mut skipped_encrypted = false;
    match Pkcs12Archive::from_pkcs12(bytes, password.unwrap_or_default()) {
        Err(Error::MacError(_)) if password.is_some() => {
            return Err(StoreError::StorePasswordWrong);
        }
        // Without a password the MAC cannot match, and the encrypted safes cannot be read.
        Err(Error::MacError(_)) => {
            skipped_encrypted = !parts.encrypted_safes.is_empty();
            parts.encrypted_safes.clear();
        }
        Err(error) if is_unsupported(&error) => return Err(StoreError::UnsupportedPkcs12),
        // The library checks the MAC first, so any other error is a decryption failure and can be
        // ignored: either a key has its own password, or the same part fails again below and is
        // reported there.
        Ok(_) | Err(_) => {}
    }

    // Decode everything except the encrypted keys that `split` has taken out.
    let archive = open(
        &parts.encrypted_safes,
        &parts.plain_bags,
        password.unwrap_or_default(),
    );
    let archive = archive.map_err(|_| match password {
        Some(_) => StoreError::StorePasswordWrong,
        None => StoreError::StorePasswordMissing,
    })?;
    if skipped_encrypted && archive.certs.is_empty() {
        return Err(StoreError::StorePasswordMissing);
    }

    // Add the keys that the library has decoded, and give each key its certificate chain.
    for bag in &archive.keys {
        let key = PrivatePkcs8KeyDer::from(bag.key.as_der().to_vec());
        let id = bag.local_key_id.as_ref().map(|id| id.as_ref().to_vec());
        parts.keys.push(LinkedKey {
            key: StoredKey::Plain(key.into()),
            local_key_id: id,
        });
    }
    let keys = parts.keys.into_iter().map(|linked| KeyEntry {
        key: linked.key,
        chain: chain(&archive.certs, linked.local_key_id.as_deref()),
    });
    let trusted = archive.certs.iter().filter(|bag| bag.trusted);
    Ok(Entries {
        keys: keys.collect(),
        certificates: trusted.map(der).collect(),
    })
}

/// Decrypts an `EncryptedPrivateKeyInfo`.
pub(super) fn decrypt_key(
    encrypted: &[u8],
    password: &str,
) -> Result<PrivateKeyDer<'static>, StoreError> {
    asn1::fields(encrypted).ok_or(StoreError::MalformedKey)?;

    // Wrap the key in a bag, because the library decrypts only whole archives.
    let bag = encode(
        SEQUENCE,
        &[SHROUDED_KEY_BAG, &encode(EXPLICIT_0, &[encrypted])],
    );
    let archive = open(&[], &[&bag], password).map_err(|error| {
        if is_unsupported(&error) {
            StoreError::UnsupportedKeyEncryption
        } else {
            StoreError::KeyPasswordWrong
        }
    })?;
    let bag = archive.keys.first().ok_or(StoreError::MalformedKey)?;
    Ok(PrivatePkcs8KeyDer::from(bag.key.as_der().to_vec()).into())
}

/// Returns whether the library has failed because of an algorithm or format that it lacks.
fn is_unsupported(error: &Error) -> bool {
    match error {
        // An unknown cipher or hash inside PBES2.
        Error::DerError(error) => error.to_string().contains("OID"),
        Error::UnsupportedEncryptionScheme
        | Error::UnsupportedMacAlgorithm
        | Error::UnsupportedContentType
        | Error::UnsupportedCertificateType
        | Error::InvalidParameters
        | Error::InvalidVersion => true,
        _ => false,
    }
}

/// Separates a file into its parts, without decrypting anything. Returns `None` if it is malformed.
fn split(bytes: &[u8]) -> Option<Parts<'_>> {
    // The file is a sequence of a version, the list of safes, and an optional MAC.
    let pfx = asn1::fields(bytes)?;
    pfx.first()?.content_of(INTEGER)?;

    let mut parts = Parts::default();
    for safe in asn1::fields(data_content(*pfx.get(1)?)?)? {
        let Some(bags) = data_content(safe) else {
            parts.encrypted_safes.push(safe.encoded);
            continue;
        };

        // A bag is a sequence of a type, a value, and optional attributes.
        for bag in asn1::fields(bags)? {
            let fields = bag.children(SEQUENCE)?;
            if fields.first()?.encoded == SHROUDED_KEY_BAG {
                let key = StoredKey::Pkcs8(fields.get(1)?.content_of(EXPLICIT_0)?.to_vec());
                let local_key_id = fields.get(2).copied().and_then(local_key_id);
                parts.keys.push(LinkedKey { key, local_key_id });
            } else {
                parts.plain_bags.push(bag.encoded);
            }
        }
    }
    Some(parts)
}

/// Returns the payload of a `ContentInfo`, if it is not encrypted.
fn data_content(info: Element<'_>) -> Option<&[u8]> {
    match info.children(SEQUENCE)?[..] {
        [kind, content] if kind.encoded == DATA => {
            Element::first(content.content_of(EXPLICIT_0)?)?.content_of(OCTET_STRING)
        }
        _ => None,
    }
}

/// Returns the local key ID among a bag's attributes.
fn local_key_id(attributes: Element<'_>) -> Option<Vec<u8>> {
    let mut attributes = attributes.children(SET)?.into_iter();
    attributes.find_map(|attribute| match attribute.children(SEQUENCE)?[..] {
        [kind, values] if kind.encoded == LOCAL_KEY_ID => {
            Some(values.children(SET)?.first()?.content.to_vec())
        }
        _ => None,
    })
}

/// Decodes PKCS#12 containers (safes) and their items (bags) by wrapping them in an archive without
/// a MAC.
fn open(safes: &[&[u8]], bags: &[&[u8]], password: &str) -> Result<Pkcs12Archive, Error> {
    let data = |items: &[&[u8]]| {
        let payload = encode(OCTET_STRING, &[&encode(SEQUENCE, items)]);
        encode(SEQUENCE, &[DATA, &encode(EXPLICIT_0, &[&payload])])
    };
    let content = data(&[&safes.concat(), &data(bags)]);

    // A PKCS#12 file starts with its version, which is 3.
    let pfx = encode(SEQUENCE, &[&encode(INTEGER, &[&[3]]), &content]);
    Pkcs12Archive::from_pkcs12(&pfx, password)
}

fn der(bag: &CertificateBag) -> CertificateDer<'static> {
    bag.cert.as_der().to_vec().into()
}

/// Collects the certificate with this local key ID and its issuers, to send to peers. Nothing is
/// validated.
fn chain(bags: &[CertificateBag], key_id: Option<&[u8]>) -> Vec<CertificateDer<'static>> {
    let own = bags
        .iter()
        .find(|bag| key_id.is_some() && bag.local_key_id.as_deref() == key_id);
    let mut chain: Vec<&CertificateBag> = own.into_iter().collect();

    // Keep adding a certificate that has issued one in the chain and is not in the chain yet.
    while chain.len() < CHAIN_LENGTH_MAX {
        let is_missing_issuer = |bag: &&CertificateBag| {
            let issues = |link: &&CertificateBag| {
                link.cert.issuer() == bag.cert.subject()
                    && link.cert.issuer() != link.cert.subject()
            };
            chain.iter().any(issues) && chain.iter().all(|link| link.cert != bag.cert)
        };
        match bags.iter().find(is_missing_issuer) {
            Some(issuer) => chain.push(issuer),
            None => break,
        }
    }
    chain.into_iter().map(der).collect()
}
