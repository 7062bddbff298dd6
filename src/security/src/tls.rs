//! TLS configuration of listeners and clients, and the subject of a peer's certificate.
//!
//! [`ServerTls::load`] and [`ClientTls::load`] turn Kafka's `ssl.*` settings into rustls
//! configurations. Both use this module's own certificate verifiers, which follow Java's rules for
//! truststores. A configuration follows changes of its files for as long as it exists: see the
//! module `reload`.
//!
//! Errors name files and settings, and never contain keys or passwords.
//!
//! The crypto provider is ring, which covers what Kafka clients use. aws-lc-rs, rustls's default,
//! has post-quantum key exchange, but needs cmake and makes the build slower and the binary larger.

mod error;
mod identity;
mod names;
mod reload;
mod subject;
#[cfg(test)]
mod tests;
mod tickets;
mod trust;
mod v1;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring as provider};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use x509_parser::prelude::{FromDer as _, X509Certificate};

pub use self::error::TlsError;
use self::identity::Identities;
pub use self::names::{CertificateNames, InvalidNameScope, NameScope};
use self::reload::{Material as _, Reloading};
pub use self::reload::{expiries_in_use, reload_changed_files};
pub use self::subject::{common_name, distinguished_name};
use self::tickets::VersionedTickets;
use self::trust::Trust;
use self::verifier::{ClientVerifier, HostnameCheck, ServerVerifier};
pub use crate::keystore::{Keystore, KeystoreError, Secret, StoreError};

/// `ssl.client.auth`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients are not asked for a certificate.
    #[default]
    None,
    /// A certificate is optional, but must be trusted if there is one.
    Requested,
    /// A trusted certificate is required.
    Required,
}

/// The TLS settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTls {
    /// The listener's certificate chain.
    pub chain: Keystore,
    /// The listener's private key.
    pub key: Keystore,
    /// `ssl.key.password`; defaults to the store password.
    pub key_password: Option<Secret>,
    /// The truststore for client certificates.
    pub trust: Option<Keystore>,
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
    /// `ssl.enabled.protocols`; empty means `TLSv1.2` and `TLSv1.3`.
    pub versions: Vec<String>,
    /// `ssl.cipher.suites`; empty means all supported ones.
    pub ciphers: Vec<String>,
}

fn parse_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der)
        .ok()
        .map(|(_, certificate)| certificate)
}

/// Returns the Unix time in seconds at which a certificate expires.
fn not_after_s(der: &[u8]) -> Option<i64> {
    Some(parse_certificate(der)?.validity().not_after.timestamp())
}

/// Returns the Unix time in seconds at which the last certificate in a truststore expires.
///
/// # Errors
/// The truststore is unreadable or invalid.
pub fn truststore_expiry_s(store: &Keystore) -> Result<Option<i64>, TlsError> {
    Ok(Trust::load(store)?.expiry_s())
}

/// Returns Java's name of a cipher suite.
fn java_name(suite: &rustls::SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replacen("TLS13_", "TLS_", 1)
}

/// Builds the crypto provider, restricted to the cipher suites with these Java names. An empty list
/// allows all suites.
fn ring_provider(ciphers: &[String]) -> Result<Arc<CryptoProvider>, TlsError> {
    #[expect(deprecated, reason = "the module's comment says why it is ring")]
    let mut crypto = provider::default_provider();

    // Every client supports one of these key exchange groups. P-384 is omitted because it would let
    // an unauthenticated peer consume ten times the CPU time.
    crypto.kx_groups = vec![provider::kx_group::X25519, provider::kx_group::SECP256R1];

    // Prefer AES-128, which is the cheapest per byte.
    crypto
        .cipher_suites
        .sort_by_key(|suite| !java_name(suite).contains("AES_128"));

    if !ciphers.is_empty() {
        let known: Vec<String> = crypto.cipher_suites.iter().map(java_name).collect();
        let is_wanted = |suite: &_| ciphers.contains(&java_name(suite));
        crypto.cipher_suites.retain(is_wanted);
        if crypto.cipher_suites.is_empty() {
            return Err(TlsError::UnsupportedCiphers { supported: known });
        }
    }
    Ok(Arc::new(crypto))
}

