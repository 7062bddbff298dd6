//! Reloads certificates, keys and truststores when their files change.
//!
//! Every TLS configuration of this crate, a listener's or a client's, keeps its keys and its
//! truststore in a [`Reloading`], and reads that value during each handshake. The configuration's
//! owner therefore has nothing to do. One thread checks the files of all values in the process,
//! and runs only while there are any.
//!
//! A file counts as changed when its inode, size or timestamps have changed. If the new files
//! cannot be loaded, for example because the certificate has been replaced and its key has not,
//! the previous value stays in use until they change again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::{Keystore, KeystoreError, TlsError};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

static REGISTRY: Mutex<Registry> = Mutex::new(Registry {
    values: Vec::new(),
    has_thread: false,
});

/// The values of the process. Entries for dropped values are removed at each registration and at
/// each check.
struct Registry {
    values: Vec<Weak<dyn Registered>>,
    has_thread: bool,
}

/// The certificates that are loaded from a store.
pub(super) trait Material: Send + Sync + 'static {
    /// Returns the Unix time in seconds at which handshakes start to fail, if it is known.
    fn expiry_s(&self) -> Option<i64>;
}

/// A [`Reloading`] of any type.
trait Registered: Send + Sync {
    fn stores(&self) -> &[Keystore];

    fn expiry_s(&self) -> Option<i64>;

    /// Reloads the value if its files have changed. Returns `None` if there is nothing to report.
    fn check(&self) -> Option<Result<(), TlsError>>;
}

/// A value that follows the files from which it was loaded.
pub(super) struct Reloading<T> {
    /// The sources of the value. The first has its certificates, and names it in logs and metrics.
    stores: Vec<Keystore>,
    load: Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>,
    current: Mutex<Arc<T>>,
    reloads: AtomicU64,
    /// This lock is held during a reload, so that an older result cannot overwrite a newer one.
    last_attempt: Mutex<Attempt>,
}

/// An attempt to load a value.
struct Attempt {
    /// The version of each store. An inline store or a missing file has none.
    versions: Vec<Option<FileVersion>>,
    /// Whether a file could not be read. The cause, such as a lack of file descriptors, can end
    /// without a change of the file.
    needs_retry: bool,
}

/// The metadata that changes when a file is modified or replaced, or gets other permissions.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    changed_s: i64,
    changed_ns: i64,
}

#[expect(
    clippy::disallowed_methods,
    reason = "runs only where the stores are read, which is never on a shard"
)]
fn file_versions(stores: &[Keystore]) -> Vec<Option<FileVersion>> {
    let version_of = |path: &Path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some(FileVersion {
            inode: metadata.ino(),
            bytes: metadata.len(),
            changed_s: metadata.ctime(),
            changed_ns: metadata.ctime_nsec(),
        })
    };
    let versions = stores.iter().map(|store| version_of(store.path()?));
    versions.collect()
}

fn has_files(stores: &[Keystore]) -> bool {
    stores.iter().any(|store| store.path().is_some())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Material> Reloading<T> {
    /// Calls `load` now, and again whenever a file of `stores` has changed.
    pub(super) fn new(
        stores: Vec<Keystore>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, TlsError> {
        // Take the versions first, so that a change during the load is noticed later.
        let attempt = Attempt {
            versions: file_versions(&stores),
            needs_retry: false,
        };
        let value = Arc::new(Self {
            current: Mutex::new(Arc::new(load()?)),
            stores,
            load: Box::new(load),
            reloads: AtomicU64::new(0),
            last_attempt: Mutex::new(attempt),
        });

        let mut registry = lock(&REGISTRY);
        registry.values.retain(|known| known.strong_count() > 0);
        registry.values.push(Arc::<Self>::downgrade(&value));
        if value.has_files() && !registry.has_thread {
            registry.has_thread = start_thread();
        }
        Ok(value)
    }

    /// Returns the value that was last loaded successfully.
    pub(super) fn current(&self) -> Arc<T> {
        Arc::clone(&lock(&self.current))
    }

    /// Returns how often the value has been replaced.
    pub(super) fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Acquire)
    }

    /// Returns whether the value can change.
    pub(super) fn has_files(&self) -> bool {
        has_files(&self.stores)
    }
}

impl<T: Material> Registered for Reloading<T> {
    fn stores(&self) -> &[Keystore] {
        &self.stores
    }

    fn expiry_s(&self) -> Option<i64> {
        self.current().expiry_s()
    }

    fn check(&self) -> Option<Result<(), TlsError>> {
        let mut last_attempt = lock(&self.last_attempt);
        let versions = file_versions(&self.stores);
        let has_changed = versions != last_attempt.versions;
        if !has_changed && !last_attempt.needs_retry {
            return None;
        }

        let loaded = (self.load)();
        let needs_retry = matches!(loaded, Err(TlsError::Keystore(KeystoreError::Read { .. })));
        *last_attempt = Attempt {
            versions,
            needs_retry,
        };

        match loaded {
            Ok(value) => {
                *lock(&self.current) = Arc::new(value);
                self.reloads.fetch_add(1, Ordering::Release);
                Some(Ok(()))
            }
            Err(error) => has_changed.then_some(Err(error)),
        }
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloading").field(&self.stores).finish()
    }
}

fn live_values() -> Vec<Arc<dyn Registered>> {
    let registry = lock(&REGISTRY);
    registry.values.iter().filter_map(Weak::upgrade).collect()
}

/// Starts the thread that checks the files. Returns whether it has started.
#[expect(
    clippy::disallowed_methods,
    reason = "the thread blocks on real files, which the simulator does not use"
)]
fn start_thread() -> bool {
    let run = || {
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            reload_changed_files();

            let mut registry = lock(&REGISTRY);
            registry.values.retain(|known| known.strong_count() > 0);
            let mut values = registry.values.iter().filter_map(Weak::upgrade);
            let is_needed = values.any(|value| has_files(value.stores()));
            if !is_needed {
                registry.has_thread = false;
                return;
            }
        }
    };

    let builder = std::thread::Builder::new().name("tls-reload".to_owned());
    let started = builder.spawn(run);
    if let Err(error) = &started {
        tracing::warn!(%error, "cannot start the thread that reloads TLS certificates");
    }
    started.is_ok()
}

/// Reloads the changed files of all TLS configurations in the process now, without waiting for the
/// next periodic check. Blocks on file I/O.
pub fn reload_changed_files() {
    // Many configurations use the same file, so log each outcome only once.
    let mut outcomes = BTreeSet::new();
    for value in live_values() {
        if let Some(outcome) = value.check()
            && let Some(store) = value.stores().first()
        {
            outcomes.insert((store.name(), outcome.err().map(|error| error.to_string())));
        }
    }

    for (file, error) in outcomes {
        if let Some(error) = error {
            tracing::error!(
                file,
                error,
                "failed to reload the TLS certificate; keeping the previous one"
            );
        } else {
            tracing::info!(target: "tailwater::state", file, "TLS certificate reloaded");
        }
    }
}

/// Returns the Unix time in seconds at which the certificates that the process is using expire, by
/// the name of their store. After a failed reload, these are not the certificates in the file.
pub fn expiries_in_use() -> BTreeMap<String, i64> {
    let mut expiries = BTreeMap::new();
    for value in live_values() {
        if let Some(expiry_s) = value.expiry_s()
            && let Some(store) = value.stores().first()
        {
            let earliest_s = expiries.entry(store.name()).or_insert(expiry_s);
            *earliest_s = expiry_s.min(*earliest_s);
        }
    }
    expiries
}
