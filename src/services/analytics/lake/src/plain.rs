//! Writes a directory of plain Parquet files exactly once, for a sink without a table format.
//!
//! Readers see every file that ends in `.parquet`, and there is no log to commit to. So the sink
//! keeps its own numbered JSON files, its *commits*, below `_tailwater/`:
//!
//! 1. Files are uploaded to a staging directory, under names with the number of the commit that
//!    they are meant for.
//! 2. A create-only put of that numbered commit decides between writers. It holds the offsets and
//!    the final names.
//! 3. The files are renamed. Any writer can do or repeat this, and does so before it starts the
//!    next commit.
//!
//! Commits are never deleted, because a stale writer could then create one again.
//!
//! Each topic has its own commits. All share the numbered schemas, so that a column has the same
//! type in every file.
//!
//! The alternative is to record an offset range first, and have a retry write the same objects. But
//! a retry cannot reproduce them once records have been removed or the schema has changed.

use std::collections::BTreeMap;

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tailwater_client::stored_format::json_version;
use tailwater_source::{Fingerprints, Offsets};

use crate::committer::{Committer, FileChanges, SINK_STATE_FORMAT, TableOptions};
use crate::delta::schema;
use crate::error::{OrFatal, Result, conflict};
use crate::files::DataFile;
use crate::location::{CONCURRENT_REQUESTS, Location};

/// The number of abandoned staged files that one opening deletes.
const ABANDONED_FILES_MAX: usize = 10_000;
const SCHEMAS: &str = "_tailwater/schemas";

/// The content of one commit file.
#[derive(Serialize, Deserialize)]
struct PlainCommit {
    offsets: Offsets,
    #[serde(default)]
    fingerprints: Fingerprints,
    /// In Delta Lake's format.
    schema: Option<String>,
    partition_columns: Vec<String>,
    /// Final names by staged name.
    files: BTreeMap<String, String>,
}

impl PlainCommit {
    fn decode(name: &str, json: &[u8]) -> Result<Self> {
        SINK_STATE_FORMAT.check(json_version(json))?;
        serde_json::from_slice(json).or_fatal(&format!("read {name}"))
    }
}

/// The committer of plain Parquet files.
pub(crate) struct PlainCommitter {
    location: Location,
    options: TableOptions,
    /// The number of the last commit, or 0 if there is none.
    version: u64,
    offsets: Offsets,
    fingerprints: Fingerprints,
    schema: Option<SchemaRef>,
    /// The number of `schema` among the shared schemas, or 0 if there is none.
    schema_version: u64,
}

impl PlainCommitter {
    pub(crate) async fn open(location: Location, options: TableOptions) -> Result<Self> {
        location.check_conditional_writes().await?;
        let mut this = Self {
            location,
            options,
            version: 0,
            offsets: Offsets::new(),
            fingerprints: Fingerprints::new(),
            schema: None,
            schema_version: 0,
        };

        // Find the last commit.
        let commits = this.internal_name("commits");
        this.location
            .list(&commits, |name, _| {
                this.version = this.version.max(version_of(name).unwrap_or(0))
            })
            .await?;

        // Finish that commit, in case its writer crashed, and continue from its state.
        if this.version > 0 {
            let name = this.commit_name(this.version);
            let commit = PlainCommit::decode(&name, &this.location.get(&name).await?)?;
            this.recover(commit.files).await?;
            this.options
                .check_partition_names(&commit.partition_columns)?;
            this.schema = commit
                .schema
                .map(|text| schema::parse(&text))
                .transpose()?
                .map(Into::into);
            this.offsets = commit.offsets;
            this.fingerprints = commit.fingerprints;
        }

        this.load_shared_schema().await?;
        Ok(this)
    }

    /// Adopts the latest shared schema, if there is one.
    async fn load_shared_schema(&mut self) -> Result<()> {
        let mut latest = 0;
        self.location
            .list(SCHEMAS, |name, _| {
                latest = latest.max(version_of(name).unwrap_or(0))
            })
            .await?;
        if latest > 0 {
            let text = self.location.get(&schema_name(latest)).await?;
            self.schema = Some(schema::parse(&String::from_utf8_lossy(&text))?.into());
            self.schema_version = latest;
        }
        Ok(())
    }

