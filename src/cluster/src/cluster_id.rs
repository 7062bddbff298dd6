//! The ID of the cluster that a data directory belongs to.
//!
//! A node stores the ID when it first receives a cluster's metadata, and from then on rejects nodes
//! that have another. The ID is stored apart from the metadata log. Otherwise a node that had lost
//! its log could join another cluster, and would delete its replicas because that cluster has not
//! assigned them. The ID is the name of an empty file, which is created atomically.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use tailwater_shards::{File, dir};
use uuid::Uuid;

use crate::ClusterError;

const FILE_PREFIX: &str = "cluster-id-";

/// A data directory's cluster ID. It changes only if an operator recovers the cluster after most
/// voters were lost, and is then the new [quorum's
/// ID](tailwater_metadata::ClusterImage::quorum_id).
pub(crate) struct StoredClusterId {
    dir: PathBuf,
    id: Cell<Option<Uuid>>,
}

impl StoredClusterId {
    /// Reads the ID from `dir`.
    pub(crate) async fn load(dir: &Path) -> Result<Self, ClusterError> {
        let entries = dir::list(dir).await;
        let entries = entries.map_err(|error| ClusterError::io(dir, error))?;
        let mut names = entries.iter().map(|entry| &entry.name);
        let id = names.find_map(|name| name.strip_prefix(FILE_PREFIX)?.parse().ok());
        Ok(Self {
            dir: dir.to_owned(),
            id: Cell::new(id),
        })
    }

    /// Returns the ID, or `None` if the directory has not joined a cluster yet.
    pub(crate) fn get(&self) -> Option<Uuid> {
        self.id.get()
    }

    /// Atomically and durably replaces the ID.
    pub(crate) async fn replace(&self, id: Uuid) -> Result<(), ClusterError> {
        // Forget the old ID, or `join` would reject the new one.
        if let Some(old) = self.id.take() {
            let from = self.dir.join(format!("{FILE_PREFIX}{old}"));
            let to = self.dir.join(format!("{FILE_PREFIX}{id}"));
            dir::rename(&from, &to)
                .await
                .map_err(|error| ClusterError::io(&from, error))?;
        }

        // `join` syncs the directory, and creates the file if there was none to rename.
        self.join(id).await
    }

    /// Makes `id` durable as the directory's cluster ID. Fails if the directory has another.
    pub(crate) async fn join(&self, id: Uuid) -> Result<(), ClusterError> {
        if let Some(local) = self.get().filter(|local| *local != id) {
            return Err(ClusterError::WrongCluster { local, remote: id });
        }

        // Sync the directory at every startup. After a kill, the file may be visible without being
        // durable.
        let path = self.dir.join(format!("{FILE_PREFIX}{id}"));
        let create = async {
            File::open_or_create(&path).await?.close().await;
            dir::sync(&self.dir).await
        };
        create
            .await
            .map_err(|error| ClusterError::io(&path, error))?;

        self.id.set(Some(id));
        Ok(())
    }
}

/// Formats a UUID as Kafka does: 22 characters of URL-safe base64 without padding.
pub(crate) fn kafka_format(id: Uuid) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(id)
}
