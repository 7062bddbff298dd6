//! Writes one topic's records to a lake table, for a running sink.
//!
//! The job runtime calls [`SinkWriter`] with chunks of records, and commits at intervals. The
//! [`RowDecoder`] turns records into rows. An appending sink passes them straight to the
//! [`TableOutput`], which encodes and uploads Parquet files. A merging sink collects them in a
//! [`Merger`] until the commit, and keeps the latest row of each key. Between commits, a
//! [`Compactor`] may combine files in the background.
//!
//! A capture's topic also has *markers*, which concern its table as a whole. A merging sink applies
//! them between the records, and an appending sink skips them.
//!
//! The table stores its offsets under the topic's *history*, an ID that changes when the topic
//! fails over to another cluster. The offsets of earlier histories are *sealed*, so that the other
//! cluster's sink can no longer commit (see `failover`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use tailwater_analytics_api::{ColumnChanges, Marker, SinkMode, SinkSpec};
use tailwater_jobs::{CommitReport, JobContext, JobWriter, Rejection, Warnings, WriteReport};
use tailwater_service::lock;
use tailwater_source::{
    Fingerprints, Offsets, Record, RecordChunk, is_marker, marker_of, template_of,
};

use crate::committer::{Committer, FileChanges, Operation, Rollback};
use crate::compaction::Compactor;
use crate::error::{Result, conflict, with_locked};
use crate::failover::{TableOpener, of_partitions};
use crate::merge::{self, DeleteHistory, Merger};
use crate::output::TableOutput;
use crate::rows::RowDecoder;
use crate::workspace::Workspace;

/// The number of times that the sink checks that the table has kept a commit. An Iceberg catalog
/// can acknowledge a commit and then overwrite it with a simultaneous one, and the first check may
/// come too soon to see that.
const VERIFICATIONS: u8 = 2;

const UNORDERED_MARKER: &str = "a capture's marker has no order among the records of other \
                                partitions; use a topic with one partition";

/// The writer of one sink.
pub(crate) struct SinkWriter {
    /// The offsets that apply until the table has its own for the topic's history.
    pub(crate) start: Offsets,
    output: TableOutput,
    decoder: Arc<Mutex<RowDecoder>>,
    merger: Option<Arc<Mutex<Merger>>>,
    /// The search of the topic for earlier deletes. Present if a merge orders partitions by
    /// timestamp.
    history: Option<DeleteHistory>,
    /// Present if the topic has earlier histories, and there is no table yet in which to seal them.
    pub(crate) unsealed: Option<TableOpener>,
    commit_interval: Duration,
    workspace: Workspace,
    /// Present if the sink compacts.
    compactor: Option<Compactor>,
    /// Whether records have arrived since the last commit.
    has_uncommitted: bool,
    /// The calls of [`JobWriter::maintain`] that will still verify the last commit.
    verifications_left: u8,
}

impl SinkWriter {
    pub(crate) fn new(
        spec: &SinkSpec,
        committer: Box<dyn Committer>,
        decoder: RowDecoder,
        workspace: Workspace,
    ) -> Result<Self> {
        let options = &decoder.options;
        let merges = spec.mode == SinkMode::Merge;
        let writer = Self {
            start: Offsets::new(),
            output: TableOutput::new(spec, committer, Arc::clone(options)),
            merger: merges.then(|| Arc::new(Mutex::new(Merger::new(Arc::clone(options))))),
            decoder: Arc::new(Mutex::new(decoder)),
            commit_interval: Duration::from_millis(spec.commit_interval_ms),
            workspace,
            compactor: (merges || spec.compact).then(|| Compactor::new(merges)),
            has_uncommitted: false,
            history: None,
            unsealed: None,
            verifications_left: 0,
        };
        writer.use_table_schema()?;
        Ok(writer)
    }

    /// Continues a reload that an earlier writer has left unfinished.
    pub(crate) async fn resume_reload(&mut self) -> Result<()> {
        if self.merger.is_some() {
            Box::pin(merge::resume_reload(&mut self.output)).await?;
        }
        self.use_table_schema()
    }

