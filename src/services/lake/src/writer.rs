//! A running sink: decodes records, encodes them as Parquet, and hands the files to a committer.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use parquet::basic::{Compression, GzipLevel, ZstdLevel};
use tailwater_analytics_api::{SinkCompression, SinkSpec};
use tailwater_jobs::{JobWriter, Rejection};
use tailwater_service::{is_memory_short, lock};
use tailwater_source::{Offsets, RecordChunk};

use crate::committer::Committer;
use crate::error::{OrFatal, Result, blocking};
use crate::files::{DataFile, FileSet, PartitionedBatch};
use crate::location::CONCURRENT_REQUESTS;
use crate::rows::RowDecoder;

/// The size at which unfinished files are uploaded.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// The number of files at which the writer asks for a commit.
const FILES_MAX: usize = 1000;
/// How often a commit is verified. The first time may be too soon to see a simultaneous commit.
const VERIFICATIONS: u8 = 2;

/// The writer of one sink. One thread encodes a batch while another decodes the next.
pub(crate) struct SinkWriter {
    committer: Box<dyn Committer>,
    decoder: Arc<Mutex<RowDecoder>>,
    compression: Compression,
    commit_interval: Duration,
    /// The task that adds the latest batch to the unfinished files.
    encoding: Option<BoxFuture<'static, Result<FileSet>>>,
    uploaded: Vec<DataFile>,
    is_full: bool,
    overflowed: u64,
    /// The calls of [`JobWriter::maintain`] that will still verify the last commit.
    verifications_left: u8,
}

impl SinkWriter {
    pub(crate) fn new(
        spec: &SinkSpec,
        committer: Box<dyn Committer>,
        decoder: RowDecoder,
    ) -> Result<Self> {
        let writer = Self {
            committer,
            decoder: Arc::new(Mutex::new(decoder)),
            compression: match spec.compression {
                SinkCompression::Zstd => Compression::ZSTD(ZstdLevel::default()),
                SinkCompression::Snappy => Compression::SNAPPY,
                SinkCompression::Gzip => Compression::GZIP(GzipLevel::default()),
                SinkCompression::Lz4 => Compression::LZ4_RAW,
                SinkCompression::None => Compression::UNCOMPRESSED,
            },
            commit_interval: Duration::from_millis(spec.commit_interval_ms),
            encoding: None,
            uploaded: Vec::new(),
            is_full: false,
            overflowed: 0,
            verifications_left: 0,
        };
        writer.use_table_schema()?;
        Ok(writer)
    }

    fn use_table_schema(&self) -> Result<()> {
        self.committer
            .schema()
            .map_or(Ok(()), |schema| lock(&self.decoder).set_schema(schema))
    }

    async fn take_files(&mut self) -> Result<FileSet> {
        match self.encoding.take() {
            Some(encoding) => encoding.await,
            None => Ok(FileSet::new(self.compression)),
        }
    }

    async fn encode(&mut self, rows: PartitionedBatch) -> Result<()> {
        let mut files = self.take_files().await?;
        self.is_full |=
            self.uploaded.len() + files.file_count().max(rows.partitions.len()) >= FILES_MAX;
        // The margin lets the commit come first, which avoids a small file with the rest of the chunk.
        self.is_full |= files.size_bytes() >= BUFFER_BYTES_MAX / 4 * 3;
        self.is_full |= files.size_bytes() >= BUFFER_BYTES_MAX / 16 && is_memory_short();
        if files.size_bytes() >= BUFFER_BYTES_MAX {
            self.upload(std::mem::replace(
                &mut files,
                FileSet::new(self.compression),
            ))
            .await?;
        }
        self.encoding = Some(Box::pin(blocking(move || {
            files.push(rows).map(|()| files).or_fatal("encode Parquet")
        })));
        Ok(())
    }

    async fn upload(&mut self, files: FileSet) -> Result<()> {
        let committer = &*self.committer;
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

    async fn flush(&mut self) -> Result<()> {
        let files = self.take_files().await?;
        self.upload(files).await
    }
}

#[async_trait]
impl JobWriter for SinkWriter {
    fn committed(&self) -> Offsets {
        self.committer.offsets()
    }

    fn commit_interval(&self) -> Duration {
        self.commit_interval
    }

    fn is_full(&self) -> bool {
        self.is_full
    }

    fn take_warning(&mut self) -> Option<String> {
        lock(&self.decoder).warning.take()
    }

    fn take_overflowed(&mut self) -> u64 {
        std::mem::take(&mut self.overflowed)
    }

    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<Vec<Rejection>> {
        let (mut next, mut rejections) = (0, Vec::new());
        // Each round consumes a record, or adds or widens a column, and the number of columns is limited.
        while next < chunk.records.len() {
            let (decoder, chunk) = (Arc::clone(&self.decoder), Arc::clone(&chunk));
            let decoded = blocking(move || lock(&decoder).decode(&chunk, next)).await?;
            next = decoded.next;
            self.overflowed += decoded.overflowed;
            rejections.extend(decoded.rejections);
            if let Some(rows) = decoded.rows {
                self.encode(rows).await?;
            }
            if let Some(schema) = decoded.new_schema {
                self.flush().await?;
                self.committer.set_schema(schema).await?;
                self.use_table_schema()?;
            }
        }
        Ok(rejections)
    }

    async fn commit(&mut self, offsets: &Offsets) -> Result<()> {
        // Before the first record there is no table. Reading these offsets again adds no rows either.
        if self.committer.schema().is_none() {
            return Ok(());
        }
        self.flush().await?;
        self.is_full = false;
        self.committer
            .commit(std::mem::take(&mut self.uploaded), offsets)
            .await?;
        self.verifications_left = VERIFICATIONS;
        self.use_table_schema()
    }

    /// Notices a lost commit even if no further one follows.
    async fn maintain(&mut self, _log_start: &Offsets) -> Result<()> {
        if self.verifications_left > 0 {
            self.verifications_left -= 1;
            self.committer.verify().await?;
        }
        Ok(())
    }
}
