//! A listener as clients meet it: whether it encrypts, and how they say who they are.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use tailwater_security::oauth::{Expected, Validator};
use tailwater_security::tls::{Keystore, ServerTls};
use tailwater_security::{Mapping, Principal, Scram};
use tailwater_shards::Instant;

use crate::config::{CONSOLE_USER, ListenerConfig};
use crate::limits::PROVIDER_RETRY;

/// What a listener speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protocol {
    /// Whether connections are encrypted.
    pub encrypts: bool,
    /// Whether clients log in, by SASL.
    pub logs_in: bool,
}

impl Protocol {
    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match (self.encrypts, self.logs_in) {
            (false, false) => "PLAINTEXT",
            (true, false) => "SSL",
            (false, true) => "SASL_PLAINTEXT",
            (true, true) => "SASL_SSL",
        }
    }

    /// The one of that name.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [(false, false), (true, false), (false, true), (true, true)];
        let all = all.map(|(encrypts, logs_in)| Self { encrypts, logs_in });
        all.into_iter().find(|protocol| protocol.name() == name)
    }
}

/// How clients may log in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sasl {
    /// `sasl.enabled.mechanisms`.
    pub mechanisms: Vec<Mechanism>,
    /// What is expected of the tokens of OAUTHBEARER.
    pub oauth: OAuth,
    /// `connections.max.reauth.ms`, by mechanism: after that long a client logs in again.
    pub session_max: BTreeMap<Mechanism, Duration>,
}

/// An identity provider.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OAuth {
    /// What its tokens have to say.
    pub expected: Expected,
    /// Where its public keys are.
    pub keys_url: Option<String>,
    /// The truststore for an `https://` URL; `None` means the system's CAs.
    pub keys_trust: Option<Keystore>,
    /// How often they are read again.
    pub keys_refresh: Duration,
}

/// A way to log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mechanism {
    /// By proving that one knows the password.
    Scram(Scram),
    /// By saying it.
    Plain,
    /// By a token of an identity provider.
    OAuthBearer,
}

impl Mechanism {
    /// All that are spoken.
    pub const ALL: [Self; 4] = [
        Self::Scram(Scram::Sha256),
        Self::Scram(Scram::Sha512),
        Self::Plain,
        Self::OAuthBearer,
    ];

    /// The one of that name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mechanism| mechanism.name() == name)
    }

    /// Its registered name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// A listener's door, the same for all shards.
#[derive(Debug)]
pub(crate) struct Entrance {
    /// The listener's name.
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
    tls: Option<Certificates>,
    /// Its certificate is not that of all listeners.
    pub(crate) has_own_keystore: bool,
    pub(crate) sasl: Option<Sasl>,
    /// Checks tokens, where there may be some.
    pub(crate) tokens: Option<Arc<Validator>>,
    /// When the provider's keys were read, or tried to be, and whether they were.
    keys_read: Mutex<Option<(Instant, bool)>>,
    mapping: Mapping,
}

/// A certificate that can be exchanged.
#[derive(Debug)]
struct Certificates {
    source: ServerTls,
    current: RwLock<Arc<rustls::ServerConfig>>,
    /// What the files were like that were read last.
    stamp: Mutex<Stamp>,
}

/// Each file with its inode, its length and when it was changed.
type Stamp = Vec<(PathBuf, Option<(u64, u64, i64, i64)>)>;

#[expect(
    clippy::disallowed_methods,
    reason = "before any shard runs, or on a thread of its own"
)]
fn stamp(source: &ServerTls) -> Stamp {
    let of = |path: &Path| {
        let about = std::fs::metadata(path).ok()?;
        Some((about.ino(), about.len(), about.mtime(), about.mtime_nsec()))
    };
    source
        .files()
        .map(|path| (path.to_owned(), of(path)))
        .collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Entrance {
    /// Reads certificates and keys.
    ///
    /// # Errors
    /// One sentence.
    pub(crate) fn new(config: &ListenerConfig) -> Result<Self, String> {
        let said = |why: String| format!("the listener {}: {why}", config.name);
        let tls = config.tls.as_ref().map(|source| {
            Ok::<_, String>(Certificates {
                stamp: Mutex::new(stamp(source)),
                current: RwLock::new(source.load().map_err(said)?),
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
            tokens: tokens.map(|sasl| Arc::new(Validator::new(sasl.oauth.expected.clone()))),
            keys_read: Mutex::default(),
            mapping: Mapping::parse(&config.principal_mapping).map_err(said)?,
        })
    }

    /// What the next connection is encrypted with, if it is to be.
    pub(crate) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        let certificates = self.tls.as_ref()?;
        let current = certificates.current.read();
        Some(Arc::clone(&current.unwrap_or_else(PoisonError::into_inner)))
    }

    /// Who shows that certificate; none if no rule has a name for them.
    pub(crate) fn owner_of(&self, certificate: &[u8]) -> Option<Principal> {
        let name = tailwater_security::tls::distinguished_name(certificate)?;
        let name = self
            .mapping
            .name_of(&name)
            .filter(|name| name != CONSOLE_USER)?;
        Principal::user(&name)
    }

    /// Whether it has a certificate.
    pub(crate) fn encrypts(&self) -> bool {
        self.tls.is_some()
    }

    /// The certificates as they would be with that keystore, `ssl.keystore.location`.
    ///
    /// # Errors
    /// One sentence, if it is no good.
    pub(crate) fn try_keystore(&self, file: &str) -> Result<(), String> {
        let Some(certificates) = &self.tls else {
            return Ok(());
        };
        certificates.source.with_keystore(file).load().map(|_| ())
    }

    /// Reads the certificates again if their files have changed, or are others: `file` is the keystore that
    /// somebody has named since the start. They are for the connections that come from now on. Whether there was
    /// anything to read.
    ///
    /// # Errors
    /// One sentence; then those before stay.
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

    /// Where the keys of the identity provider have to be read again, if they do: their time has come, or a token
    /// has that none of them has signed.
    pub(crate) fn keys_due(&self, at: Instant) -> Option<String> {
        let (tokens, sasl) = (self.tokens.as_ref()?, self.sasl.as_ref()?);
        let url = sasl.oauth.keys_url.as_ref()?;
        let is_due = match *lock(&self.keys_read) {
            None => true,
            Some((read, were_read)) => {
                // As in Kafka, a key that is removed from a file stops working without waiting for the refresh.
                let is_file = were_read && url.starts_with("file:");
                let is_stale = is_file || at - read >= sasl.oauth.keys_refresh;
                let may_try = at - read >= PROVIDER_RETRY;
                is_stale || may_try && (!were_read || tokens.take_lacks_key())
            }
        };
        is_due.then(|| url.clone())
    }

    /// The keys have been read at that moment, or not.
    pub(crate) fn keys_tried(&self, at: Instant, were_read: bool) {
        *lock(&self.keys_read) = Some((at, were_read));
    }
}
