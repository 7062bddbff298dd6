//! The data files of an Iceberg snapshot, with the rows that position deletes remove from each.
//!
//! Manifests and delete files never change. A listing therefore reuses what the previous one has
//! read, and a commit costs the next listing only the files that it has added.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use iceberg::spec::{
    DataContentType, DataFile, DataFileFormat, Datum, ManifestFile, PrimitiveLiteral, Struct,
    TableMetadata,
};
use roaring::RoaringBitmap;
use tailwater_jobs::JobError;

use super::manifests;
use super::position_deletes::{self, Positions};
use crate::committer::{STORED_FILES_MAX, StoredFile, too_many_files};
use crate::error::{Result, blocking, conflict};
use crate::files::Bounds;
use crate::location::{CONCURRENT_REQUESTS, Location};
use crate::scan::FileReader;

/// A partition as Iceberg identifies it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct TablePartition {
    pub spec_id: i32,
    pub values: Struct,
}

/// A manifest's entry for a data file or a position delete file.
pub(super) struct ListedFile {
    /// The file, without deleted rows.
    pub stored: Arc<StoredFile>,
    pub is_data: bool,
    /// The URL of the manifest.
    pub manifest: Arc<str>,
    /// A delete file applies to the data files whose number is not higher than its own.
    pub sequence_number: i64,
    pub partition: TablePartition,
}

/// A position delete file and its content.
pub(super) struct DeleteFile {
    pub listed: Arc<ListedFile>,
    pub positions: Arc<Positions>,
}

/// A data file and what applies to it.
struct LiveFile {
    listed: Arc<ListedFile>,
    /// The content of the delete files that have rows of this file.
    deletes: Vec<Arc<Positions>>,
    /// The file with those rows deleted.
    stored: Arc<StoredFile>,
}

/// The files of one snapshot.
#[derive(Default)]
pub(super) struct FileListing {
    /// `None` if the table has no snapshot.
    pub snapshot_id: Option<i64>,
    /// The live entries of each manifest, by its URL.
    manifests: HashMap<String, Vec<Arc<ListedFile>>>,
    data_files: BTreeMap<String, LiveFile>,
    pub delete_files: BTreeMap<String, DeleteFile>,
}

impl FileListing {
    /// Lists the current snapshot of `table`, of which `self` has listed an earlier one or none.
    pub(super) async fn refresh(
        self: &Arc<Self>,
        location: &Location,
        table: &TableMetadata,
    ) -> Result<Arc<Self>> {
        let Some(snapshot) = table.current_snapshot() else {
            return Ok(Arc::default());
        };
        if self.snapshot_id == Some(snapshot.snapshot_id()) {
            return Ok(Arc::clone(self));
        }

        let mut list = manifests::read_list(location, snapshot).await?;
        list.retain(manifests::has_live_files);
        let key_id = table
            .current_schema()
            .field_id_by_name(tailwater_table::KEY);
        let manifests = self.read_manifests(location, list, key_id).await?;
        let delete_files = self.read_delete_files(location, &manifests).await?;

        let mut next = Self {
            snapshot_id: Some(snapshot.snapshot_id()),
            manifests,
            data_files: BTreeMap::new(),
            delete_files,
        };
        let previous = Arc::clone(self);
        blocking(move || {
            next.collect_data_files()?;
            next.apply_deletes(&previous);
            Ok(Arc::new(next))
        })
        .await
    }

    pub(super) fn stored_files(&self) -> Vec<Arc<StoredFile>> {
        let files = self.data_files.values();
        files.map(|file| Arc::clone(&file.stored)).collect()
    }

    /// Returns the entry of a data file from [`Self::stored_files`].
    pub(super) fn entry_of(&self, file: &StoredFile) -> Result<&Arc<ListedFile>> {
        let live = self.data_files.get(&file.name).ok_or_else(conflict)?;
        Ok(&live.listed)
    }

    /// Returns whether the rows that `delete_file` has for the data file `name` are in effect.
    pub(super) fn applies(&self, delete_file: &DeleteFile, name: &str) -> bool {
        self.data_files
            .get(name)
            .is_some_and(|data| data.listed.sequence_number <= delete_file.listed.sequence_number)
    }

    /// Returns the entries of the manifests in `list`, and reads only the unknown ones.
    async fn read_manifests(
        &self,
        location: &Location,
        list: Vec<ManifestFile>,
        key_id: Option<i32>,
    ) -> Result<HashMap<String, Vec<Arc<ListedFile>>>> {
        let mut reads = stream::iter(list)
            .map(|manifest| async move {
                let entries = match self.manifests.get(&manifest.manifest_path) {
                    Some(known) => known.clone(),
                    None => read_entries(location, &manifest, key_id).await?,
                };
                Ok::<_, JobError>((manifest.manifest_path, entries))
            })
            .buffered(CONCURRENT_REQUESTS)
            .boxed();

        let mut manifests = HashMap::new();
        let mut file_count = 0;
        while let Some((url, entries)) = reads.try_next().await? {
            file_count += entries.len();
            if file_count > STORED_FILES_MAX {
                return Err(too_many_files());
            }
            manifests.insert(url, entries);
        }
        Ok(manifests)
    }

