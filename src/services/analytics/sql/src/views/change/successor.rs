//! The next version of a view, from its creation until it is ready to take over.
//!
//! A successor that rebuilds has its own readers. It catches up with the offsets of the view's job
//! and never passes them, so at the switch both versions have read exactly the same records.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tailwater_analytics_api::ErrorPolicy;
use tailwater_client::Record;
use tailwater_dataflow::{Namespace, StateStore};
use tailwater_jobs::{InputPartition, Inputs, JobError, PolledChunk, Processed};
use tailwater_source::{SourceError, TopicSnapshot};

use super::ledger::{Cause, Change, Method, Positions};
use super::staging;
use crate::views::continuous::Consumed;
use crate::views::version::{Environment, Version, block_on, failed};

/// The key of the [`Progress`] in the successor's namespace.
const PROGRESS_KEY: &[u8] = b"building";
/// How long a successor works before the current version gets its turn.
const TURN: Duration = Duration::from_millis(700);

/// How far a successor has come.
#[derive(Default, Serialize, Deserialize)]
struct Progress {
    /// The key at which the copy of the current version's state continues.
    copy_from: ByteBuf,
    /// Whether the dataflow has all the state with which it starts.
    is_prepared: bool,
    positions: Positions,
    /// The records that the error policy or the watermark has left out.
    left_out: u64,
}

/// The result of a successor's turn.
pub(in crate::views) enum Turn {
    /// It needs further turns.
    Unfinished,
    /// Its types cannot hold this record, for this reason.
    Misfit(InputPartition, Record, String),
    /// It can take over.
    Ready,
}

/// A version that does not write the view's topic yet.
pub(in crate::views) struct Successor {
    pub(in crate::views) version: Version,
    pub(in crate::views) cause: Cause,
    method: Method,
    progress: Progress,
    is_started: bool,
    /// Whether the version has run since the last commit.
    has_uncommitted: bool,
    inputs: Option<Inputs>,
    /// The reader of the view's own topic, once the successor has caught up.
    comparison: Option<Inputs>,
    /// Whether the successor's watermarks have been moved since its last record.
    has_advanced: bool,
    /// Whether the successor has read all that the current version has.
    has_caught_up: bool,
}

impl Successor {
    /// Continues a change from what the store has. Its namespace must not be garbage.
    pub(in crate::views) fn open(
        version: Version,
        change: &Change,
        store: &mut StateStore,
    ) -> Result<Self, JobError> {
        let definition = &change.successor;
        let stored = store.within(definition.namespace, |store| store.load(PROGRESS_KEY));
        let progress = stored.map_err(failed)?.unwrap_or_else(|| Progress {
            positions: definition.start.clone(),
            ..Progress::default()
        });
        Ok(Self {
            version,
            cause: change.cause,
            method: change.method,
            progress,
            is_started: false,
            has_uncommitted: false,
            inputs: None,
            comparison: None,
            has_advanced: false,
            has_caught_up: false,
        })
    }

    /// Returns whether the current version must stand still, because the successor copies its state
    /// or compares its topic.
    pub(in crate::views) fn needs_standstill(&self) -> bool {
        self.method == Method::Replay || self.has_caught_up
    }

    /// Returns the offsets up to which a rebuild has read.
    pub(in crate::views) fn positions(&self) -> Option<&Positions> {
        (self.method == Method::Rebuild).then_some(&self.progress.positions)
    }

    pub(in crate::views) fn left_out(&self) -> u64 {
        self.progress.left_out
    }

    /// Works for a limited time. The caller must commit before the next turn. `target` has the
    /// offsets of the `current` version.
    pub(in crate::views) fn take_turn(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        current: &Version,
        target: &Positions,
    ) -> Result<Turn, JobError> {
        let deadline = Instant::now() + TURN;
        if self.has_caught_up {
            return self.compare(environment, store, deadline);
        }

        if !self.is_started && !self.start(store, current.definition.namespace)? {
            return Ok(Turn::Unfinished);
        }
        self.catch_up(environment, store, current, target, deadline)
    }