    /// Sets how a merge treats keys that move between partitions.
    pub(crate) async fn prepare_order(
        &mut self,
        spec: &SinkSpec,
        context: &JobContext,
    ) -> Result<()> {
        let Some(merger) = self.merger.clone() else {
            return Ok(());
        };
        if spec.order_by_timestamp {
            self.history = Some(DeleteHistory::new(context.clone(), self.committed()));
        }

        let stored = self.output.committer.key_state();
        let committed = self.committed();
        merge::restore_key_state(
            &merger,
            &stored,
            &committed,
            context,
            spec.order_by_timestamp,
        )
        .await
    }

    /// Returns the warnings that have come up since the last call.
    pub(crate) fn take_warnings(&mut self) -> Warnings {
        Warnings {
            loss: self.output.committer.take_rollback().map(Rollback::warning),
            settings: lock(&self.decoder).warning.take(),
        }
    }

    /// Gives the decoder the table's current schema, if the table exists.
    pub(crate) fn use_table_schema(&self) -> Result<()> {
        self.output
            .committer
            .schema()
            .map_or(Ok(()), |schema| lock(&self.decoder).set_schema(schema))
    }

    /// Creates the table with `schema`, or changes its columns to that.
    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        // Create the table together with the seals. If it has offsets by now, another writer was
        // faster.
        if let Some(opener) = self.unsealed.take() {
            let table = opener.open(Some(&schema)).await?;
            if !table.start.is_empty() {
                return Err(conflict());
            }
            self.output.committer = table.committer;
            return self.use_table_schema();
        }