/// Parses `ssl.enabled.protocols`. Obsolete versions may be listed but stay disabled, as in current
/// JVMs.
fn versions(names: &[String]) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
    if names.is_empty() {
        return Ok(rustls::ALL_VERSIONS.to_vec());
    }
    let unsupported = || TlsError::UnsupportedVersions(names.to_vec());

    let mut versions = Vec::new();
    for name in names {
        match name.as_str() {
            "TLSv1.2" => versions.push(&rustls::version::TLS12),
            "TLSv1.3" => versions.push(&rustls::version::TLS13),
            "TLSv1.1" | "TLSv1" | "SSLv3" | "SSLv2Hello" => {}
            _ => return Err(unsupported()),
        }
    }

    if versions.is_empty() {
        Err(unsupported())
    } else {
        Ok(versions)
    }
}

impl ServerTls {
    /// Creates the settings of a listener that does not ask for client certificates.
    pub fn new(chain: Keystore, key: Keystore) -> Self {
        Self {
            chain,
            key,
            key_password: None,
            trust: None,
            client_auth: ClientAuth::None,
            versions: Vec::new(),
            ciphers: Vec::new(),
        }
    }

    /// Reads the stores and checks that the key matches the certificate.
    ///
    /// # Errors
    /// A store or a setting is invalid. The error names it.
    pub fn load(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let crypto = ring_provider(&self.ciphers)?;
        let builder = ServerConfig::builder_with_provider(Arc::clone(&crypto))
            .with_protocol_versions(&versions(&self.versions)?)
            .map_err(TlsError::IncompatibleVersions)?;

        // Verify client certificates if the listener asks for them.
        let trust = match (self.client_auth, &self.trust) {
            (ClientAuth::None, _) => None,
            (_, None) => return Err(TlsError::NoTruststore),
            (_, Some(store)) => Some(Trust::watch(store)?),
        };
        let builder = match &trust {
            None => builder.with_no_client_auth(),
            Some(trust) => builder.with_client_cert_verifier(Arc::new(ClientVerifier::new(
                Arc::clone(trust),
                self.client_auth == ClientAuth::Required,
                crypto.signature_verification_algorithms,
            ))),
        };

        let identities =
            Identities::watch(&self.chain, &self.key, self.key_password.as_ref(), &crypto)?;
        let mut config = builder.with_cert_resolver(identities.clone());

        // Session resumption saves the expensive half of a handshake. Only tickets are used for
        // it, because stored sessions would outlast a reload.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = Arc::new(VersionedTickets {
            inner: provider::Ticketer::new().map_err(TlsError::Ticketer)?,
            identities,
            trust,
        });
        config.send_tls13_tickets = 1;

        // Apply the listener's preference for AES-128, unless the cipher suites are configured.
        config.ignore_client_order = self.ciphers.is_empty();
        Ok(Arc::new(config))
    }

    /// Returns the same settings with another `ssl.keystore.location`. The passwords stay the same.
    pub fn with_keystore(&self, file: &str) -> Self {
        if self.chain.path() == Some(Path::new(file)) {
            return self.clone();
        }

        let password = match (&self.chain, &self.key) {
            (Keystore::File(_, password), _) | (_, Keystore::File(_, password)) => password.clone(),
            _ => None,
        };
        let keystore = Keystore::File(PathBuf::from(file), password);
        Self {
            chain: keystore.clone(),
            key: keystore,
            ..self.clone()
        }
    }

    /// Returns the Unix time in seconds at which the first certificate of the chain expires.
    ///
    /// # Errors
    /// The chain or the key is unreadable or invalid.
    pub fn expiry_s(&self) -> Result<Option<i64>, TlsError> {
        let crypto = ring_provider(&[])?;
        let key_password = self.key_password.as_ref();
        Ok(Identities::load(&self.chain, &self.key, key_password, &crypto)?.expiry_s())
    }
}

