//! The trait through which a sink commits Parquet files to an Iceberg, Delta Lake or plain Parquet
//! table.
//!
//! The sink's writer sets a schema, calls [`Committer::upload`] for each file, and then calls
//! [`Committer::commit`] with the files and the topic's next offsets. A sink that replaces files
//! first lists them with [`Committer::files`]. One such sink is a *merge*, which keeps the latest
//! row of each key. It can also delete single rows of a file, which each format records in its own
//! way: as position deletes in Iceberg, and as deletion vectors in Delta Lake.
//!
//! A commit also stores *fingerprints*, which include a checksum of the last record of each
//! partition. They reveal a log that was truncated and has grown again.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use bytes::Bytes;
use roaring::RoaringBitmap;
use tailwater_client::stored_format::StoredFormat;
use tailwater_jobs::JobError;
use tailwater_source::{Fingerprints, Offsets};
use uuid::Uuid;

use crate::error::Result;
use crate::files::{Bounds, DataFile};
use crate::location::Location;
use crate::partitioning::PartitionField;

/// The format of all that sinks keep in a table besides its rows, such as their offsets. A table
/// that names no version has version 1.
pub(crate) const SINK_STATE_FORMAT: StoredFormat = StoredFormat::new("the sink's state", 1);

/// Maximum attempts of a commit that conflicts with unrelated commits, such as compactions.
pub(crate) const COMMIT_ATTEMPTS_MAX: usize = 5;

/// Maximum number of data files in a table from which a sink removes files.
pub(crate) const STORED_FILES_MAX: usize = 200_000;

/// The table property in which a merge stores, as JSON, its evidence that no key has moved between
/// the topic's partitions.
pub(crate) const KEY_STATE_PROPERTY: &str = "tailwater.keys";

pub(crate) fn too_many_files() -> JobError {
    JobError::Fatal(format!(
        "the table has more than {STORED_FILES_MAX} data files; compact it with another engine"
    ))
}

pub(crate) fn only_appends() -> JobError {
    JobError::Invalid(
        "--mode merge, --mode overwrite and --compact need --iceberg or --delta".to_owned(),
    )
}

/// A data file that is part of a table.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredFile {
    /// The name below the table's location.
    pub name: String,
    pub size_bytes: u64,
    /// The number of rows, or 0 if a Delta writer has not recorded it.
    pub rows: u64,
    /// A text that the files of one partition share.
    pub partition: String,
    /// The names and values of the partition columns that are not in the file.
    pub constants: Vec<(String, Option<String>)>,
    /// The lowest and highest `_key`, if they are known and the column has no nulls.
    pub key_bounds: Option<Bounds<String>>,
    /// The positions of the rows that readers skip. The first row has position 0.
    pub deleted: RoaringBitmap,
}

impl StoredFile {
    /// Returns this file with further rows deleted.
    pub(crate) fn without_rows(&self, rows: &RoaringBitmap) -> Self {
        let mut file = self.clone();
        file.deleted |= rows;

        // Another engine may have recorded positions that the file does not have.
        if let Ok(end @ 1..) = u32::try_from(file.rows) {
            file.deleted.remove_range(end..);
        }
        file
    }

    /// Estimates the size of the rows that are not deleted.
    pub(crate) fn live_bytes(&self) -> u64 {
        if self.rows == 0 {
            return self.size_bytes;
        }
        let live_rows = self.rows.saturating_sub(self.deleted.len());
        let bytes = u128::from(self.size_bytes) * u128::from(live_rows) / u128::from(self.rows);
        bytes as u64
    }
}

/// The rows that a commit deletes from a file that stays in the table.
#[derive(Debug, Clone)]
pub(crate) struct RowDeletes {
    pub file: Arc<StoredFile>,
    /// The positions of rows that were not deleted before.
    pub rows: RoaringBitmap,
}

/// The place of a table's data files, for work that runs apart from the committer.
#[derive(Clone)]
pub(crate) struct FileStore {
    pub location: Location,
    pub options: TableOptions,
    /// The format's rule for the name of a new file.
    pub naming: fn(&TableOptions, &DataFile) -> String,
    /// A directory for the sink's own files, which readers and other engines' cleanups skip.
    pub private_directory: &'static str,
}

impl FileStore {
    /// Returns the name of a new file below the location.
    pub(crate) fn name_of(&self, file: &DataFile) -> String {
        (self.naming)(&self.options, file)
    }
}

/// The kind of a commit. All but an append require that the table has not changed since
/// [`Committer::files`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Append,
    Merge,
    /// All files are removed.
    Overwrite,
    /// The table's rows stay the same.
    Compact,
}

/// The files that one commit adds and removes.
pub(crate) struct FileChanges {
    pub operation: Operation,
    pub added: Vec<DataFile>,
    pub removed: Vec<Arc<StoredFile>>,
    /// Empty unless the committer [deletes rows](Committer::deletes_rows).
    pub deletes: Vec<RowDeletes>,
}

impl FileChanges {
    /// Returns a commit that changes no files.
    pub(crate) fn new(operation: Operation) -> Self {
        Self {
            operation,
            added: Vec::new(),
            removed: Vec::new(),
            deletes: Vec::new(),
        }
    }

    /// Returns a commit that removes the files `removed`.
    pub(crate) fn removing(operation: Operation, removed: Vec<Arc<StoredFile>>) -> Self {
        Self {
            removed,
            ..Self::new(operation)
        }
    }
}