        // A file has one schema, so finish the open files first.
        self.output.flush().await?;
        if let (Some(merger), Some(old)) = (&self.merger, self.output.committer.schema()) {
            lock(merger).change_schema(&old, &schema);
        }
        self.output.committer.set_schema(schema).await?;
        self.use_table_schema()
    }

    /// Applies the marker at `index`, if the sink merges. The report is for that record alone.
    async fn write_marker(
        &mut self,
        chunk: &Arc<RecordChunk>,
        index: usize,
    ) -> Result<WriteReport> {
        let mut report = WriteReport::default();
        let Some(merger) = self.merger.clone() else {
            return Ok(report);
        };
        let mut reject = |reason| report.rejections.push(Rejection { index: 0, reason });

        let record = &chunk.records[index];
        match marker_of(record) {
            Err(error) => reject(error.to_string()),
            Ok(None) => unreachable!("the record is a marker"),
            Ok(Some(_)) if lock(&merger).partitions > 1 => reject(UNORDERED_MARKER.to_owned()),
            Ok(Some(Marker::ReloadStart)) => {
                Box::pin(merge::start_reload(&merger, &mut self.output)).await?;
                lock(&self.decoder).forget_schema();
            }
            Ok(Some(Marker::ReloadEnd)) => merge::finish_reload(&mut self.output),
            Ok(Some(Marker::Columns(changes))) => match template_of(record) {
                None => reject("the marker has no template".to_owned()),
                Some(template) if self.output.committer.schema().is_none() => {
                    self.create_table(template, Arc::clone(chunk), index)
                        .await?;
                }
                Some(template) => self.change_columns(&merger, changes, template).await?,
            },
        }
        Ok(report)
    }

    /// Creates the table for the `template` of the marker at `index`.
    async fn create_table(
        &mut self,
        template: Record,
        chunk: Arc<RecordChunk>,
        index: usize,
    ) -> Result<()> {
        let schema = with_locked(&self.decoder, move |decoder| {
            decoder.template_schema(template, &chunk.records[index + 1..])
        });
        match schema.await? {
            Some(schema) => self.set_schema(schema).await,
            None => Ok(()),
        }
    }

    /// Gives the table and its rows the source's new columns.
    async fn change_columns(
        &mut self,
        merger: &Arc<Mutex<Merger>>,
        changes: ColumnChanges,
        template: Record,
    ) -> Result<()> {
        let planning = with_locked(&self.decoder, move |decoder| {
            let plan = decoder.plan_columns(&changes, &template)?;
            decoder.warning = plan.warning.or(decoder.warning.take());
            Ok(plan.columns)
        });
        if let Some(columns) = planning.await? {
            Box::pin(merge::change_columns(merger, &mut self.output, columns)).await?;
        }
        self.use_table_schema()
    }

    /// Adds records, among which there is no marker, to the next commit.
    async fn write_records(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport> {
        let Some(merger) = self.merger.clone() else {
            return self.write_rows(chunk).await;
        };

        // Classify the records as changes, and convert the upserts among them to rows.
        let upserts = with_locked(&merger, move |merger| merger.classify(&chunk)).await?;
        let report = self.write_rows(Arc::new(upserts)).await?;

        // Add the metadata columns even if the chunk has no upserts, because deletes need them too.
        let required = lock(&self.decoder).required_schema();
        if let Some(schema) = required {
            self.set_schema(schema).await?;
        }

        let rejections = with_locked(&merger, |merger| merger.apply(report.rejections)).await?;
        Ok(WriteReport {
            rejections,
            ..report
        })
    }

    /// Converts records to rows, for the merger if there is one and otherwise for the next files.
    async fn write_rows(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport> {
        let mut next = 0;
        let mut report = WriteReport::default();
        // Each round consumes a record, or adds or widens a column, and the number of columns is
        // limited.
        while next < chunk.records.len() {
            let chunk = Arc::clone(&chunk);
            let decoded =
                with_locked(&self.decoder, move |decoder| decoder.decode(&chunk, next)).await?;
            next = decoded.next;
            report.overflowed += decoded.overflowed;
            report.rejections.extend(decoded.rejections);
            match (decoded.rows, &self.merger) {
                (Some(rows), Some(merger)) => lock(merger).add_rows(rows, &decoded.indices)?,
                (Some(rows), None) => self.output.encode(rows).await?,
                (None, _) => {}
            }
            if let Some(schema) = decoded.new_schema {
                self.set_schema(schema).await?;
            }
        }
        Ok(report)
    }

    /// Commits a finished compaction and starts the next one. There must be no uncommitted records.
    async fn compact(&mut self) -> Result<()> {
        match &mut self.compactor {
            Some(compactor) => {
                Box::pin(compactor.advance(&mut self.output, &mut self.workspace)).await
            }
            None => Ok(()),
        }
    }

    /// Commits the changes that the merger has collected, and gathers its warnings in the decoder.
    async fn commit_merge(&mut self, merger: &Arc<Mutex<Merger>>, offsets: &Offsets) -> Result<()> {
        let mut warnings = Vec::new();
        if let Some(history) = &mut self.history {
            warnings.push(Box::pin(history.mark(merger, offsets)).await?);
        }
        let committing = merge::commit(merger, &mut self.output, &mut self.workspace, offsets);
        warnings.push(Box::pin(committing).await?);

        warnings.push(lock(&self.decoder).warning.take());
        if let Some(table) = self.output.committer.schema() {
            let offsets = offsets.clone();
            warnings.push(
                with_locked(merger, move |merger| merger.check_columns(&table, &offsets)).await?,
            );
        }
        warnings.push(lock(merger).check_decimals());
        lock(&self.decoder).warning = merge::join_warnings(warnings);
        Ok(())
    }
}

#[cfg(test)]
impl SinkWriter {
    /// Compacts until there is nothing left to do.
    pub(crate) async fn compact_fully(&mut self) -> Result<()> {
        self.compact().await?;
        while self.workspace.compaction.is_some() {
            self.wait_for_compaction().await;
            self.compact().await?;
        }
        Ok(())
    }

    /// Waits until the running compaction, if any, is ready for its commit.
    pub(crate) async fn wait_for_compaction(&mut self) {
        if let Some(compaction) = &self.workspace.compaction {
            compaction.wait().await;
        }
    }

    pub(crate) fn merge_state(&mut self) -> (Arc<Mutex<Merger>>, &mut TableOutput) {
        (self.merger.clone().unwrap(), &mut self.output)
    }

    pub(crate) fn replace_decoder(&mut self, decoder: RowDecoder) {
        *lock(&self.decoder) = decoder;
    }
}

#[async_trait]
impl JobWriter for SinkWriter {
    fn committed(&self) -> Offsets {
        // An overwrite starts from the beginning, whatever offsets the table has.
        if self.output.committer.must_overwrite() {
            return Offsets::new();
        }
        let stored = self.output.committer.offsets();
        if stored.is_empty() {
            self.start.clone()
        } else {
            of_partitions(stored)
        }
    }

    fn fingerprints(&self) -> Fingerprints {
        if self.output.committer.must_overwrite() {
            Fingerprints::new()
        } else {
            self.output.committer.fingerprints()
        }
    }

    fn set_fingerprints(&mut self, last: Fingerprints) {
        self.output.committer.set_fingerprints(last);
    }

    fn commit_interval(&self) -> Duration {
        self.commit_interval
    }

    fn is_full(&self) -> bool {
        self.output.is_full
            || self
                .merger
                .as_ref()
                .is_some_and(|merger| lock(merger).is_full())
    }

    fn needs_time_order(&self) -> bool {
        self.merger.is_some()
    }

    fn incomplete_records(&self, records: &[Record]) -> usize {
        self.merger
            .as_ref()
            .map_or(0, |merger| lock(merger).incomplete_records(records))
    }

    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport> {
        self.has_uncommitted = true;
        if !chunk.records.iter().any(is_marker) {
            return self.write_records(chunk).await;
        }

        // Divide the chunk into single markers, and the runs of records between them.
        let stops_at_rejection = lock(&self.decoder).options.stops_at_rejection;
        let parts = chunk
            .records
            .chunk_by(|record, next| !is_marker(record) && !is_marker(next));
        let mut report = WriteReport::default();
        let mut start = 0;
        for part in parts {
            let written = if is_marker(&part[0]) {
                self.write_marker(&chunk, start).await?
            } else {
                let records = part.to_vec();
                self.write_records(Arc::new(RecordChunk { records, ..*chunk }))
                    .await?
            };

            report.overflowed += written.overflowed;
            for mut rejection in written.rejections {
                rejection.index += start;
                report.rejections.push(rejection);
            }
            if stops_at_rejection && !report.rejections.is_empty() {
                break;
            }
            start += part.len();
        }
        Ok(report)
    }

    async fn commit(&mut self, offsets: &Offsets) -> Result<CommitReport> {
        // Before the first row there is no table to store offsets in. Nothing is lost by that,
        // because reading the same records again adds no rows either.
        let has_table = self.output.committer.schema().is_some();
        if let Some(merger) = self.merger.clone() {
            self.commit_merge(&merger, offsets).await?;
        } else if has_table && self.output.committer.must_overwrite() {
            self.output.flush().await?;
            let (_, files) = self.output.committer.files().await?;
            let changes = FileChanges::removing(Operation::Overwrite, files);
            self.output.commit(changes, offsets).await?;
        } else if has_table {
            let changes = FileChanges::new(Operation::Append);
            self.output.commit(changes, offsets).await?;
        }
        self.has_uncommitted = false;

        if has_table {
            self.verifications_left = VERIFICATIONS;
            if let Some(compactor) = &mut self.compactor {
                compactor.note_commit(self.output.last_added.len());
            }
            self.compact().await?;
        }
        self.use_table_schema()?;
        Ok(CommitReport {
            rewritten_bytes: std::mem::take(&mut self.output.rewritten_bytes),
            warnings: self.take_warnings(),
        })
    }

    /// Verifies the last commit, so that a lost commit is noticed even if no further commit
    /// follows.
    async fn maintain(&mut self, log_start: &Offsets) -> Result<()> {
        // The runtime calls this before it reads from a new partition.
        if let Some(merger) = &self.merger {
            lock(merger).partitions = log_start.len();
        }

        if self.verifications_left > 0 {
            self.verifications_left -= 1;
            self.output.committer.verify().await?;
        }
        if !self.has_uncommitted {
            self.compact().await?;
        }
        Ok(())
    }
}
