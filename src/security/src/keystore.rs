//! Keystores and truststores: PEM, PKCS#12 and JKS files, and PEM text from a configuration.
//!
//! [`Keystore::entries`] detects the format and parses the store. Private keys stay encrypted until
//! [`Keystore::private_key`] is called.
//!
//! No error contains input other than a file name or an algorithm's OID. The errors of parsing
//! libraries are dropped for that reason: some quote their input.

mod jks;
mod pem;
mod pkcs12;

use std::fmt;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The size limit of a file. A bundle of all public CAs is about 250 kB.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The source of certificates or private keys.
#[derive(Clone, PartialEq, Eq)]
pub enum Keystore {
    /// A PEM, PKCS#12 or JKS file, with its store password. The format is detected from the
    /// content.
    File(PathBuf, Option<Secret>),
    /// PEM text, as in `ssl.keystore.key`.
    Text(Secret),
}

impl fmt::Debug for Keystore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keystore").field(&self.name()).finish()
    }
}

/// Text that `Debug` does not print.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The entries of a store, as `java.security.KeyStore` presents them.
#[derive(Default)]
pub(crate) struct Entries {
    /// The private keys.
    pub(crate) keys: Vec<KeyEntry>,
    /// Trusted certificate entries. In PEM, all certificates in their order.
    pub(crate) certificates: Vec<CertificateDer<'static>>,
}

/// A private key entry.
pub(crate) struct KeyEntry {
    key: StoredKey,
    /// The certificate chain, starting with the key's own certificate. Empty for PEM, which does
    /// not link keys to certificates.
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

/// A private key as it is stored. Decryption is deferred, because a truststore is read without a
/// key password.
enum StoredKey {
    Plain(PrivateKeyDer<'static>),
    /// An `EncryptedPrivateKeyInfo` (RFC 5958) from PEM or PKCS#12.
    Pkcs8(Vec<u8>),
    /// An `EncryptedPrivateKeyInfo` from JKS or JCEKS.
    Jks(Vec<u8>),
    /// OpenSSL's traditional PEM encryption (`Proc-Type: 4,ENCRYPTED`).
    TraditionalPem,
}

/// The reason why a [`Keystore`] cannot be used. Each `name` is the store's name for messages,
/// which never contains key material.
#[derive(Debug, thiserror::Error)]
pub enum KeystoreError {
    /// The file cannot be read.
    #[error("cannot read {name}: {cause}")]
    Read {
        /// The store's name.
        name: String,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The named file exceeds the size limit.
    #[error("{0} is larger than {FILE_BYTES_MAX} bytes")]
    TooLarge(String),
    /// The store or one of its keys cannot be parsed or decrypted.
    #[error("{}", .reason.describe(.name, *.is_file))]
    Content {
        /// The store's name.
        name: String,
        /// Whether the store is a file, which a suggested command can name.
        is_file: bool,
        /// What is wrong with the content.
        reason: StoreError,
    },
    /// The named truststore has no trusted certificate.
    #[error(
        "there is no certificate in {0} that is marked as trusted; use the CA's PEM file as the \
         truststore, or import it: `keytool -importcert -noprompt -alias ca -file ca.pem \
         -keystore truststore.p12`"
    )]
    NothingTrusted(String),
}

/// The reason why a store or a key cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub enum StoreError {
    /// A PEM block lacks a marker or has invalid Base64.
    MalformedPem,
    /// The data is not DER-encoded PKCS#12.
    MalformedPkcs12,
    /// The JKS data is truncated or corrupt.
    MalformedJks,
    /// An encrypted private key is corrupt.
    MalformedKey,
    /// The certificates are encrypted, and no store password is set.
    StorePasswordMissing,
    /// The store's integrity check fails with the store password.
    StorePasswordWrong,
    /// A private key is encrypted, and no key password is set.
    KeyPasswordMissing,
    /// The key password does not decrypt the private key.
    KeyPasswordWrong,
    /// The PKCS#12 store has an unsupported cipher, MAC or iteration count.
    UnsupportedPkcs12,
    /// The store is a JCEKS store with keys.
    UnsupportedJceks,
    /// A private key has an unsupported encryption scheme.
    UnsupportedKeyEncryption,
}

