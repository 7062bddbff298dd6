//! Adds a topic's records to its search index, which is one of the search library Tantivy.
//!
//! The job calls [`Indexer::write_batch`] until a chunk of records is done. Each call takes one
//! bounded batch through three steps: convert the records to documents, embed their texts, and add
//! them to Tantivy's writer. Nothing is durable or searchable before [`Indexer::commit`].
//!
//! Tantivy's writer has threads and large buffers. It can be [closed](Indexer::close_writer) after a
//! commit, and the next change opens it again.
//!
//! Indexes take turns at a limited number of writers. With a limit on running indexes instead, a
//! few users could keep a newcomer's index from ever running. The index of a compacted topic has
//! only the last record of each key, because a client cannot see when the broker compacts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_jobs::Rejection;
use tailwater_source::{Fingerprints, Offsets, Record, RecordChunk, SourceError, is_marker};
use tantivy::{IndexWriter, Term};

use crate::decoder::RecordDecoder;
use crate::document::{DIMENSIONS_MAX, RecordDocument};
use crate::embedder::Embedder;
use crate::error::{RecordError, Result, invalid};
use crate::fetch::size_bytes;
use crate::index::{CommitPayload, TopicIndex};
use crate::retention::BelowLogStart;
use crate::schema::{FIELDS, compaction_term};

/// The limits of a batch. A job can be cancelled only between batches.
const BATCH_RECORDS_MAX: usize = 2048;
const BATCH_TIME_MAX: Duration = Duration::from_millis(250);
const BATCH_TEXTS_MAX: usize = 32;
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Larger records are rejected before they are converted, which can take several times their size.
const RECORD_BYTES_MAX: usize = 32 << 20;
/// Tantivy limits its queue by the number of documents, so it is drained after this many bytes.
const QUEUED_BYTES_MAX: usize = 48 << 20;
/// The time between commits within a chunk, which can take minutes with a model.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// A record's document, or the reason why the record is rejected.
type Converted = Result<RecordDocument, RecordError>;

/// The progress of writing a chunk.
#[derive(Default)]
pub(crate) struct ChunkProgress {
    next_record: usize,
    pub(crate) rejections: Vec<Rejection>,
    pub(crate) is_done: bool,
}

/// The writer of an index. Its methods and its drop block.
pub(crate) struct Indexer {
    index: Arc<TopicIndex>,
    /// `None` while the writer is closed.
    writer: Option<IndexWriter>,
    has_uncommitted: bool,
    decoder: RecordDecoder,
    embedder: Option<Arc<Embedder>>,
    stops_at_rejection: bool,
    /// The state that corresponds to what `writer` has been given.
    payload: CommitPayload,
    queued_bytes: usize,
    checkpoint_due: Instant,
}

impl Indexer {
    pub(crate) fn new(
        index: Arc<TopicIndex>,
        decoder: RecordDecoder,
        stops_at_rejection: bool,
    ) -> Result<Self> {
        index.reload()?;
        Ok(Self {
            writer: Some(index.writer()?),
            has_uncommitted: false,
            decoder,
            embedder: index.embedder.get().cloned().flatten(),
            stops_at_rejection,
            payload: CommitPayload::clone(&index.last_commit()),
            queued_bytes: 0,
            checkpoint_due: Instant::now(),
            index,
        })
    }

    /// Returns Tantivy's writer, and opens it if it is closed.
    fn writer(&mut self) -> Result<&mut IndexWriter> {
        let writer = match self.writer.take() {
            Some(writer) => writer,
            None => self.index.writer()?,
        };
        Ok(self.writer.insert(writer))
    }

