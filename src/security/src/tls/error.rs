//! The error of loading TLS settings.

use crate::keystore::KeystoreError;

/// The reason why TLS settings cannot be loaded. Stores are given by their names, and no variant
/// contains a key or a password.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A keystore or truststore cannot be read.
    #[error(transparent)]
    Keystore(#[from] KeystoreError),
    /// None of the configured cipher suites is supported.
    #[error(
        "ssl.cipher.suites names no supported cipher suite; supported are {}",
        .supported.join(", ")
    )]
    UnsupportedCiphers {
        /// The Java names of the supported suites.
        supported: Vec<String>,
    },
    /// These configured protocol versions include an unknown one, or no supported one.
    #[error("ssl.enabled.protocols={}: only TLSv1.2 and TLSv1.3 are supported", .0.join(","))]
    UnsupportedVersions(Vec<String>),
    /// The configured cipher suites do not work with the configured protocol versions.
    #[error("ssl.cipher.suites has no cipher suite for ssl.enabled.protocols: {0}")]
    IncompatibleVersions(rustls::Error),
    /// The listener verifies clients, but has no truststore.
    #[error("ssl.client.auth needs a truststore: set ssl.truststore.location or tls-client-ca")]
    NoTruststore,
    /// The key that encrypts session tickets cannot be generated.
    #[error("{0}")]
    Ticketer(rustls::Error),
    /// The named truststore has a malformed certificate.
    #[error("a certificate in {0} is malformed")]
    MalformedTrustedCertificate(String),
    /// The named store has no certificate.
    #[error("there is no certificate in {0}")]
    NoCertificate(String),
    /// The named store has no private key.
    #[error("there is no private key in {0}")]
    NoPrivateKey(String),
    /// The named store has no well-formed certificate for a private key.
    #[error("the certificate in {0} is missing or malformed")]
    MalformedCertificate(String),
    /// The certificate's key has an unsupported algorithm or size.
    #[error(
        "the certificate in {chain_store} has an unsupported key ({kind}); supported are RSA with \
         2048, 3072 or 4096 bits, ECDSA P-256 and P-384, and Ed25519. A key cannot be converted: \
         request a new certificate with `openssl req -new -newkey rsa:2048 -nodes -subj /CN=NAME \
         -keyout new-key.pem -out new.csr`"
    )]
    UnsupportedKey {
        /// The store with the certificate.
        chain_store: String,
        /// The name of the key's type, such as `RSA with 1024 bits`.
        kind: String,
    },
    /// The private key does not belong to the certificate.
    #[error(
        "the private key in {key_store} is corrupt or does not match the certificate in \
         {chain_store}"
    )]
    KeyMismatch {
        /// The store with the private key.
        key_store: String,
        /// The store with the certificate.
        chain_store: String,
    },
    /// The host of a trial handshake is neither a DNS name nor an IP address.
    #[error("{0}")]
    InvalidHost(rustls::pki_types::InvalidDnsNameError),
    /// One side of a trial handshake rejects the other.
    #[error("{0}")]
    Handshake(rustls::Error),
    /// The records of a trial handshake cannot be passed to the other side.
    #[error("{0}")]
    HandshakeIo(std::io::Error),
}
