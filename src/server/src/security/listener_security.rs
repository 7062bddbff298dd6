//! A listener's TLS and SASL state: its current certificate, and the public keys (JWKS) of its
//! OAuth identity provider.
//!
//! Startup creates one [`ListenerSecurity`] per listener, which all threads share. New connections
//! read it. A periodic task calls `use_keystore` and `keys_due` to pick up a keystore from the
//! dynamic configuration, and rotated keys. Replaced files need no call, because every TLS
//! configuration follows its files by itself.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use tailwater_security::oauth::Validator;
use tailwater_security::tls::{ServerTls, TlsError, reload_changed_files};
use tailwater_security::{Account, Mapping, MappingError, Principal};
use tailwater_shards::Instant;

use crate::config::{ListenerConfig, Mechanism, Protocol, Sasl};
use crate::constants::PROVIDER_RETRY;

/// A listener's TLS and SASL state, shared by all shards.
#[derive(Debug)]
pub(crate) struct ListenerSecurity {
    /// The listener's name.
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
    tls: Option<Certificates>,
    /// Whether the listener overrides the global keystore.
    pub(crate) has_own_keystore: bool,
    pub(crate) sasl: Option<Sasl>,
    /// On the listener for other nodes, the SCRAM accounts that are derived from the cluster's
    /// shared secrets. They are then the only accounts that can authenticate. Empty on client
    /// listeners.
    pub(crate) peer_accounts: Vec<Account>,
    /// The token validator, if OAUTHBEARER is enabled.
    pub(crate) tokens: Option<Arc<Validator>>,
    /// The last attempt to load the JWKS.
    last_key_load: Mutex<Option<KeyLoad>>,
    /// `ssl.principal.mapping.rules`.
    mapping: Mapping,
}

/// A TLS configuration whose keystore can be changed dynamically.
#[derive(Debug)]
struct Certificates {
    source: ServerTls,
    current: RwLock<Arc<rustls::ServerConfig>>,
    keystore: Mutex<DynamicKeystore>,
}

/// The values of a listener's dynamic `ssl.keystore.location`, where `None` means that it is unset.
#[derive(Debug, Default)]
struct DynamicKeystore {
    /// The last value that could be loaded.
    in_use: Option<String>,
    /// The last value, whether or not it could be loaded.
    requested: Option<String>,
}

/// An invalid security setting or file of a listener.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenerError {
    #[error("listener {listener}: {error}")]
    Tls {
        listener: String,
        error: Box<TlsError>,
    },
    #[error("listener {listener}: {error}")]
    Mapping {
        listener: String,
        error: MappingError,
    },
}

/// An attempt to load the identity provider's keys (JWKS).
#[derive(Debug, Clone, Copy)]
struct KeyLoad {
    at: Instant,
    succeeded: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ListenerSecurity {
    /// Loads the listener's certificates and keys.
    ///
    /// # Errors
    /// A setting or a file is invalid.
    pub(crate) fn new(config: &ListenerConfig) -> Result<Self, ListenerError> {
        let invalid_tls = |error| ListenerError::Tls {
            listener: config.name.clone(),
            error: Box::new(error),
        };
        let invalid_mapping = |error| ListenerError::Mapping {
            listener: config.name.clone(),
            error,
        };

        let tls = match &config.tls {
            Some(source) => Some(Certificates {
                keystore: Mutex::default(),
                current: RwLock::new(source.load().map_err(invalid_tls)?),
                source: source.clone(),
            }),
            None => None,
        };
        let tokens = match &config.sasl {
            Some(sasl) if sasl.mechanisms.contains(&Mechanism::OAuthBearer) => {
                Some(Arc::new(Validator::new(sasl.oauth.expected.clone())))
            }
            _ => None,
        };

        Ok(Self {
            name: config.name.clone(),
            protocol: config.protocol(),
            has_own_keystore: config.has_own_keystore,
            tls,
            sasl: config.sasl.clone(),
            peer_accounts: Vec::new(),
            tokens,
            last_key_load: Mutex::default(),
            mapping: Mapping::parse(&config.principal_mapping).map_err(invalid_mapping)?,
        })
    }

    /// Returns the TLS configuration for new connections, or `None` for plaintext.
    pub(crate) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        let certificates = self.tls.as_ref()?;
        let current = certificates.current.read();
        Some(Arc::clone(&current.unwrap_or_else(PoisonError::into_inner)))
    }

    /// Maps a client certificate to a principal. Returns `None` if no mapping rule yields a usable
    /// name.
    pub(crate) fn owner_of(&self, certificate: &[u8]) -> Option<Principal> {
        let name = tailwater_security::tls::distinguished_name(certificate)?;
        Principal::user(&self.mapping.name_of(&name)?)
    }

    /// Returns whether the listener uses TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Checks that `file` could be loaded as this listener's `ssl.keystore.location`.
    ///
    /// # Errors
    /// The keystore is unreadable or invalid.
    pub(crate) fn try_keystore(&self, file: &str) -> Result<(), TlsError> {
        let Some(certificates) = &self.tls else {
            return Ok(());
        };
        certificates.source.with_keystore(file).load().map(|_| ())
    }

    /// Makes new connections use `file`, the keystore of the dynamic configuration, or else the
    /// keystore of the startup. Returns whether that is another keystore than before.
    ///
    /// # Errors
    /// Loading failed, and the previous certificates stay in use. Further calls with the same
    /// `file` retry, but do not repeat the error.
    pub(crate) fn use_keystore(&self, file: Option<String>) -> Result<bool, TlsError> {
        let Some(certificates) = &self.tls else {
            return Ok(false);
        };
        let mut keystore = lock(&certificates.keystore);
        let is_retry = keystore.requested == file;
        keystore.requested.clone_from(&file);

        if keystore.in_use == file {
            // As in Kafka, setting the same path again takes effect before the response.
            if file.is_some() {
                reload_changed_files();
            }
            return Ok(false);
        }

        let source = match &file {
            Some(file) => certificates.source.with_keystore(file),
            None => certificates.source.clone(),
        };
        let loaded = match source.load() {
            Ok(loaded) => loaded,
            Err(_) if is_retry => return Ok(false),
            Err(error) => return Err(error),
        };
        *certificates
            .current
            .write()
            .unwrap_or_else(PoisonError::into_inner) = loaded;
        keystore.in_use = file;
        Ok(true)
    }

    /// Returns the JWKS URL if the keys need reloading: the refresh interval has passed, the last
    /// load failed, or a token used an unknown key.
    pub(crate) fn keys_due(&self, at: Instant) -> Option<String> {
        let tokens = self.tokens.as_ref()?;
        let sasl = self.sasl.as_ref()?;
        let url = sasl.oauth.keys_url.as_ref()?;
        let Some(last) = *lock(&self.last_key_load) else {
            return Some(url.clone());
        };
        let age = at - last.at;

        // A file is read at every check. As in Kafka, a key that is removed from the file stops
        // working without waiting for the refresh.
        let is_file = last.succeeded && url.starts_with("file:");
        if is_file || age >= sasl.oauth.keys_refresh {
            return Some(url.clone());
        }

        // Reload early after a failed load, or after a token was signed with an unknown key. The
        // minimum age limits how often such tokens can cause a request to the provider.
        if age >= PROVIDER_RETRY && (!last.succeeded || tokens.take_lacks_key()) {
            return Some(url.clone());
        }
        None
    }

    /// Records the time and outcome of an attempt to load the JWKS.
    pub(crate) fn record_key_load(&self, at: Instant, succeeded: bool) {
        *lock(&self.last_key_load) = Some(KeyLoad { at, succeeded });
    }
}
