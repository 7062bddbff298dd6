//! The interface of a table format.

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use bytes::Bytes;
use tailwater_jobs::JobError;
use tailwater_source::Offsets;

use crate::error::Result;
use crate::files::DataFile;
use crate::partitioning::PartitionField;

/// Maximum attempts of a commit that conflicts with unrelated ones, such as compactions.
pub(crate) const COMMIT_ATTEMPTS_MAX: usize = 5;

/// The commit protocol of a table format. A committer is not used again after an error or a cancelled call.
#[async_trait]
pub(crate) trait Committer: Send + Sync {
    /// Returns the topic's offsets as of the opening or this committer's last commit.
    fn offsets(&self) -> Offsets;

    /// Returns the schema that rows must have, or `None` if the table does not exist.
    fn schema(&self) -> Option<SchemaRef>;

    /// Sets the first schema, or one that adds or widens columns of [`Self::schema`]. It is stored with the next commit at the latest.
    /// If another writer was faster, [`Self::schema`] can become that writer's instead.
    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()>;

    /// Stores a file where readers do not see it yet.
    async fn upload(&self, file: &DataFile, bytes: Bytes) -> Result<()>;

    /// Atomically adds uploaded files and stores `offsets`, if the table still has [`Self::offsets`]. After an error the
    /// commit may or may not take effect, so the files must not be deleted.
    async fn commit(&mut self, files: Vec<DataFile>, offsets: &Offsets) -> Result<()>;

    /// Checks that the table has kept the last commit. Only a catalog can acknowledge one and then overwrite it.
    async fn verify(&mut self) -> Result<()> {
        Ok(())
    }
}

/// The settings that all committers need.
#[derive(Debug, Clone)]
pub(crate) struct TableOptions {
    /// The key of the offsets in the table, `TOPIC.TOPIC_ID`. It does not name the job, so a new job continues them.
    pub source: String,
    pub partitioning: Vec<PartitionField>,
}

impl TableOptions {
    pub(crate) fn partition_names(&self) -> Vec<String> {
        self.partitioning.iter().map(PartitionField::name).collect()
    }

    /// Checks the partition fields of an existing table.
    pub(crate) fn check_partition_names(&self, found: &[String]) -> Result<()> {
        match self.partition_names() {
            wanted if wanted == found => Ok(()),
            wanted => Err(JobError::Fatal(format!(
                "the table is partitioned by {found:?} and the sink by {wanted:?}; create the sink with a matching --partition-by"
            ))),
        }
    }

    /// Returns a file's name in a Hive-style layout.
    pub(crate) fn hive_name(&self, file: &DataFile) -> String {
        let fields = self.partitioning.iter().zip(&file.partition);
        let directories: String = fields
            .map(|(by, value)| by.directory(value) + "/")
            .collect();
        format!("{directories}{}.parquet", file.id)
    }
}