    /// Finishes the last commit, and deletes staged files that can no longer be committed.
    async fn recover(&self, mut committed: BTreeMap<String, String>) -> Result<()> {
        // Classify the staged files. Those that the last commit names still need their rename. Any
        // other file for this or an earlier commit has lost to another writer, or was left by a
        // crash.
        let mut unpublished = BTreeMap::new();
        let mut abandoned = Vec::new();
        let classify = |name: &str, _: &_| {
            if let Some((staged, published)) = committed.remove_entry(name) {
                unpublished.insert(staged, published);
            } else if version_of(name).is_some_and(|version| version <= self.version)
                && abandoned.len() < ABANDONED_FILES_MAX
            {
                abandoned.push(self.staged_name(name));
            }
        };
        self.location
            .list(&self.internal_name("staging"), classify)
            .await?;

        self.publish(unpublished).await?;
        let delete = |name: String| async move { self.location.delete(&name).await };
        stream::iter(abandoned)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_REQUESTS, delete)
            .await
    }

    /// Renames staged files to their final names, where readers see them.
    async fn publish(&self, files: BTreeMap<String, String>) -> Result<()> {
        let rename = |(from, to): (String, String)| async move {
            self.location.rename(&self.staged_name(&from), &to).await
        };
        stream::iter(files)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_REQUESTS, rename)
            .await
    }

    fn internal_name(&self, name: &str) -> String {
        format!("_tailwater/{}/{name}", self.options.source)
    }

    fn commit_name(&self, version: u64) -> String {
        self.internal_name(&format!("commits/{version:020}.json"))
    }

    fn staged_name(&self, name: &str) -> String {
        self.internal_name(&format!("staging/{name}"))
    }

    fn staging_key(&self, file: &DataFile) -> String {
        format!("{}.{}", self.version + 1, file.id)
    }
}

fn schema_name(version: u64) -> String {
    format!("{SCHEMAS}/{version:020}.json")
}

/// Returns the number that starts the name of a commit, a schema or a staged file.
fn version_of(name: &str) -> Option<u64> {
    let (version, _) = name.split_once('.')?;
    version
        .parse()
        .ok()
        .filter(|version| *version < u64::MAX / 2)
}

#[async_trait]
impl Committer for PlainCommitter {
    fn offsets(&self) -> Offsets {
        self.offsets.clone()
    }

    fn fingerprints(&self) -> Fingerprints {
        self.fingerprints.clone()
    }

    fn set_fingerprints(&mut self, fingerprints: Fingerprints) {
        self.fingerprints = fingerprints;
    }

    fn schema(&self) -> Option<SchemaRef> {
        self.schema.clone()
    }

    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        let version = self.schema_version + 1;
        let text = schema::format(schema.fields())?;
        if self
            .location
            .create(&schema_name(version), text.into())
            .await?
        {
            self.schema = Some(schema);
            self.schema_version = version;
            return Ok(());
        }

        // Another writer has created this version, so use its schema.
        self.load_shared_schema().await?;
        if self.schema_version < version {
            return Err(conflict());
        }
        Ok(())
    }

    async fn upload(&self, file: &DataFile, bytes: Bytes) -> Result<()> {
        self.location
            .put(&self.staged_name(&self.staging_key(file)), bytes)
            .await
    }

    async fn commit(&mut self, changes: FileChanges, offsets: &Offsets) -> Result<()> {
        let commit = PlainCommit {
            offsets: offsets.clone(),
            fingerprints: self.fingerprints.clone(),
            schema: self
                .schema
                .as_ref()
                .map(|columns| schema::format(columns.fields()))
                .transpose()?,
            partition_columns: self.options.partition_names(),
            files: changes
                .added
                .iter()
                .map(|file| (self.staging_key(file), self.options.hive_name(file)))
                .collect(),
        };
        let bytes = serde_json::to_vec(&commit).or_fatal("encode the commit")?;

        // If the previous commit is gone, the next number may be free only because the table's
        // files were deleted.
        if self.version > 0
            && !self
                .location
                .exists(&self.commit_name(self.version))
                .await?
        {
            return Err(conflict());
        }
        let name = self.commit_name(self.version + 1);
        if !self.location.create(&name, bytes.into()).await? {
            return Err(conflict());
        }

        self.version += 1;
        self.offsets = commit.offsets;
        self.publish(commit.files).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_of_a_newer_format_is_rejected() {
        let current = br#"{"offsets": {}, "partition_columns": [], "files": {}}"#;
        assert!(PlainCommit::decode("1.json", current).is_ok());

        let newer = PlainCommit::decode("1.json", br#"{"format_version": 2}"#);
        assert!(newer.is_err_and(|error| error.to_string().contains("format version 2")));
    }
}