    /// Starts the dataflow, unless state remains to be copied. Returns whether it has.
    fn start(&mut self, store: &mut StateStore, current: Namespace) -> Result<bool, JobError> {
        let needs_replay = self.method == Method::Replay && !self.progress.is_prepared;
        if needs_replay {
            let dataflow = &self.version.query.dataflow;
            let own = self.version.definition.namespace;
            let rest = dataflow.copy_state(store, current, own, &self.progress.copy_from);
            if let Some(rest) = rest.map_err(failed)? {
                self.progress.copy_from = rest.into();
                return Ok(false);
            }
        }

        self.version.start(store)?;
        if needs_replay {
            self.version.query.dataflow.start_replay();
        }
        self.progress.is_prepared = true;
        self.is_started = true;
        self.has_uncommitted = true;
        Ok(true)
    }

    /// Continues with another version that has the same state.
    pub(in crate::views) fn replace_version(&mut self, version: Version) {
        self.version = version;
        self.is_started = false;
    }

    /// Passes over a record that cannot be processed, if the view's error policy allows that.
    pub(in crate::views) fn reject(
        &mut self,
        environment: &Environment,
        input: &InputPartition,
        record: &Record,
        reason: &str,
    ) -> Result<(), JobError> {
        if environment.context.setup.spec.on_error == ErrorPolicy::Stop {
            let InputPartition { topic, partition } = input;
            let offset = record.offset;
            return Err(JobError::Fatal(format!(
                "cannot process {topic}-{partition} at offset {offset}: {reason}"
            )));
        }

        self.progress.left_out += 1;
        self.advance(input, record.offset + 1);
        Ok(())
    }

    fn advance(&mut self, input: &InputPartition, offset: i64) {
        let offsets = self.progress.positions.entry(input.topic.to_string());
        offsets.or_default().insert(input.partition, offset);
        if let Some(inputs) = &mut self.inputs {
            inputs.advance(input, offset);
        }
    }

    fn has_reached(&self, target: &Positions) -> bool {
        let mut topics = self.version.definition.plan.inputs.iter();
        let is_reached = |topic: &String| {
            let own = self.progress.positions.get(topic);
            let mut ends = target.get(topic).into_iter().flatten();
            ends.all(|(partition, end)| own.and_then(|own| own.get(partition)).unwrap_or(&0) >= end)
        };
        self.method == Method::Replay || topics.all(is_reached)
    }

    fn is_turn_over(&self, store: &StateStore, deadline: Instant) -> bool {
        store.is_full() || self.version.is_full() || Instant::now() >= deadline
    }

    fn catch_up(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        current: &Version,
        target: &Positions,
        deadline: Instant,
    ) -> Result<Turn, JobError> {
        // Finish each fetch unless a commit is needed, so that slow fetches make progress too.
        loop {
            if self.version.has_work() {
                self.version.work(store)?;
                self.has_uncommitted = true;
            } else if !self.has_reached(target) {
                self.has_advanced = false;
                for chunk in self.poll(environment, target)? {
                    if let Some(turn) = self.process(environment, store, &chunk)? {
                        return Ok(turn);
                    }
                }
            } else if !self.has_advanced {
                self.advance_like(current);
                continue;
            } else {
                self.has_caught_up = true;
                return Ok(Turn::Unfinished);
            }

            if self.is_turn_over(store, deadline) {
                return Ok(Turn::Unfinished);
            }
        }
    }

    /// Moves the watermarks as far as those of the `current` version, whose inputs may have been
    /// silent for long. Otherwise the switch would delete the windows that it has closed last.
    fn advance_like(&mut self, current: &Version) {
        self.has_advanced = true;
        if let Some(inputs) = &mut self.inputs {
            let dataflow = &mut self.version.query.dataflow;
            dataflow.inherit_silence(&current.query.dataflow);
            self.version.advance(inputs);
            self.has_uncommitted = true;
        }
    }

    /// Processes fetched records. Returns the result of the turn if that must end.
    fn process(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        chunk: &PolledChunk,
    ) -> Result<Option<Turn>, JobError> {
        let deadline = Instant::now() + TURN;
        let input = &chunk.input;
        let mut rest = &chunk.records[..];
        while let Some(first) = rest.first() {
            self.advance(input, first.offset);
            if self.is_turn_over(store, deadline) {
                return Ok(Some(Turn::Unfinished));
            }

            let count = match self.version.process(store, input, rest)? {
                // Another version can take this one's place only after a commit.
                Consumed::Misfit(_) if self.has_uncommitted => return Ok(Some(Turn::Unfinished)),
                Consumed::Misfit(reason) => {
                    return Ok(Some(Turn::Misfit(
                        input.clone(),
                        first.clone(),
                        reason.to_string(),
                    )));
                }
                Consumed::Processed(Processed::Records(count)) => count,
                Consumed::Processed(Processed::Rejected(reason)) => {
                    self.reject(environment, input, first, &reason)?;
                    1
                }
                Consumed::Processed(Processed::Late) => {
                    self.progress.left_out += 1;
                    1
                }
            };
            self.has_uncommitted = true;
            rest = &rest[count..];
        }

        self.advance(input, chunk.next_offset);
        Ok(None)
    }

