//! The `write.caching` topics for which this node may have acknowledged records without syncing
//! them (safety rule 9 in `docs/internals/replication.md`).
//!
//! The metadata publisher adds a topic before any replica of it caches a record. After a crash, the
//! node's registration reports these topics, and the controller removes the node from their
//! eligible leader replicas (ELRs, KIP-966). The set is cleared after that registration, and by a
//! shutdown that has synced all records.
//!
//! Each topic is stored as the name of an empty file in the cluster directory, because creating a
//! file is atomic. A file that is no longer needed is harmless: it only costs the node its place in
//! that topic's ELRs after the next crash.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use tailwater_metadata::{MetadataImage, MetadataRecord, Topic};
use tailwater_shards::{File, dir};
use uuid::Uuid;

use crate::ClusterError;

const FILE_PREFIX: &str = "write-caching-";

/// A durable set of topic IDs. One task at a time may change it.
pub(crate) struct CachedTopics {
    dir: PathBuf,
    ids: RefCell<BTreeSet<Uuid>>,
}

impl CachedTopics {
    /// Reads the set from `dir`.
    pub(crate) async fn load(dir: &Path) -> Result<Self, ClusterError> {
        let entries = dir::list(dir).await;
        let entries = entries.map_err(|error| ClusterError::io(dir, error))?;
        let names = entries.iter().map(|entry| &entry.name);
        let ids = names.filter_map(|name| name.strip_prefix(FILE_PREFIX)?.parse().ok());
        Ok(Self {
            dir: dir.to_owned(),
            ids: RefCell::new(ids.collect()),
        })
    }

    pub(crate) fn ids(&self) -> BTreeSet<Uuid> {
        self.ids.borrow().clone()
    }

    /// Durably adds every `write.caching` topic of which broker `broker_id` has a replica in
    /// `image`. `changes` are the records since the last image, if they are known.
    pub(crate) async fn add_assigned(
        &self,
        image: &MetadataImage,
        changes: Option<&[MetadataRecord]>,
        broker_id: i32,
    ) -> Result<(), ClusterError> {
        let is_new = |topic: &&Topic| {
            let mut states = topic.states.iter();
            topic.config.write_caching
                && !self.ids.borrow().contains(&topic.id)
                && states.any(|state| state.replicas.contains(&broker_id))
        };
        let changed = changed_topics(image, changes).into_iter();
        let added: BTreeSet<Uuid> = changed.filter(is_new).map(|topic| topic.id).collect();
        if added.is_empty() {
            return Ok(());
        }

        // Drop the files of deleted topics, so that the set cannot grow without limit.
        self.remove_if(|id| image.topic_by_id(id).is_none()).await?;
        for id in &added {
            let path = self.path(*id);
            let created = File::open_or_create(&path).await;
            let file = created.map_err(|error| ClusterError::io(&path, error))?;
            file.close().await;
        }

        // Sync the directory, and only then count the topics as stored.
        self.sync().await?;
        self.ids.borrow_mut().extend(added);
        Ok(())
    }

    /// Durably empties the set.
    pub(crate) async fn clear(&self) -> Result<(), ClusterError> {
        if self.ids.borrow().is_empty() {
            return Ok(());
        }
        self.remove_if(|_| true).await?;
        self.sync().await
    }

    async fn remove_if(&self, is_removed: impl Fn(Uuid) -> bool) -> Result<(), ClusterError> {
        for id in self.ids().into_iter().filter(|id| is_removed(*id)) {
            self.ids.borrow_mut().remove(&id);
            let path = self.path(id);
            match dir::remove_file(&path).await {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(ClusterError::io(&path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn sync(&self) -> Result<(), ClusterError> {
        let synced = dir::sync(&self.dir).await;
        synced.map_err(|error| ClusterError::io(&self.dir, error))
    }

    fn path(&self, id: Uuid) -> PathBuf {
        self.dir.join(format!("{FILE_PREFIX}{id}"))
    }
}

/// Returns the topics whose replicas or configuration `changes` may have changed.
fn changed_topics<'a>(
    image: &'a MetadataImage,
    changes: Option<&[MetadataRecord]>,
) -> Vec<&'a Topic> {
    let all = || image.topics().map(|topic| &**topic).collect();
    let Some(changes) = changes else {
        return all();
    };

    let mut topics = Vec::new();
    for change in changes {
        match change {
            MetadataRecord::SetPartitionStates { id, .. }
            | MetadataRecord::SetTopicOverrides { id, .. } => {
                topics.extend(image.topic_by_id(*id).map(|topic| &**topic));
            }
            // A broker-wide setting can change the default of `write.caching` for every topic.
            MetadataRecord::SetBrokerValues { .. } | MetadataRecord::SetBrokerConfigs { .. } => {
                return all();
            }
            _ => {}
        }
    }
    topics
}
