//! Collects a sink's rows as the data files of a table's next commit.
//!
//! [`TableOutput`] encodes rows into Parquet files in memory, and uploads them when they grow
//! large. Readers see none of them before [`TableOutput::commit`], which hands them to the
//! [`Committer`] of the table's format. A *partition* here is one of the table's, not of the
//! topic's.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use parquet::basic::{Compression, GzipLevel, ZstdLevel};
use tailwater_analytics_api::{SinkCompression, SinkSpec};
use tailwater_service::is_memory_short;
use tailwater_source::Offsets;

use crate::committer::{Committer, FileChanges, Operation, STORED_FILES_MAX, too_many_files};
use crate::error::{OrFatal, Result, blocking, conflict};
use crate::files::{DataFile, FileSet, PartitionedBatch};
use crate::location::CONCURRENT_REQUESTS;
use crate::merge::Reload;
use crate::rows::RowOptions;

/// The size at which unfinished files are uploaded.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// The size at which the writer asks for a commit. It is below `BUFFER_BYTES_MAX`, so that the
/// commit usually comes first. An upload in the middle of a chunk of records would leave the rest
/// of the chunk in a small file.
pub(crate) const COMMIT_BYTES: usize = BUFFER_BYTES_MAX / 4 * 3;
/// The size at which the writer asks for a commit while memory is short.
const LOW_MEMORY_COMMIT_BYTES: usize = BUFFER_BYTES_MAX / 16;
/// The number of files at which the writer asks for a commit.
const FILES_MAX: usize = 1000;

/// An encoder and uploader of rows. One thread encodes a batch while the caller prepares the next.
pub(crate) struct TableOutput {
    /// The committer of the table, or of the staging table during a reload.
    pub committer: Box<dyn Committer>,
    pub reload: Option<Reload>,
    pub options: Arc<RowOptions>,
    pub compression: Compression,
    /// The task that adds the latest batch to the unfinished files.
    encoding: Option<BoxFuture<'static, Result<FileSet>>>,
    uploaded: Vec<DataFile>,
    /// Whether the sink should commit soon.
    pub is_full: bool,
    /// The names of the files that the last commit has added.
    pub last_added: BTreeSet<String>,
    /// The size of the files that merges and compactions have replaced.
    pub rewritten_bytes: u64,
}

impl TableOutput {
    pub(crate) fn new(
        spec: &SinkSpec,
        committer: Box<dyn Committer>,
        options: Arc<RowOptions>,
    ) -> Self {
        Self {
            committer,
            reload: None,
            options,
            compression: match spec.compression {
                SinkCompression::Zstd => Compression::ZSTD(ZstdLevel::default()),
                SinkCompression::Snappy => Compression::SNAPPY,
                SinkCompression::Gzip => Compression::GZIP(GzipLevel::default()),
                SinkCompression::Lz4 => Compression::LZ4_RAW,
                SinkCompression::None => Compression::UNCOMPRESSED,
            },
            encoding: None,
            uploaded: Vec::new(),
            is_full: false,
            last_added: BTreeSet::new(),
            rewritten_bytes: 0,
        }
    }

    pub(crate) fn schema(&self) -> Result<SchemaRef> {
        self.committer.schema().ok_or_else(conflict)
    }

    /// Returns whether rows go to a staging table, which readers do not see.
    pub(crate) fn is_reloading(&self) -> bool {
        self.reload.is_some()
    }

    /// Adds rows that have all of the table's columns.
    pub(crate) async fn write(&mut self, batch: RecordBatch) -> Result<()> {
        if self.uploaded.len() > STORED_FILES_MAX {
            return Err(too_many_files());
        }
        if batch.num_rows() == 0 {
            return Ok(());
        }

        let options = Arc::clone(&self.options);
        let rows = blocking(move || options.partition_all(batch)).await?;
        self.encode(rows).await
    }

    /// Commits `changes` together with all rows since the last call.
    pub(crate) async fn commit(
        &mut self,
        mut changes: FileChanges,
        offsets: &Offsets,
    ) -> Result<()> {
        self.flush().await?;
        self.is_full = false;
        changes.added.append(&mut self.uploaded);

        self.last_added.clear();
        if let Some(store) = self.committer.store() {
            let names = changes.added.iter().map(|file| store.name_of(file));
            self.last_added.extend(names);
        }
        let mut rewritten_bytes = 0;
        if changes.operation != Operation::Overwrite {
            let sizes = changes.removed.iter().map(|file| file.size_bytes);
            rewritten_bytes = sizes.fold(0, u64::saturating_add);
        }

        self.committer.commit(changes, offsets).await?;
        self.rewritten_bytes = self.rewritten_bytes.saturating_add(rewritten_bytes);
        Ok(())
    }

    /// Waits for the encoding task, and takes the unfinished files.
    async fn take_files(&mut self) -> Result<FileSet> {
        match self.encoding.take() {
            Some(encoding) => encoding.await,
            None => Ok(FileSet::new(self.compression)),
        }
    }

    /// Starts to add rows to the unfinished files, once the previous batch is encoded.
    pub(crate) async fn encode(&mut self, mut rows: PartitionedBatch) -> Result<()> {
        self.options.omit_partition_columns(&mut rows.batch);
        let mut files = self.take_files().await?;

        // Ask for a commit if there are many files or many bytes.
        let file_count = self.uploaded.len() + files.file_count().max(rows.partitions.len());
        let size_bytes = files.size_bytes();
        self.is_full |= file_count >= FILES_MAX || size_bytes >= COMMIT_BYTES;
        self.is_full |= size_bytes >= LOW_MEMORY_COMMIT_BYTES && is_memory_short();

        if size_bytes >= BUFFER_BYTES_MAX {
            let full = std::mem::replace(&mut files, FileSet::new(self.compression));
            self.upload(full).await?;
        }

        self.encoding = Some(Box::pin(blocking(move || {
            files.push(rows).map(|()| files).or_fatal("encode Parquet")
        })));
        Ok(())
    }

    async fn upload(&mut self, files: FileSet) -> Result<()> {
        self.committer.renew_credentials().await?;
        let committer = &*self.committer;

        // Finish the files one at a time on a blocking thread, while earlier ones are uploaded.
        let finished = stream::try_unfold(files, |mut files| {
            blocking(move || {
                Ok(files
                    .pop()
                    .or_fatal("encode Parquet")?
                    .map(|file| (file, files)))
            })
        });
        let uploads = finished.map_ok(|(file, bytes)| async move {
            committer.upload(&file, bytes).await.map(|()| file)
        });
        let uploaded: Vec<_> = uploads
            .try_buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await?;
        self.uploaded.extend(uploaded);
        Ok(())
    }

    /// Finishes and uploads the open files.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        let files = self.take_files().await?;
        self.upload(files).await
    }
}
