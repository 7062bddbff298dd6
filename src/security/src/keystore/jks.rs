//! Java's JKS keystore format, and the certificates of JCEKS, which has the same layout.
//!
//! A store is a magic number, a version, a count of entries, the entries, and a SHA-1 digest of the
//! password and everything before the digest.
//!
//! The `jks` crate decrypts keys. The container is parsed here, because that crate allocates by
//! unchecked lengths, cannot skip the integrity check, and encodes only ASCII passwords correctly.

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{Entries, KeyEntry, StoreError, StoredKey};
use crate::asn1::{self, OCTET_STRING, SEQUENCE};

const JKS_MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const JCEKS_MAGIC: [u8; 4] = [0xce; 4];
const PRIVATE_KEY_ENTRY: u32 = 1;
const TRUSTED_CERTIFICATE_ENTRY: u32 = 2;
const SECRET_KEY_ENTRY: u32 = 3;
/// The constant that the format hashes between the password and the content.
const INTEGRITY_SALT: &[u8] = b"Mighty Aphrodite";
/// The OID of the JKS key protection algorithm.
const KEY_PROTECTOR: &str = "1.3.6.1.4.1.42.2.17.1.1";

pub(super) fn has_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(&JKS_MAGIC) || bytes.starts_with(&JCEKS_MAGIC)
}

/// Parses a store. As in Java, its integrity is checked only if there is a password.
pub(super) fn parse(bytes: &[u8], password: Option<&str>) -> Result<Entries, StoreError> {
    let mut reader = Reader(bytes);
    let entries = reader.entries()?;

    // The digest follows the entries, and covers all bytes before it.
    let (content, _) = bytes.split_at(bytes.len() - reader.0.len());
    let stored = reader.take(SHA1_OUTPUT_LEN)?;
    if let Some(password) = password {
        let input = [&utf16(password), INTEGRITY_SALT, content].concat();
        if !crate::same_secret(digest(&SHA1_FOR_LEGACY_USE_ONLY, &input).as_ref(), stored) {
            return Err(StoreError::StorePasswordWrong);
        }
    }
    Ok(entries)
}

/// Decrypts the `EncryptedPrivateKeyInfo` of a private key entry.
pub(super) fn decrypt_key(
    encrypted: &[u8],
    password: &str,
) -> Result<PrivateKeyDer<'static>, StoreError> {
    // The `jks` crate indexes its input without checking lengths, so validate and re-encode the
    // structure first.
    // The closure returns the algorithm's OID and the re-encoded structure, or `None` if the
    // structure is malformed.
    let checked = || {
        let [algorithm, data] = asn1::fields(encrypted)?[..] else {
            return None;
        };
        let oid = *algorithm.children(SEQUENCE)?.first()?;
        let algorithm = asn1::encode(SEQUENCE, &[oid.encoded]);
        let data = asn1::encode(OCTET_STRING, &[data.content_of(OCTET_STRING)?]);
        Some((
            oid.dotted_oid()?,
            asn1::encode(SEQUENCE, &[&algorithm, &data]),
        ))
    };
    let (oid, encrypted) = checked().ok_or(StoreError::MalformedKey)?;
    if oid != KEY_PROTECTOR {
        return Err(StoreError::UnsupportedJceks);
    }

    match ::jks::keyprotector::decrypt(&encrypted, &utf16(password), <[u8]>::to_vec) {
        Ok(key) => Ok(PrivatePkcs8KeyDer::from(key).into()),
        Err(::jks::KeyStoreError::InvalidDigest) => Err(StoreError::KeyPasswordWrong),
        Err(_) => Err(StoreError::MalformedKey),
    }
}

/// Encodes a password as big-endian UTF-16, as the format hashes it.
fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

/// The unread part of a store.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], StoreError> {
        self.0.split_off(..count).ok_or(StoreError::MalformedJks)
    }

    /// Reads a big-endian integer of `width` bytes, at most four.
    fn integer(&mut self, width: usize) -> Result<u32, StoreError> {
        let bytes = self.take(width)?.iter();
        Ok(bytes.fold(0, |value, byte| value << 8 | u32::from(*byte)))
    }

    /// Reads bytes that follow a length of `width` bytes.
    fn sized(&mut self, width: usize) -> Result<&'a [u8], StoreError> {
        let length = self.integer(width)?;
        self.take(length as usize)
    }

    /// Reads one certificate. Version 2 of the format puts the name of its type first.
    fn certificate(&mut self, version: u32) -> Result<CertificateDer<'static>, StoreError> {
        if version == 2 {
            let _certificate_type = self.sized(2)?;
        }
        Ok(self.sized(4)?.to_vec().into())
    }

    /// Reads the header and all entries, up to the digest.
    fn entries(&mut self) -> Result<Entries, StoreError> {
        let _magic = self.take(4)?;
        let version = self.integer(4)?;
        if !matches!(version, 1 | 2) {
            return Err(StoreError::MalformedJks);
        }

        let mut entries = Entries::default();
        for _ in 0..self.integer(4)? {
            let kind = self.integer(4)?;
            let _alias = self.sized(2)?;
            let _timestamp = self.take(8)?;
            match kind {
                PRIVATE_KEY_ENTRY => {
                    let key = StoredKey::Jks(self.sized(4)?.to_vec());
                    let chain = (0..self.integer(4)?).map(|_| self.certificate(version));
                    let chain = chain.collect::<Result<_, _>>()?;
                    entries.keys.push(KeyEntry { key, chain });
                }
                TRUSTED_CERTIFICATE_ENTRY => entries.certificates.push(self.certificate(version)?),
                SECRET_KEY_ENTRY => return Err(StoreError::UnsupportedJceks),
                _ => return Err(StoreError::MalformedJks),
            }
        }
        Ok(entries)
    }
}
