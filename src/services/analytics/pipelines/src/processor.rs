//! The worker of a pipeline, which commits the position of its source together with the results of its steps.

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
use crate::{Item, Result, Source, sources};

const STATE_KEY: &[u8] = b"pipeline";

/// Opens a pipeline in its worker.
///
/// # Errors
/// Its database is unavailable.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>> {
    let setup = &context.setup;
    let spec = &context.setup.spec;
    let topic = spec
        .buffer_topic(setup.id)
        .unwrap_or_else(|| spec.written_topics().remove(0));
    let programs = settings(spec)
        .steps
        .iter()
        .map(|it| derived::transform(it.clone(), &topic))
        .collect();
    let chain = tailwater_transforms::open_chain(context, programs, vec![topic.clone()]);
    let chain = CheckedSteps::wrap(context, chain, &topic);
    if let PipelineSource::Topics(_) = settings(spec).source {
        return Ok(chain);
    }
    let reader = match derived::capture(spec) {
        Some(mut capture) => {
            if let Some(cdc) = capture.capture_mut()
                && !derived::tolerates_repeated_rows(settings(spec))
            {
                cdc.auto_snapshot.get_or_insert(false);
            }
            let changes = Outputs::detached(capture.written_topics());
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

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct State {
    position: Value,
    /// See [`Source::observation`].
    #[serde(default)]
    observation: Value,
    next_offset: i64,
    /// The source's last warning.
    warning: Option<String>,
}

enum Reader {
    /// A capture, and what it has written since the last commit.
    Capture(Box<dyn Processor>, Outputs),
    /// A source whose position is not known yet.
    Restoring(Secrets),
    Source(Box<dyn Source>),
}

/// The steps, with the error policy.
struct Steps {
    chain: Box<dyn Processor>,
    /// `None` unless the source is a database.
    changes: Option<RowReader>,
    id: Uuid,
    spec: JobSpec,
    /// The number of items so far, which steps see as the offset.
    next_offset: i64,
    /// The rejections since the last commit, and the last reason.
    rejected: u64,
    warning: Option<String>,
}

impl Steps {
    /// Processes an item. If this fails, the item has had no effect.
    fn apply(&mut self, origin: Arc<str>, item: Item, outputs: &mut Outputs) -> Result<()> {
        let (mut record, mut rejection) = match item {
            Item::Record(record) => (record, None),
            Item::Rejected(reason) => (Record::default(), Some(reason)),
        };
        record.offset = self.next_offset;
        if record.timestamp <= 0 {
            record.timestamp = tailwater_service::now_ms().cast_signed();
        }
        let input = (origin, 0);
        let has_content = rejection.is_none();
        if has_content
            && let Processed::Rejected(reason) =
                self.chain
                    .process(&input, std::slice::from_ref(&record), outputs)?
        {
            rejection = Some(reason);
        }
        if let Some(reason) = rejection {
            let (subject, remedy) = match &mut self.changes {
                Some(changes) => (describe(changes, &input.0, &record)?, REMEDY),
                None => (
                    format!("record {} of the source", record.offset),
                    "to get past it, set --on-error to skip or dead-letter",
                ),
            };
            let message = format!("cannot process {subject}: {reason:.600}");
            if self.spec.on_error == ErrorPolicy::Stop {
                return Err(JobError::Fatal(format!("{message}; {remedy}")));
            }
            if let Some(topic) = &self.spec.dead_letter_topic {
                // No topic has such a name, so a replay cannot reach an unrelated one.
                let source = format!("pipeline:{}", input.0);
                let origin = DeadLetterOrigin {
                    job: &self.spec.name,
                    job_id: self.id,
                    topic: &source,
                    topic_id: Uuid::nil(),
                    partition: 0,
                };
                outputs.push_dead_letter(
                    topic,
                    0,
                    origin.dead_letter(&record, &reason),
                    has_content,
                );
            }
            self.rejected = self.rejected + 1;
            self.warning = Some(message);
        }
        self.next_offset += 1;
        Ok(())
    }
}

/// A pipeline whose source is not a topic.
struct ExternalPipeline {
    /// The topic for the results.
    topic: String,
    reader: Reader,
    steps: Steps,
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
        let (position, observation, warning) = match &mut self.reader {
            // Its position is after all its changes. An error here prevents the commit, unlike one in `poll`.
            Reader::Capture(capture, changes) => {
                capture
                    .flush(inputs, changes, status)
                    .map_err(reword_error)?;
                status.warning = status.warning.as_deref().map(derived::reword);
                for (table, record) in changes.take_results(outputs) {
                    self.steps.apply(table, Item::Record(record), outputs)?;
                }
                (Value::Null, Value::Null, None)
            }
            Reader::Restoring(_) => unreachable!("the job has started"),
            Reader::Source(source) => (source.position(), source.observation(), source.warning()),
        };
        let state = State {
            position,
            observation,
            warning,
            next_offset: self.steps.next_offset,
        };
        if state.warning != self.stored.warning {
            status.warning = state.warning.clone().or(status
                .warning
                .take()
                .filter(|it| Some(it) != self.stored.warning.as_ref()));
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
            // The source's warning may be about lost records.
            let source = self.stored.warning.as_ref().map(|it| format!("{it}; "));
            status.warning = Some(source.unwrap_or_default() + &rejection);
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
