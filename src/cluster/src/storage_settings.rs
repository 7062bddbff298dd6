//! The storage settings that all nodes of a cluster should share: the object storage bucket, and
//! whether data is encrypted.
//!
//! Nodes send each other their [`StorageSettings`] when they identify themselves. Any difference is
//! logged. A starting node also stops if its settings conflict with those of most voters.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A node's bucket and encryption settings, which it compares with those of the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageSettings {
    bucket: Option<String>,
    is_encrypted: bool,
}

impl StorageSettings {
    /// Describes a node with the given `--remote-storage` URL, whose query parameters may differ
    /// between nodes.
    pub fn new(bucket_url: Option<&str>, is_encrypted: bool) -> Self {
        let location = bucket_url.and_then(|url| url.split('?').next());
        Self {
            bucket: location.map(|url| url.trim_end_matches('/').to_owned()),
            is_encrypted,
        }
    }

    /// Returns whether a node with these settings must not join nodes with those of `cluster`.
    /// `is_new` says whether the node has no data yet.
    ///
    /// Settings conflict if both sides have a bucket and differ in any way, or if a new node
    /// without encryption joins an encrypted cluster. Other differences are allowed, because they
    /// occur while a bucket or encryption is introduced one node at a time.
    pub(crate) fn conflicts_with(&self, cluster: &Self, is_new: bool) -> bool {
        let both_upload = self.bucket.is_some() && cluster.bucket.is_some();
        let would_weaken_encryption = is_new && cluster.is_encrypted && !self.is_encrypted;
        (both_upload && self != cluster) || would_weaken_encryption
    }
}

impl fmt::Display for StorageSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.bucket {
            Some(url) => write!(f, "--remote-storage {}", url.escape_debug())?,
            None => f.write_str("no --remote-storage")?,
        }
        f.write_str(if self.is_encrypted {
            " and an --encryption-key"
        } else {
            " and no --encryption-key"
        })
    }
}