/// The TLS settings of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// The truststore for broker certificates; `None` means the system's CAs.
    pub trust: Option<Keystore>,
    /// The client's certificate chain and private key.
    pub identity: Option<(Keystore, Keystore)>,
    /// `ssl.key.password`; defaults to the store password.
    pub key_password: Option<Secret>,
    /// Whether any broker certificate is accepted.
    pub skips_verification: bool,
    /// Whether a trusted certificate is accepted for any host: an empty
    /// `ssl.endpoint.identification.algorithm`.
    pub skips_hostname_check: bool,
    /// `ssl.enabled.protocols`; empty means `TLSv1.2` and `TLSv1.3`.
    pub versions: Vec<String>,
    /// `ssl.cipher.suites`; empty means all supported ones.
    pub ciphers: Vec<String>,
}

impl ClientTls {
    /// Reads the stores and checks that the key matches the certificate.
    ///
    /// # Errors
    /// A store or a setting is invalid. The error names it.
    pub fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let crypto = ring_provider(&self.ciphers)?;
        let verifier = self.verifier(&crypto)?;
        let mut can_change = verifier.trust.as_deref().is_some_and(Reloading::has_files);
        let builder = ClientConfig::builder_with_provider(Arc::clone(&crypto))
            .with_protocol_versions(&versions(&self.versions)?)
            .map_err(TlsError::IncompatibleVersions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => {
                let identities =
                    Identities::watch(chain, key, self.key_password.as_ref(), &crypto)?;
                can_change |= identities.has_files();
                builder.with_client_cert_resolver(identities)
            }
        };

        // A resumed session would keep using the certificates from before a reload.
        if can_change {
            config.resumption = Resumption::disabled();
        }
        Ok(Arc::new(config))
    }

    /// Builds the verifier of broker certificates.
    fn verifier(&self, crypto: &CryptoProvider) -> Result<ServerVerifier, TlsError> {
        let trust = match &self.trust {
            _ if self.skips_verification => None,
            Some(store) => Some(Trust::watch(store)?),
            None => Some(Trust::watch_system()?),
        };

        // Fall back to the subject's common name (CN) as the host name only with a configured
        // truststore, and not with the system's public CAs.
        let hostname_check = match &self.trust {
            _ if self.skips_hostname_check => HostnameCheck::Disabled,
            Some(_) => HostnameCheck::AlternativeNamesOrCommonName,
            None => HostnameCheck::AlternativeNames,
        };
        Ok(ServerVerifier {
            trust,
            hostname_check,
            algorithms: crypto.signature_verification_algorithms,
        })
    }
}

/// Runs a handshake in memory, to check that `client` accepts the certificate of `server` for
/// `host`.
///
/// # Errors
/// The reason why the handshake fails.
pub fn check_handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    host: &str,
) -> Result<(), TlsError> {
    let host = host.to_owned().try_into().map_err(TlsError::InvalidHost)?;
    let client = rustls::ClientConnection::new(client, host).map_err(TlsError::Handshake)?;
    let server = rustls::ServerConnection::new(server).map_err(TlsError::Handshake)?;
    let mut sender = rustls::Connection::from(client);
    let mut receiver = rustls::Connection::from(server);

    // Pass the records back and forth until one side has nothing more to send.
    while sender.wants_write() {
        let mut records = Vec::new();
        while sender.wants_write() {
            sender
                .write_tls(&mut records)
                .map_err(TlsError::HandshakeIo)?;
        }

        let mut rest = &records[..];
        while !rest.is_empty() {
            receiver
                .read_tls(&mut rest)
                .map_err(TlsError::HandshakeIo)?;
            receiver
                .process_new_packets()
                .map_err(TlsError::Handshake)?;
        }
        std::mem::swap(&mut sender, &mut receiver);
    }
    Ok(())
}