impl Keystore {
    /// Refers to a file without a password.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self::File(path.into(), None)
    }

    /// Returns the name for messages. Key material given in place of a path is hidden.
    pub fn name(&self) -> String {
        let Self::File(path, _) = self else {
            return "the inline PEM value".to_owned();
        };

        let name = path.display().to_string();
        // Base64-encoded DER or PEM starts with one of these prefixes.
        let is_base64 = name.len() >= 64
            && ["MI", "MH", "MC", "ME", "LS0t"]
                .iter()
                .any(|start| name.starts_with(start));
        if is_base64 || name.contains("-----") || name.contains('\n') {
            return "[hidden: PEM or Base64 text where a file name is expected]".to_owned();
        }
        name
    }

    /// Returns the path, if the store is a file.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::File(path, _) => Some(path),
            Self::Text(_) => None,
        }
    }

    fn password(&self) -> Option<&str> {
        match self {
            Self::File(_, Some(Secret(password))) => Some(password),
            _ => None,
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "read before the shards start, and later only on a dedicated thread"
    )]
    fn bytes(&self) -> Result<Vec<u8>, KeystoreError> {
        let path = match self {
            Self::Text(Secret(text)) => return Ok(text.clone().into_bytes()),
            Self::File(path, _) => path,
        };

        // Read one byte more than the limit, to detect a larger file.
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        let name = self.name();
        match read {
            Err(cause) => Err(KeystoreError::Read { name, cause }),
            Ok(count) if count as u64 > FILE_BYTES_MAX => Err(KeystoreError::TooLarge(name)),
            Ok(_) => Ok(bytes),
        }
    }

    /// Reads and parses the store.
    pub(crate) fn entries(&self) -> Result<Entries, KeystoreError> {
        let bytes = self.bytes()?;
        let entries = if jks::has_magic(&bytes) {
            jks::parse(&bytes, self.password())
        } else if pkcs12::has_magic(&bytes) {
            pkcs12::parse(&bytes, self.password())
        } else {
            pem::parse(&bytes)
        };
        entries.map_err(|reason| self.content_error(reason))
    }

    /// Decrypts a key of this store with `ssl.key.password`, or else with the store password.
    pub(crate) fn private_key(
        &self,
        entry: &KeyEntry,
        key_password: Option<&Secret>,
    ) -> Result<PrivateKeyDer<'static>, KeystoreError> {
        let decrypt = |password: &str| match &entry.key {
            StoredKey::Plain(key) => Ok(key.clone_key()),
            StoredKey::Pkcs8(encrypted) => pkcs12::decrypt_key(encrypted, password),
            StoredKey::Jks(encrypted) => jks::decrypt_key(encrypted, password),
            StoredKey::TraditionalPem => Err(StoreError::UnsupportedKeyEncryption),
        };

        let key = match (key_password, self.password()) {
            // Also try the store password, because keytool ignores -keypass when it writes PKCS#12.
            (Some(Secret(password)), Some(fallback)) => {
                decrypt(password).or_else(|_| decrypt(fallback))
            }
            (Some(Secret(password)), None) => decrypt(password),
            // No key password is set, so a failure means that the key needs one.
            (None, password) => {
                decrypt(password.unwrap_or_default()).map_err(|error| match error {
                    StoreError::KeyPasswordWrong => StoreError::KeyPasswordMissing,
                    other => other,
                })
            }
        };
        key.map_err(|reason| self.content_error(reason))
    }

    /// Returns the certificates that Java's `TrustManagerFactory` trusts. These are all trusted
    /// certificate entries, and each private key's own certificate. The CAs in a private key's
    /// chain are not trusted.
    pub(crate) fn trusted_certificates(
        &self,
    ) -> Result<Vec<CertificateDer<'static>>, KeystoreError> {
        let Entries {
            keys,
            mut certificates,
        } = self.entries()?;
        certificates.extend(
            keys.into_iter()
                .filter_map(|entry| entry.chain.into_iter().next()),
        );

        if certificates.is_empty() {
            return Err(KeystoreError::NothingTrusted(self.name()));
        }
        Ok(certificates)
    }

    fn content_error(&self, reason: StoreError) -> KeystoreError {
        KeystoreError::Content {
            name: self.name(),
            is_file: self.path().is_some(),
            reason,
        }
    }
}

impl StoreError {
    /// Returns the message about the store `name`, with the command that converts the store where
    /// that helps.
    fn describe(&self, name: &str, is_file: bool) -> String {
        let file = if is_file { name } else { "key.pem" };
        let keytool = format!(
            "`keytool -importkeystore -srckeystore {file} -destkeystore converted.p12 \
             -deststoretype PKCS12`"
        );

        match self {
            Self::MalformedPem => format!(
                "{name} is malformed PEM: a block needs a BEGIN marker, Base64 data and a \
                 matching END marker"
            ),
            Self::MalformedPkcs12 => format!(
                "{name} is neither PEM nor DER-encoded PKCS#12; convert a BER-encoded keystore \
                 with {keytool}, a DER certificate with `openssl x509 -inform DER -in {file} -out \
                 converted.pem`"
            ),
            Self::MalformedJks => format!("the JKS keystore {name} is truncated or corrupt"),
            Self::MalformedKey => format!("the encrypted private key in {name} is corrupt"),
            Self::StorePasswordMissing => format!(
                "the certificates in {name} are encrypted: set ssl.keystore.password or \
                 ssl.truststore.password"
            ),
            Self::StorePasswordWrong => format!(
                "the integrity check of {name} failed: ssl.keystore.password or \
                 ssl.truststore.password is wrong, or the file is corrupt"
            ),
            Self::KeyPasswordMissing => {
                format!("the private key in {name} is encrypted: set ssl.key.password")
            }
            Self::KeyPasswordWrong => {
                format!("cannot decrypt the private key in {name}: ssl.key.password is wrong")
            }
            Self::UnsupportedPkcs12 => format!(
                "{name} uses an unsupported cipher or MAC, or more than 1,000,000 iterations; \
                 convert it to PEM with `openssl pkcs12 -legacy -in {file} -out converted.pem`"
            ),
            Self::UnsupportedJceks => format!(
                "{name} is a JCEKS keystore with keys, whose encryption is not supported; convert \
                 it with {keytool}"
            ),
            Self::UnsupportedKeyEncryption => format!(
                "the private key in {name} uses an unsupported encryption scheme (such as MD5, \
                 DES or RC4, or with more than 1,000,000 iterations); convert it with `openssl \
                 pkcs8 -topk8 -v2 aes-256-cbc -provider default -provider legacy -in {file} -out \
                 converted-key.pem`"
            ),
        }
    }
}