    fn poll(
        &mut self,
        environment: &Environment,
        target: &Positions,
    ) -> Result<Vec<PolledChunk>, JobError> {
        let mut inputs = match self.inputs.take() {
            Some(inputs) => inputs,
            None => block_on(Box::pin(self.connect(environment)))?,
        };
        inputs.stop_at(target.clone());

        match block_on(Box::pin(inputs.poll())) {
            // Retention has overtaken the reader, which starts again at the log's new start.
            Err(SourceError::Deleted { .. }) if self.cause == Cause::Replacement => Ok(Vec::new()),
            polled => {
                self.inputs = Some(inputs);
                Ok(polled?)
            }
        }
    }

    async fn connect(&mut self, environment: &Environment) -> Result<Inputs, JobError> {
        let plan = &self.version.definition.plan;
        let mut client = environment.session.connect().await?;
        let mut inputs = Inputs::connect(&environment.context.kafka).await?;
        inputs.set_tables(plan.roles.tables.clone());

        for name in &plan.inputs {
            let topic = TopicSnapshot::load(&mut client, name).await?;
            let positions = self.progress.positions.entry(name.clone()).or_default();
            if self.cause == Cause::Replacement {
                for (partition, log_start) in topic.start_offsets() {
                    let position = positions.entry(partition).or_default();
                    *position = log_start.max(*position);
                }
            }
            inputs.add(&topic, positions.clone()).await?;
        }
        Ok(inputs)
    }

    /// Compares the next part of the view's topic with the staged rows.
    fn compare(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        deadline: Instant,
    ) -> Result<Turn, JobError> {
        let mut reader = match self.comparison.take() {
            Some(reader) => reader,
            None => block_on(Box::pin(read_own_topic(environment)))?,
        };

        while !store.is_full() && Instant::now() < deadline {
            let chunks = match block_on(Box::pin(reader.poll())) {
                Err(SourceError::Deleted { .. }) => return Ok(Turn::Unfinished),
                polled => polled?,
            };
            for chunk in chunks {
                for record in &chunk.records {
                    staging::compare(store, record).map_err(failed)?;
                }
                reader.advance(&chunk.input, chunk.next_offset);
                if store.is_full() {
                    break;
                }
            }

            if reader.completion().all(|(_, is_read)| is_read) {
                return Ok(Turn::Ready);
            }
        }

        self.comparison = Some(reader);
        Ok(Turn::Unfinished)
    }

    /// Adds the successor's progress and its changed rows to the store's uncommitted changes.
    pub(in crate::views) fn flush(&mut self, store: &mut StateStore) -> Result<(), JobError> {
        if let Some(inputs) = &mut self.inputs
            && self.is_started
            && !self.has_caught_up
        {
            self.version.advance(inputs);
        }

        self.has_uncommitted = false;
        let records = self.version.flush(store)?;
        let definition = &self.version.definition;
        let is_append_only = definition.plan.result.is_append_only;
        staging::stage(store, &records, is_append_only).map_err(failed)?;

        let save = |store: &mut StateStore| store.save(PROGRESS_KEY.into(), Some(&self.progress));
        store.within(definition.namespace, save).map_err(failed)
    }

    /// Returns the version, which is now the current one.
    pub(in crate::views) fn finish(self, store: &mut StateStore) -> Result<Version, JobError> {
        let namespace = self.version.definition.namespace;
        let deleted = store.within(namespace, |store| store.put(PROGRESS_KEY.into(), None));
        deleted.map_err(failed)?;
        Ok(self.version)
    }
}

async fn read_own_topic(environment: &Environment) -> Result<Inputs, JobError> {
    let context = &environment.context;
    let mut client = environment.session.connect().await?;
    let topic = TopicSnapshot::load(&mut client, &context.setup.spec.name).await?;

    let mut reader = Inputs::connect(&context.kafka).await?;
    reader.add(&topic, topic.start_offsets()).await?;
    Ok(reader)
}
