//! A listener's TLS and SASL state: its current certificate and its identity provider's keys.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use tailwater_security::oauth::Validator;
use tailwater_security::tls::ServerTls;
use tailwater_security::{Account, Mapping, Principal};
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
    /// On the cluster listener, the accounts of the cluster secrets, which replace all users and delegation tokens.
    pub(crate) peer_accounts: Vec<Account>,
    /// The token validator, if OAUTHBEARER is enabled.
    pub(crate) tokens: Option<Arc<Validator>>,
    /// The time of the last attempt to load the JWKS, and whether it succeeded.
    keys_read: Mutex<Option<(Instant, bool)>>,
    mapping: Mapping,
}

/// A TLS configuration that can be reloaded.
#[derive(Debug)]
struct Certificates {
    source: ServerTls,
    current: RwLock<Arc<rustls::ServerConfig>>,
    /// The metadata of the files when they were last loaded.
    stamp: Mutex<Stamp>,
}

/// Each file's path, inode, length and modification time.
type Stamp = Vec<(PathBuf, Option<(u64, u64, i64, i64)>)>;

#[expect(
    clippy::disallowed_methods,
    reason = "before any shard runs, or on a thread of its own"
)]
fn stamp(source: &ServerTls) -> Stamp {
    let of = |path: &Path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((
            metadata.ino(),
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec(),
        ))
    };
    source
        .files()
        .map(|path| (path.to_owned(), of(path)))
        .collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ListenerSecurity {
    /// Loads the listener's certificates and keys.
    ///
    /// # Errors
    /// A message that names the listener and the invalid setting or file.
    pub(crate) fn new(config: &ListenerConfig) -> Result<Self, String> {
        let in_listener = |reason: String| format!("listener {}: {reason}", config.name);
        let tls = config.tls.as_ref().map(|source| {
            Ok::<_, String>(Certificates {
                stamp: Mutex::new(stamp(source)),
                current: RwLock::new(source.load().map_err(in_listener)?),
                source: source.clone(),
            })
        });
        let has_tokens = |sasl: &&Sasl| sasl.mechanisms.contains(&Mechanism::OAuthBearer);
        let tokens = config.sasl.as_ref().filter(has_tokens);
        Ok(Self {
            name: config.name.clone(),
            protocol: config.protocol(),
            has_own_keystore: config.has_own_keystore,
            tls: tls.transpose()?,
            sasl: config.sasl.clone(),
            peer_accounts: Vec::new(),
            tokens: tokens.map(|sasl| Arc::new(Validator::new(sasl.oauth.expected.clone()))),
            keys_read: Mutex::default(),
            mapping: Mapping::parse(&config.principal_mapping).map_err(in_listener)?,
        })
    }

    /// Returns the TLS configuration for new connections, or `None` for plaintext.
    pub(crate) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        let certificates = self.tls.as_ref()?;
        let current = certificates.current.read();
        Some(Arc::clone(&current.unwrap_or_else(PoisonError::into_inner)))
    }

    /// Maps a client certificate to a principal. Returns `None` if no mapping rule yields a usable name.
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
    pub(crate) fn try_keystore(&self, file: &str) -> Result<(), String> {
        let Some(certificates) = &self.tls else {
            return Ok(());
        };
        certificates.source.with_keystore(file).load().map(|_| ())
    }

    /// Reloads the certificates if their files or paths have changed; this affects only new connections. `file` is the
    /// keystore configured dynamically since startup, if any. Returns whether they were reloaded.
    ///
    /// # Errors
    /// Loading failed. The previous certificates stay in use.
    pub(crate) fn renew(&self, file: Option<&str>) -> Result<bool, String> {
        let Some(certificates) = &self.tls else {
            return Ok(false);
        };
        let source = match file {
            Some(file) => certificates.source.with_keystore(file),
            None => certificates.source.clone(),
        };
        let fresh = stamp(&source);
        if *lock(&certificates.stamp) == fresh {
            return Ok(false);
        }
        *lock(&certificates.stamp) = fresh;
        let loaded = source.load()?;
        *certificates
            .current
            .write()
            .unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(true)
    }

    /// Returns the JWKS URL if the keys need reloading: the refresh interval has passed, the last load failed, or a
    /// token used an unknown key.
    pub(crate) fn keys_due(&self, at: Instant) -> Option<String> {
        let tokens = self.tokens.as_ref()?;
        let sasl = self.sasl.as_ref()?;
        let url = sasl.oauth.keys_url.as_ref()?;
        let is_due = match *lock(&self.keys_read) {
            None => true,
            Some((read, were_read)) => {
                // As in Kafka, a key that is removed from a file stops working without waiting for the refresh.
                let is_file = were_read && url.starts_with("file:");
                let is_stale = is_file || at - read >= sasl.oauth.keys_refresh;
                let can_retry = at - read >= PROVIDER_RETRY;
                is_stale || can_retry && (!were_read || tokens.take_lacks_key())
            }
        };
        is_due.then(|| url.clone())
    }

    /// Records the time and outcome of an attempt to load the JWKS.
    pub(crate) fn record_key_load(&self, at: Instant, were_read: bool) {
        *lock(&self.keys_read) = Some((at, were_read));
    }
}