    /// Returns the delete files in `manifests`, and reads only the unknown ones.
    async fn read_delete_files(
        &self,
        location: &Location,
        manifests: &HashMap<String, Vec<Arc<ListedFile>>>,
    ) -> Result<BTreeMap<String, DeleteFile>> {
        let mut delete_files = BTreeMap::new();
        let mut insert = |listed: Arc<ListedFile>, positions| {
            let name = listed.stored.name.clone();
            delete_files.insert(name, DeleteFile { listed, positions });
        };

        let mut unknown = Vec::new();
        for listed in manifests.values().flatten() {
            if listed.is_data {
                continue;
            }
            match self.delete_files.get(&listed.stored.name) {
                Some(known) => insert(Arc::clone(listed), Arc::clone(&known.positions)),
                None => unknown.push(Arc::clone(listed)),
            }
        }

        let files = unknown.iter().map(|listed| Arc::clone(&listed.stored));
        let mut readers = FileReader::open_all(location, files.collect());
        for listed in unknown {
            let reader = readers.try_next().await?.ok_or_else(conflict)?;
            let positions = position_deletes::read(location, &reader).await?;
            insert(listed, Arc::new(positions));
        }
        Ok(delete_files)
    }

    fn collect_data_files(&mut self) -> Result<()> {
        for listed in self.manifests.values().flatten() {
            if !listed.is_data {
                continue;
            }
            let name = &listed.stored.name;
            let file = LiveFile {
                listed: Arc::clone(listed),
                deletes: Vec::new(),
                stored: Arc::clone(&listed.stored),
            };
            if self.data_files.insert(name.clone(), file).is_some() {
                return Err(JobError::Fatal(format!(
                    "the table lists {name} twice; rewrite the table with another engine"
                )));
            }
        }
        Ok(())
    }

    /// Sets the deleted rows of each data file. Those of `previous` are reused if a file still has
    /// the same delete files.
    fn apply_deletes(&mut self, previous: &Self) {
        for delete_file in self.delete_files.values() {
            for name in delete_file.positions.keys() {
                if self.applies(delete_file, name)
                    && let Some(data) = self.data_files.get_mut(name)
                {
                    data.deletes.push(Arc::clone(&delete_file.positions));
                }
            }
        }

        for (name, file) in &mut self.data_files {
            if let Some(old) = previous.data_files.get(name)
                && old
                    .deletes
                    .iter()
                    .map(Arc::as_ptr)
                    .eq(file.deletes.iter().map(Arc::as_ptr))
            {
                file.stored = Arc::clone(&old.stored);
            } else if !file.deletes.is_empty() {
                let mut deleted = RoaringBitmap::new();
                for positions in &file.deletes {
                    deleted |= &positions[name];
                }
                file.stored = Arc::new(file.stored.without_rows(&deleted));
            }
        }
    }
}

/// Reads the live entries of a manifest. `key_id` is the field ID of `_key`.
async fn read_entries(
    location: &Location,
    manifest: &ManifestFile,
    key_id: Option<i32>,
) -> Result<Vec<Arc<ListedFile>>> {
    let url: Arc<str> = manifest.manifest_path.as_str().into();
    let spec_id = manifest.partition_spec_id;
    let content = manifests::read(location, manifest).await?;

    let mut entries = Vec::new();
    for entry in content.entries().iter().filter(|entry| entry.is_alive()) {
        let file = &entry.data_file;
        check_support(file)?;
        let stored = StoredFile {
            name: location.name_of(file.file_path())?.to_owned(),
            size_bytes: file.file_size_in_bytes(),
            rows: file.record_count(),
            partition: format!("{spec_id} {:?}", file.partition().fields()),
            key_bounds: key_id.and_then(|id| key_bounds(file, id)),
            ..StoredFile::default()
        };
        entries.push(Arc::new(ListedFile {
            stored: Arc::new(stored),
            is_data: file.content_type() == DataContentType::Data,
            manifest: Arc::clone(&url),
            // An entry without its own number inherits that of its manifest.
            sequence_number: entry.sequence_number.unwrap_or(manifest.sequence_number),
            partition: TablePartition {
                spec_id,
                values: file.partition().clone(),
            },
        }));
    }
    Ok(entries)
}

/// Rejects a file that a sink cannot read or apply. To ignore it could restore deleted rows.
fn check_support(file: &DataFile) -> Result<()> {
    let problem = if file.content_type() == DataContentType::EqualityDeletes {
        "has equality deletes, and sinks apply only position deletes"
    } else if file.file_format() != DataFileFormat::Parquet {
        "is not a Parquet file"
    } else {
        return Ok(());
    };
    Err(JobError::Fatal(format!(
        "cannot change the table's rows: {} {problem}; compact the table with another engine \
         until that file is gone, and resume the sink",
        file.file_path()
    )))
}

/// Returns a file's bounds of the key column `id`, unless that has nulls.
fn key_bounds(file: &DataFile, id: i32) -> Option<Bounds<String>> {
    let text = |bound: &Datum| match bound.literal() {
        PrimitiveLiteral::String(text) => Some(text.clone()),
        _ => None,
    };
    if file.null_value_counts().get(&id) != Some(&0) {
        return None;
    }
    let lower = text(file.lower_bounds().get(&id)?)?;
    let upper = text(file.upper_bounds().get(&id)?)?;
    Some(Bounds { lower, upper })
}
