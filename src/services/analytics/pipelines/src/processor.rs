//! Reads a pipeline's source and runs its *steps*, which are jq programs or WebAssembly modules.
//! The pipeline's child process calls [`open`], and commits the source's position together with the
//! steps' results.
//!
//! If the source is topics, the steps alone are the [`Processor`], and the job runtime gives them
//! records. Any other source is read by an [`ExternalPipeline`], in one of two ways:
//!
//! - The items of a [`Source`], such as a file, go through the steps as they are read.
//! - A database is read by a *capture*, the processor of a CDC job. Its changes are collected, and
//!   go through the steps just before each commit.

use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_analytics_api::{ErrorPolicy, JobSpec, JobStatus, PipelineSource};
use tailwater_client::Record;
use tailwater_jobs::{
    DeadLetterOrigin, InputPartition, Inputs, JobError, Outputs, Processed, Processor,
    ProcessorContext, RequestHandler, Secrets,
};
use tailwater_table::RowReader;
use uuid::Uuid;

use crate::changes::{CheckedSteps, REMEDY, describe};
use crate::derived::{self, reword_error, settings};
use crate::markers::{MarkerBypass, PassedMarkers};
use crate::{Item, Result, Source, sources};

const STATE_KEY: &[u8] = b"pipeline";

/// Opens a pipeline in its worker.
///
/// # Errors
/// Its database is unavailable.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>> {
    let setup = &context.setup;
    let spec = &context.setup.spec;

    // The steps write to the pipeline's buffer topic if the output is external, and otherwise to
    // the output topic.
    let topic = spec
        .buffer_topic(setup.id)
        .unwrap_or_else(|| spec.written_topics().remove(0));

    let steps = settings(spec).steps.iter();
    let programs = steps
        .map(|step| derived::transform(step.clone(), &topic))
        .collect();
    let chain = tailwater_transforms::open_chain(context, programs, vec![topic.clone()]);
    let chain = CheckedSteps::wrap(context, chain, &topic);
    let chain: Box<dyn Processor> = Box::new(MarkerBypass::new(spec, chain, &topic));
    if let PipelineSource::Topics(_) = settings(spec).source {
        return Ok(chain);
    }

    let reader = match derived::capture(spec) {
        Some(mut capture) => {
            // Choose `auto_snapshot` unless the user has set it. It is off if the output would
            // repeat the rows, and on if only a reload can give the output renamed or filled
            // columns.
            if let Some(cdc) = capture.capture_mut() {
                if !derived::tolerates_repeated_rows(settings(spec)) {
                    cdc.auto_snapshot.get_or_insert(false);
                } else if PassedMarkers::of(spec) != PassedMarkers::All {
                    cdc.auto_snapshot.get_or_insert(true);
                }
            }
            let changes = Box::new(Outputs::detached(Vec::new()));
            Reader::Capture(
                tailwater_cdc::open(&context.with_spec(capture)).map_err(reword_error)?,
                changes,
            )
        }
        None => Reader::Restoring(setup.secrets.clone()),
    };

    let steps = Steps {
        chain,
        changes: spec
            .capture()
            .map(|_| RowReader::new(context.registry.clone())),
        id: setup.id,
        spec: spec.clone(),
        next_offset: 0,
        rejected: 0,
        warning: None,
    };
    Ok(Box::new(ExternalPipeline {
        topic,
        reader,
        steps,
        stored: State::default(),
    }))
}

/// The record of an [`ExternalPipeline`] in the state topic.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct State {
    /// How far the source has been read. See [`Source::position`]. It is null for a capture, which
    /// has records of its own.
    position: Value,
    /// Data that helps the source to notice a loss after a restart, such as the modification time
    /// of a directory. See [`Source::observation`].
    #[serde(default)]
    observation: Value,
    /// The number of items so far, which the steps see as the offset. See [`Steps::next_offset`].
    next_offset: i64,
    /// The source's last warning.
    warning: Option<String>,
}

/// The source of an [`ExternalPipeline`].
enum Reader {
    /// A capture, and what it has written since the last commit.
    Capture(Box<dyn Processor>, Box<Outputs>),
    /// A source that is not open yet, because its position is still being restored from the state
    /// topic.
    Restoring(Secrets),
    Source(Box<dyn Source>),
}

/// The steps, with the error policy.
struct Steps {
    chain: Box<dyn Processor>,
    /// The reader that describes a rejected change. It is `None` unless the source is a database.
    changes: Option<RowReader>,
    id: Uuid,
    spec: JobSpec,
    /// The number of items so far, which steps see as the offset.
    next_offset: i64,
    /// The number of rejections since the last commit.
    rejected: u64,
    /// The reason for the last of those rejections.
    warning: Option<String>,
}

impl Steps {
    /// Processes an item from `origin`, which is a table or the pipeline's name. If this fails, the
    /// item has had no effect.
    fn apply(&mut self, origin: Arc<str>, item: Item, outputs: &mut Outputs) -> Result<()> {
        let input = InputPartition {
            topic: origin,
            partition: 0,
        };
        match item {
            Item::Record(record) => {
                let record = self.stamp(record);
                let processed =
                    self.chain
                        .process(&input, std::slice::from_ref(&record), outputs)?;
                if let Processed::Rejected(reason) = processed {
                    self.reject(&input, &record, &reason, true, outputs)?;
                }
            }
            Item::Rejected(reason) => {
                let placeholder = self.stamp(Record::default());
                self.reject(&input, &placeholder, &reason, false, outputs)?;
            }
        }
        self.next_offset += 1;
        Ok(())
    }

