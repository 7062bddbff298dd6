//! The *imports* of a link: the ACLs and quotas that it has copied from its source cluster. When
//! the source removes an entry, the link removes the local entry only if it is an import, so an
//! operator's own entries are safe.
//!
//! Imports are stored as *fingerprints* (64-bit hashes), in a configuration resource that has the
//! link's name and that clients cannot access.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::MetadataImage;
use crate::config::{ConfigResource, Overrides, ResourceKind};

/// The most entries of each [`ImportKind`] in one link, which limits the size of their metadata
/// record.
pub const IMPORTS_MAX: usize = 20_000;

/// A kind of entry that a link imports.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ImportKind {
    /// ACLs.
    Acls,
    /// Client quotas.
    Quotas,
}

impl ImportKind {
    /// Returns the key under which the entries are stored.
    pub fn name(self) -> &'static str {
        match self {
            Self::Acls => "acls",
            Self::Quotas => "quotas",
        }
    }

    /// Replaces this kind's fingerprints in the values of an [`imports_resource`].
    pub(crate) fn store(self, fingerprints: &BTreeSet<u64>, values: &mut Overrides) {
        let texts = Vec::from_iter(
            fingerprints
                .iter()
                .map(|fingerprint| format!("{fingerprint:x}")),
        );
        values.insert(self.name().to_owned(), texts.join(","));
    }
}

pub(crate) fn imports_resource(link: &str) -> ConfigResource {
    ConfigResource {
        kind: ResourceKind::LINK_IMPORTS,
        name: link.to_owned(),
    }
}

impl MetadataImage {
    /// Returns the fingerprints of the entries that a link has imported.
    pub fn link_imports(&self, link: &str, kind: ImportKind) -> BTreeSet<u64> {
        let stored = self
            .resource_overrides(&imports_resource(link))
            .and_then(|values| values.get(kind.name()));
        let texts = stored
            .into_iter()
            .flat_map(|list| list.split_terminator(','));
        texts
            .filter_map(|hex| u64::from_str_radix(hex, 16).ok())
            .collect()
    }
}
