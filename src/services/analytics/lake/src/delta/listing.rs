//! The data files of a Delta Lake table, with the rows that their deletion vectors remove.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roaring::RoaringBitmap;
use tailwater_jobs::JobError;

use super::deletion_vectors::Descriptor;
use super::file_actions::{LoggedFile, LoggedFiles};
use crate::committer::StoredFile;
use crate::error::Result;
use crate::location::{CONCURRENT_REQUESTS, Location};

/// A file and the vector whose rows it has deleted.
struct ResolvedFile {
    vector: Descriptor,
    stored: Arc<StoredFile>,
}

/// The files whose vectors have been read or written, by name. A vector never changes, so it is
/// read at most once.
#[derive(Default)]
pub(super) struct FileListing {
    resolved: HashMap<String, ResolvedFile>,
}

impl FileListing {
    /// Returns `files` with their deleted rows, and forgets all other files.
    pub(super) async fn list(
        &mut self,
        location: &Location,
        files: &LoggedFiles,
    ) -> Result<Vec<Arc<StoredFile>>> {
        self.resolved.retain(|name, resolved| {
            let vector = files.get(name).and_then(|file| file.vector.as_ref());
            vector == Some(&resolved.vector)
        });

        let mut unread = Vec::new();
        for (name, file) in files {
            if let Some(vector) = &file.vector
                && !self.resolved.contains_key(name)
            {
                unread.push((Arc::clone(file), vector.clone()));
            }
        }
        let mut reads = stream::iter(unread)
            .map(|(file, vector)| async move {
                let rows = vector.read(location, &file.stored.name).await?;
                Ok::<_, JobError>((file, rows))
            })
            .buffer_unordered(CONCURRENT_REQUESTS)
            .boxed();
        while let Some((file, rows)) = reads.try_next().await? {
            self.remember(&file, &rows);
        }

        let stored = files
            .iter()
            .map(|(name, file)| match self.resolved.get(name) {
                Some(resolved) => Arc::clone(&resolved.stored),
                None => Arc::clone(&file.stored),
            });
        Ok(stored.collect())
    }

    /// Notes that the vector of `file` has these `rows`.
    pub(super) fn remember(&mut self, file: &LoggedFile, rows: &RoaringBitmap) {
        if let Some(vector) = file.vector.clone() {
            let stored = Arc::new(file.stored.without_rows(rows));
            self.resolved
                .insert(stored.name.clone(), ResolvedFile { vector, stored });
        }
    }
}
