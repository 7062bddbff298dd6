//! The state of a table that is expensive to lose, and therefore outlives a writer.
//!
//! The job runtime opens a new writer after every error, to renew a login, and when topics take
//! turns. A [`Workspace`] carries the key index and a running compaction over to the next writer of
//! the same table. Both describe immutable files and are compared with the table before each use,
//! so an outdated workspace costs time but never changes a result.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tailwater_analytics_api::SinkSpec;
use tailwater_service::lock;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::compaction::Compaction;
use crate::key_index::KeyIndex;

/// The time for which a workspace waits for the table's next writer.
const IDLE_TIME_MAX: Duration = Duration::from_mins(15);
/// The number of compactions that all sinks run at a time, which limits their memory.
const COMPACTIONS_MAX: usize = 2;

/// The workspaces of all sinks in this process.
pub(crate) struct Workspaces {
    directory: Arc<Path>,
    /// The workspaces that have no writer, by owner and table.
    idle: Mutex<HashMap<String, IdleWorkspace>>,
    compaction_permits: Arc<Semaphore>,
}

struct IdleWorkspace {
    index: KeyIndex,
    compaction: Option<Compaction>,
    expires: Instant,
}

/// A writer's workspace. Dropping it returns it to the [`Workspaces`].
pub(crate) struct Workspace {
    pub index: KeyIndex,
    /// The compaction that is running, or waiting for its commit.
    pub compaction: Option<Compaction>,
    pub compaction_permits: Arc<Semaphore>,
    key: String,
    pool: Weak<Workspaces>,
}

impl Workspaces {
    /// Creates a pool whose indexes have their files in `directory`.
    pub(crate) fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.into(),
            idle: Mutex::default(),
            compaction_permits: Arc::new(Semaphore::new(COMPACTIONS_MAX)),
        })
    }

    /// Takes the idle workspace of a table, or creates one. Owners never share a workspace, because
    /// the same location can mean different buckets to them.
    pub(crate) fn lease(self: &Arc<Self>, owner: &str, spec: &SinkSpec) -> Workspace {
        let table = spec.destination();
        let catalog = (&spec.iceberg, &spec.warehouse);
        let key = format!("{owner:?} {table:?} {catalog:?} {:?}", spec.storage_secret);

        let idle = lock(&self.idle).remove(&key);
        let mut workspace = Workspace {
            index: KeyIndex::new(Arc::clone(&self.directory)),
            compaction: None,
            compaction_permits: Arc::clone(&self.compaction_permits),
            key,
            pool: Arc::downgrade(self),
        };
        if let Some(idle) = idle {
            workspace.index = idle.index;
            workspace.compaction = idle.compaction;
        }
        workspace
    }

    fn remove_if_expired(&self, key: &str) {
        let mut idle = lock(&self.idle);
        let now = Instant::now();
        if idle.get(key).is_some_and(|waiting| waiting.expires <= now) {
            idle.remove(key);
        }
    }
}

impl fmt::Debug for Workspaces {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Workspaces")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if self.index.is_empty() && self.compaction.is_none() {
            return;
        }
        let Some(pool) = self.pool.upgrade() else {
            return;
        };
        let Ok(runtime) = Handle::try_current() else {
            return;
        };

        let expires = Instant::now() + IDLE_TIME_MAX;
        let empty = self.index.new_beside();
        let idle = IdleWorkspace {
            index: std::mem::replace(&mut self.index, empty),
            compaction: self.compaction.take(),
            expires,
        };
        lock(&pool.idle).insert(self.key.clone(), idle);

        let key = self.key.clone();
        runtime.spawn(async move {
            tokio::time::sleep_until(expires).await;
            pool.remove_if_expired(&key);
        });
    }
}