    /// Returns whether records have been written since the last commit.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.has_uncommitted
    }

    /// Waits for the writer's merges, and frees its threads and buffers.
    pub(crate) fn close_writer(&mut self) -> Result<()> {
        assert!(!self.has_uncommitted, "closing would discard records");
        if let Some(writer) = self.writer.take() {
            writer.wait_merging_threads()?;
        }
        Ok(())
    }

    /// Writes the next records of a chunk, or commits the earlier ones if that is due.
    pub(crate) fn write_batch(
        &mut self,
        chunk: &RecordChunk,
        progress: &mut ChunkProgress,
    ) -> Result<()> {
        if progress.next_record == 0 || !self.has_uncommitted {
            self.checkpoint_due = Instant::now() + CHECKPOINT_INTERVAL;
        } else if progress.rejections.is_empty() && Instant::now() >= self.checkpoint_due {
            // Commit the progress within a slow chunk. The offsets so far are already in `payload`.
            // Do not commit after a rejection, because the rejected record reaches the dead-letter
            // topic only when the chunk is done.
            return self.commit(&Offsets::new());
        }

        self.has_uncommitted = true;
        let records = &chunk.records[progress.next_record..];
        let mut batch = self.convert(chunk.partition, records)?;
        self.embed(&mut batch)?;

        // Add the documents in order. The offset also advances past rejected records, unless they
        // stop the job.
        for (record, converted) in records.iter().zip(batch) {
            let converted = converted
                .and_then(|document| self.check_dimensions(&document.vector).map(|()| document));
            if let Err(reason) = &converted {
                progress.rejections.push(Rejection {
                    index: progress.next_record,
                    reason: reason.to_string(),
                });
                if self.stops_at_rejection {
                    progress.is_done = true;
                    return Ok(());
                }
            }
            if !is_marker(record) {
                self.add(chunk.partition, record, converted.ok())?;
            }
            self.payload
                .offsets
                .insert(chunk.partition, record.offset.saturating_add(1));
            progress.next_record += 1;
        }

        if self.queued_bytes >= QUEUED_BYTES_MAX {
            // Flush a segment, which stays invisible until the next commit.
            self.writer()?.prepare_commit()?;
            self.queued_bytes = 0;
        }
        progress.is_done = progress.next_record == chunk.records.len();
        Ok(())
    }

    /// Converts as many of the records as fit in a batch.
    fn convert(&mut self, partition: i32, records: &[Record]) -> Result<Vec<Converted>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut texts = 0;
        // Limit the time too. A record of a few bytes can take long to decode, and then add nothing
        // to the batch.
        let deadline = Instant::now() + BATCH_TIME_MAX;
        for record in records.iter().take(BATCH_RECORDS_MAX) {
            let converted = match check_size(record).and_then(|()| self.decoder.value(record)) {
                Ok(value) => RecordDocument::new(
                    &self.payload.identity.spec,
                    partition,
                    record,
                    self.decoder.key(record)?.as_deref(),
                    value.as_deref(),
                ),
                Err(SourceError::Undecodable(reason)) => Err(RecordError::Undecodable(reason)),
                Err(error) => return Err(error.into()),
            };

            if let Ok(document) = &converted {
                bytes += document.size_bytes + size_of_val(&*document.vector);
                if !document.text.is_empty() {
                    texts += 1;
                }
            }
            let stops = converted.is_err() && self.stops_at_rejection;
            batch.push(converted);
            if stops
                || bytes >= BATCH_BYTES_MAX
                || texts >= BATCH_TEXTS_MAX
                || Instant::now() >= deadline
            {
                break;
            }
        }
        Ok(batch)
    }

    /// Sets the vector of each document that has text, and rejects the records whose text the model
    /// rejects.
    fn embed(&mut self, batch: &mut [Converted]) -> Result<()> {
        let Some(embedder) = &self.embedder else {
            return Ok(());
        };

        let mut positions = Vec::new();
        let mut texts = Vec::new();
        for (position, converted) in batch.iter().enumerate() {
            if let Ok(document) = converted
                && !document.text.is_empty()
            {
                positions.push(position);
                texts.push(document.text.as_str());
            }
        }

        for (position, embedding) in positions.into_iter().zip(embedder.embed_each(&texts)?) {
            match (embedding, &mut batch[position]) {
                (Ok(vector), Ok(document)) => {
                    self.check_dimensions(&vector).or_else(|reason| {
                        invalid(format!("the model does not fit the index: {reason}"))
                    })?;
                    document.vector = vector;
                }
                (Err(reason), converted) => *converted = Err(reason),
                (Ok(_), Err(_)) => unreachable!("a rejected record has no text"),
            }
        }
        Ok(())
    }

    /// Checks a vector's length against the index's. The first vector sets that length.
    fn check_dimensions(&mut self, vector: &[f32]) -> Result<(), RecordError> {
        if vector.is_empty() {
            return Ok(());
        }

        let expected = *self
            .payload
            .dimensions
            .get_or_insert(vector.len().min(DIMENSIONS_MAX));
        if vector.len() != expected {
            return Err(RecordError::WrongDimensions {
                actual: vector.len(),
                expected,
            });
        }
        Ok(())
    }

    /// Adds a record's document. In a compacted topic, even a rejected record replaces the previous
    /// one of its key.
    fn add(
        &mut self,
        partition: i32,
        record: &Record,
        mut converted: Option<RecordDocument>,
    ) -> Result<()> {
        // Delete the key's previous document. A tombstone or a rejected record adds no new one.
        if self.payload.identity.is_compacted
            && let Some(key) = &record.key
        {
            let term = compaction_term(partition, key);
            self.writer()?
                .delete_term(Term::from_field_bytes(FIELDS.compaction_key, &term));
            match &mut converted {
                Some(converted) if record.value.is_some() => {
                    converted.document.add_bytes(FIELDS.compaction_key, &term)
                }
                _ => return Ok(()),
            }
        }

        if let Some(RecordDocument {
            mut document,
            size_bytes,
            vector,
            ..
        }) = converted
        {
            if !vector.is_empty() {
                document.add_bytes(
                    FIELDS.vector,
                    &Vec::from_iter(vector.iter().flat_map(|x| x.to_le_bytes())),
                );
            }
            self.queued_bytes += size_bytes + size_of_val(&*vector);
            self.writer()?.add_document(document)?;
        }
        Ok(())
    }

    pub(crate) fn set_fingerprints(&mut self, last: Fingerprints) {
        self.payload.fingerprints = last;
    }

    /// Commits all written records. `offsets` can be past them, because of aborted records and
    /// transaction markers.
    pub(crate) fn commit(&mut self, offsets: &Offsets) -> Result<()> {
        self.payload.offsets.extend(offsets);
        let index = Arc::clone(&self.index);
        let payload = self.payload.clone();
        index.commit(self.writer()?, &payload)?;
        self.has_uncommitted = false;
        self.queued_bytes = 0;
        Ok(())
    }

    /// Checks the index's files.
    pub(crate) fn verify(&self) -> Result<()> {
        self.index.verify()
    }

    /// Returns whether [`Self::trim`] has anything to do.
    pub(crate) fn needs_trim(&self, log_start: &Offsets) -> bool {
        BelowLogStart::since(&self.payload.log_start, log_start).is_some()
    }

    /// Deletes the documents below the log start offsets.
    pub(crate) fn trim(&mut self, log_start: Offsets) -> Result<()> {
        let Some(deleted) = BelowLogStart::since(&self.payload.log_start, &log_start) else {
            return Ok(());
        };
        self.payload.log_start.extend(&deleted.log_start);
        self.writer()?.delete_query(Box::new(deleted))?;
        self.commit(&Offsets::new())
    }
}

fn check_size(record: &Record) -> Result<(), SourceError> {
    if size_bytes(record) > RECORD_BYTES_MAX {
        return Err(SourceError::Undecodable(format!(
            "the record exceeds {} MiB",
            RECORD_BYTES_MAX >> 20
        )));
    }
    Ok(())
}