    /// Gives a record the next offset, and the current time unless it has a timestamp.
    fn stamp(&self, mut record: Record) -> Record {
        record.offset = self.next_offset;
        if record.timestamp <= 0 {
            record.timestamp = tailwater_client::now_ms();
        }
        record
    }

    /// Applies the error policy to a record. Unless it `has_content`, the record stands for data
    /// that the source could not read.
    fn reject(
        &mut self,
        InputPartition { topic: origin, .. }: &InputPartition,
        record: &Record,
        reason: &str,
        has_content: bool,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let subject = match &mut self.changes {
            Some(changes) => describe(changes, origin, record)?,
            None => format!("record {} of the source", record.offset),
        };
        let message = format!("cannot process {subject}: {reason:.600}");
        if self.spec.on_error == ErrorPolicy::Stop {
            let remedy = if self.changes.is_some() {
                REMEDY
            } else {
                "to get past it, set --on-error to skip or dead-letter"
            };
            return Err(JobError::Fatal(format!("{message}; {remedy}")));
        }

        if let Some(topic) = &self.spec.dead_letter_topic {
            // Topic names cannot contain a colon, so a replay of the dead letter cannot send it to
            // an unrelated topic.
            let source = format!("pipeline:{origin}");
            let origin = DeadLetterOrigin {
                job: &self.spec.name,
                job_id: self.id,
                topic: &source,
                topic_id: Uuid::nil(),
                partition: 0,
            };
            outputs.push_dead_letter(topic, 0, origin.dead_letter(record, reason), has_content);
        }
        self.rejected += 1;
        self.warning = Some(message);
        Ok(())
    }
}

/// A pipeline whose source is not a topic.
struct ExternalPipeline {
    /// The topic for the results.
    topic: String,
    reader: Reader,
    steps: Steps,
    /// The state that was last restored or flushed.
    stored: State,
}

impl Processor for ExternalPipeline {
    fn restore(&mut self, record: &Record) -> Result<()> {
        if record.key.as_deref() == Some(STATE_KEY) {
            self.stored = serde_json::from_slice(record.value.as_deref().unwrap_or_default())
                .map_err(sources::damaged)?;
        } else if let Reader::Capture(capture, _) = &mut self.reader {
            capture.restore(record)?;
        }
        self.steps.chain.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        self.steps.next_offset = self.stored.next_offset;
        self.steps.chain.start(outputs)?;

        match &mut self.reader {
            Reader::Capture(capture, changes) => {
                return capture.start(changes).map_err(reword_error);
            }
            Reader::Restoring(secrets) => {
                let source = sources::open(
                    &settings(&self.steps.spec).source,
                    self.steps.id,
                    secrets,
                    self.stored.position.clone(),
                    self.stored.observation.clone(),
                )?;
                self.reader = Reader::Source(source.expect("it is neither topics nor a database"));
            }
            Reader::Source(_) => unreachable!("a processor starts once"),
        }
        Ok(None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("it reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let source = match &mut self.reader {
            Reader::Capture(capture, changes) => {
                // Tell the capture about the partitions of the topic in which its changes end up.
                changes.mirror(outputs, &self.topic);
                return capture.poll(changes, deadline).map_err(reword_error);
            }
            Reader::Restoring(_) => unreachable!("the job has started"),
            Reader::Source(source) => source,
        };

        let origin = Arc::from(self.steps.spec.name.as_str());
        while !outputs.is_full() && Instant::now() < deadline {
            match source.read()? {
                Some(item) => {
                    self.steps.apply(Arc::clone(&origin), item, outputs)?;
                    source.advance();
                }
                None => std::thread::sleep(deadline.saturating_duration_since(Instant::now())),
            }
        }
        Ok(())
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        let mut state = State::default();
        match &mut self.reader {
            // The capture's position is after all its changes, so they must all pass the steps
            // before the commit. An error here prevents the commit, unlike an error in `poll`.
            Reader::Capture(capture, changes) => {
                capture
                    .flush(inputs, changes, status)
                    .map_err(reword_error)?;
                status.warning = status.warning.as_deref().map(derived::reword);
                for (table, record) in changes.take_results(outputs) {
                    self.steps.apply(table, Item::Record(record), outputs)?;
                }
            }
            Reader::Restoring(_) => unreachable!("the job has started"),
            Reader::Source(source) => {
                state.position = source.position();
                state.observation = source.observation();
                state.warning = source.warning();
            }
        }
        state.next_offset = self.steps.next_offset;

        // Show a new warning of the source. If the source no longer has one, remove only the
        // source's own.
        if state.warning != self.stored.warning
            && (state.warning.is_some() || status.warning == self.stored.warning)
        {
            status.warning.clone_from(&state.warning);
        }
        if state != self.stored {
            outputs.push_state(
                STATE_KEY.into(),
                Some(serde_json::to_vec(&state).expect("the state is valid JSON")),
            );
            self.stored = state;
        }

        status.records_rejected += std::mem::take(&mut self.steps.rejected);
        if let Some(rejection) = self.steps.warning.take() {
            // Keep the source's warning too, because it may be about lost records.
            status.warning = Some(match &self.stored.warning {
                Some(source) => format!("{source}; {rejection}"),
                None => rejection,
            });
        }
        self.steps.chain.flush(inputs, outputs, status)
    }

    fn committed(&mut self, offset: i64) -> Result<()> {
        match &mut self.reader {
            Reader::Capture(capture, _) => capture.committed(offset),
            Reader::Source(source) => source.committed(),
            Reader::Restoring(_) => unreachable!("the job has started"),
        }
    }
}