/// Evidence that a table has returned to an earlier version since the sink's last commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rollback {
    /// Some of the commits since then could not be read.
    Possible,
    Certain,
}

impl Rollback {
    pub(crate) fn warning(self) -> String {
        let event = match self {
            Self::Possible => {
                "other writers' commits were too many or too old to search for a RESTORE; if there \
                 was one, the table was rolled back"
            }
            Self::Certain => "the table was rolled back",
        };
        format!(
            "{event}, but not the sink's offsets, so the records of any undone commits are \
             missing; to load them again, use a new table"
        )
    }
}

/// The commit protocol of a table format. A committer is not used again after a cancelled call or
/// an error, other than the conflict of a compaction.
#[async_trait]
pub(crate) trait Committer: Send + Sync {
    /// Returns the topic's offsets as of the opening or this committer's last commit.
    fn offsets(&self) -> Offsets;

    /// Returns the fingerprints of a table that has just been opened. They may be older than the
    /// offsets, if a version of the sink that ignores them has committed since.
    fn fingerprints(&self) -> Fingerprints;

    /// Sets the fingerprints that the following commits store.
    fn set_fingerprints(&mut self, fingerprints: Fingerprints);

    /// Returns the schema that rows must have, or `None` if the table does not exist.
    fn schema(&self) -> Option<SchemaRef>;

    /// Sets the first schema, or a schema that adds or widens columns of [`Self::schema`]. It is
    /// stored with the next commit at the latest. If another writer was faster, [`Self::schema`]
    /// can become that writer's schema instead.
    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()>;

    /// Returns the [`KEY_STATE_PROPERTY`] of a table that has just been opened, or an empty string.
    fn key_state(&self) -> String {
        String::new()
    }

    /// Sets the [`KEY_STATE_PROPERTY`] with the next commit. The table must have a schema, and
    /// [`Self::set_schema`] must not be called before that commit.
    fn set_key_state(&mut self, _json: String) {}

    /// Returns the rollback that the opening, or a commit since the last call, has found.
    fn take_rollback(&mut self) -> Option<Rollback> {
        None
    }

    /// Replaces storage credentials that could expire during the next uploads.
    async fn renew_credentials(&mut self) -> Result<()> {
        Ok(())
    }

    /// Stores a file where readers do not see it yet.
    async fn upload(&self, file: &DataFile, bytes: Bytes) -> Result<()>;

    /// Returns whether the table has no commit of [`TableOptions::overwriting_job`] yet.
    fn must_overwrite(&self) -> bool {
        false
    }

    /// Returns whether commits may delete single rows. Otherwise their files must be rewritten.
    fn deletes_rows(&self) -> bool {
        false
    }

    /// Returns the place of the table's data files, unless that is not known before its creation.
    fn store(&self) -> Option<FileStore> {
        None
    }

    /// Returns the table's location and its current data files. It reads only the metadata and the
    /// deletes that are new since the last call.
    async fn files(&mut self) -> Result<(Location, Vec<Arc<StoredFile>>)> {
        Err(only_appends())
    }

    /// Atomically changes the files and stores `offsets`, if the table still has [`Self::offsets`].
    /// After an error the commit may or may not take effect, so the files must not be deleted.
    async fn commit(&mut self, changes: FileChanges, offsets: &Offsets) -> Result<()>;

    /// Checks that the table has kept the last commit. Only a catalog can acknowledge a commit and
    /// then overwrite it.
    async fn verify(&mut self) -> Result<()> {
        Ok(())
    }
}

/// The settings that all committers need.
#[derive(Debug, Clone)]
pub(crate) struct TableOptions {
    /// The key of the offsets in the table, `TOPIC.HISTORY_ID`. The history ID changes when the
    /// topic is recreated or fails over to another cluster. The key does not name the job, so a new
    /// job continues from the same offsets.
    pub source: String,
    pub partitioning: Vec<PartitionField>,
    /// Whether [`Committer::files`] may be called.
    pub removes_files: bool,
    /// The ID of the job, if its first commit replaces all rows.
    pub overwriting_job: Option<Uuid>,
    /// Whether the sink wants to delete single rows, which the table may not allow.
    pub deletes_rows: bool,
    /// Whether this is the staging table of a reload, which only sinks read. Its columns may have
    /// any type, and its partitions have no directories.
    pub is_staging: bool,
}

impl TableOptions {
    /// Returns the key that marks a table as overwritten by this job.
    pub(crate) fn overwrite_marker(&self) -> Option<String> {
        self.overwriting_job
            .map(|id| format!("tailwater.overwritten-by.{id}"))
    }

    pub(crate) fn partition_names(&self) -> Vec<String> {
        self.partitioning.iter().map(PartitionField::name).collect()
    }

    /// Checks the partition fields of an existing table.
    pub(crate) fn check_partition_names(&self, found: &[String]) -> Result<()> {
        match self.partition_names() {
            wanted if wanted == found => Ok(()),
            wanted => Err(JobError::Fatal(format!(
                "the table is partitioned by {found:?} and the sink by {wanted:?}; create the \
                 sink with a matching --partition-by"
            ))),
        }
    }

    /// Returns a file's name in a Hive-style layout.
    pub(crate) fn hive_name(&self, file: &DataFile) -> String {
        if self.is_staging {
            return format!("{}.parquet", file.id);
        }
        let fields = self.partitioning.iter().zip(&file.partition);
        let directories: String = fields
            .map(|(by, value)| by.directory(value) + "/")
            .collect();
        format!("{directories}{}.parquet", file.id)
    }
}
