//! A compiled plan, and its execution.
//!
//! A *step* passes changes through the operators, from the leaves to the root, and either succeeds
//! or changes nothing. The changes start with records ([`Dataflow::step`]), or with one operator
//! that has *work* to do without input ([`Dataflow::work`]): a due timer, or the rest of something
//! that was too large for one step. The caller may commit between any two steps.
//!
//! ```text
//!   start ──► has_work? ──no──► step(records) ... ──► advance ──► save, commit
//!              ▲    │yes                                              │
//!              ├── work                                               │
//!              └──────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::physical_expr::PhysicalExprRef;
use tailwater_client::Record;

use crate::event_time::{EventTime, TimeOrigin};
use crate::node::Node;
use crate::operators::{Clock, KeySpace, Step};
use crate::progress::{NodeProgress, Progress};
use crate::stored_layout::ColumnLineage;
use crate::watermark::{Conditions, InputProgress};
use crate::{Changes, DataflowError, PartitionId, Result, StateStore, TopicRoles, WatermarkPolicy};

/// The store's key for the [`Progress`].
pub(crate) const PROGRESS_KEY: &[u8] = b"progress";
/// The rows that an operator should touch in one piece of its work.
pub(crate) const BUDGET_MAX: usize = 8192;
/// The least budget for a record's own step. What fails there can still reject the record, and what
/// is deferred cannot.
const RECORD_BUDGET_MIN: usize = 8;
/// How far ahead, and how exactly, [`Dataflow::next_timer_us`] looks for a window that closes.
const LOOKAHEAD_US: i64 = 24 * 3600 * 1_000_000;
const LOOKAHEAD_PRECISION_US: i64 = 500_000;

/// The reason why a topic with a TRUNCATE is not a table.
pub const UNORDERED_TRUNCATE: &str =
    "a TRUNCATE has no order among the records of other partitions; use a topic with one partition";
const FUTURE_TIMES: &str = "some event times were in the future: those records are in the view, but did not move its \
     watermark";

/// Consecutive records of one partition.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The partition.
    pub partition: PartitionId,
    /// The records.
    pub records: &'a [Record],
    /// A row for each record, with the topic's columns in [`Dataflow::inputs`].
    pub rows: &'a RecordBatch,
    /// In a step without records, the rows to remove from each table.
    pub removal: Option<Removal>,
    /// Whether the first record is a TRUNCATE, which earlier steps have applied.
    pub is_truncate: bool,
}

/// One step of removing a table's old rows, for a TRUNCATE or at the end of a capture's reload. The
/// step is repeated while [`Dataflow::is_removing`] is set.
#[derive(Clone, Copy)]
pub struct Removal {
    /// The offset below which a key's last record is old.
    pub before_offset: i64,
    /// The number of keys that the step examines.
    pub keys_max: usize,
}

/// Where the changes of a step come from.
#[derive(Clone, Copy)]
enum Cause<'a> {
    Start,
    Records(Input<'a>),
    /// The deferred work of the operator with this index.
    Deferred(usize),
    /// The due timers of the operator with this index.
    Timers(usize),
}

/// The operators of one plan.
#[derive(Default)]
pub struct Dataflow {
    /// In postfix order.
    pub(crate) nodes: Vec<Node>,
    pub(crate) lineage: ColumnLineage,
    /// The topic that each scan reads, as indexes of `nodes` and of `inputs`.
    pub(crate) scanned_topics: BTreeMap<usize, usize>,
    /// The event times on which the operators' watermarks depend.
    pub(crate) origins: Vec<Arc<TimeOrigin>>,
    /// The topics, each with the positions of the columns that are read.
    pub inputs: Vec<(String, BTreeSet<usize>)>,
    /// Columns of the result in which no two rows agree, if any are known.
    pub key: Option<Vec<usize>>,
    /// Whether no row of the result is ever deleted.
    pub is_append_only: bool,
    /// Whether the number of the result's rows grows for as long as records arrive.
    pub grows: bool,
    /// Whether results wait for the watermark, as with `EMIT ON WINDOW CLOSE`.
    pub emits_on_close: bool,
    /// A timestamp column of the result. A row is final once its value there is below
    /// [`Dataflow::final_before_us`].
    pub closing_column: Option<usize>,
    /// The timestamp columns whose values never decrease from one emitted row to the next.
    pub ordered_columns: Vec<usize>,
    /// The topics whose tombstones delete rows.
    pub tables: BTreeSet<String>,
    /// The topics that are joined as tables, and those that are streams.
    pub roles: TopicRoles,
    /// The last thing that was odd about a record, as a message for the user.
    pub warning: Option<&'static str>,
    /// Whether the last step has left keys that its [`Removal`] must still examine.
    pub is_removing: bool,

    pub(crate) progress: Progress,
    /// Whether `progress` has changes that must be committed with the operators' state. The mere
    /// passing of time is not one, so an idle dataflow writes nothing.
    pub(crate) needs_saving: bool,
    /// The watermark that each operator gets once those below it have no due timers.
    pub(crate) targets: Vec<i64>,
    /// The arguments of the last call of [`Dataflow::advance`].
    pub(crate) last_advance: Option<(InputProgress, WatermarkPolicy)>,
    /// The budget of the next step, and its limit.
    pub(crate) budget: usize,
    pub(crate) budget_max: usize,
}

/// Returns the values of an event-time expression. A row for which it fails has no time: a filter
/// may yet remove that row, and otherwise the operator that needs the time reports the error.
fn valid_times(rows: &Changes, expr: &PhysicalExprRef) -> Result<Vec<i64>> {
    let count = rows.len();
    match rows.times(expr) {
        Ok(times) => Ok(times.into_iter().flatten().collect()),
        Err(_) if count <= 1 => Ok(Vec::new()),
        Err(_) => {
            let mut times = valid_times(&rows.take(0..count / 2)?, expr)?;
            times.extend(valid_times(&rows.take(count / 2..count)?, expr)?);
            Ok(times)
        }
    }
}

impl Dataflow {
    /// Continues from the state in `store`, and emits the rows that the result has before any
    /// record, unless an earlier run has. It must be the first call. `now_us` is the wall clock in
    /// Unix microseconds.
    ///
    /// # Errors
    /// An operator or `emit` has failed. The store is unchanged.
    pub fn start(
        &mut self,
        store: &mut StateStore,
        now_us: i64,
        emit: impl FnOnce(&mut StateStore, Changes) -> Result<()>,
    ) -> Result<()> {
        let stored: Option<Progress> = store.load(PROGRESS_KEY)?;
        let is_new = stored.is_none();

        self.progress = stored.unwrap_or_default();
        self.progress.now = self.progress.now.max(now_us);
        let Progress { nodes, origins, .. } = &mut self.progress;
        nodes.resize_with(self.nodes.len(), NodeProgress::default);
        origins.resize_with(self.origins.len(), Default::default);

        self.run(store, Cause::Start, emit)?;
        self.needs_saving = is_new;
        Ok(())
    }

    /// Processes records, and passes the result's changes to `emit`.
    ///
    /// # Errors
    /// An operator or `emit` has failed. The store is unchanged.
    ///
    /// # Panics
    /// The dataflow [has work](Dataflow::has_work).
    pub fn step(
        &mut self,
        store: &mut StateStore,
        input: Input<'_>,
        emit: impl FnOnce(&mut StateStore, Changes) -> Result<()>,
    ) -> Result<()> {
        assert!(!self.has_work(), "records must wait for unfinished work");
        self.is_removing = false;
        self.run(store, Cause::Records(input), emit)?;
        self.budget = self.budget_max.min(2 * self.budget);
        Ok(())
    }

    /// Makes the next step defer more of its work, after a single record has exceeded a limit.
    /// Returns false if that has been tried enough, so that the record itself must be at fault.
    pub fn reduce_budget(&mut self) -> bool {
        let can_reduce = self.budget > RECORD_BUDGET_MIN;
        self.budget = if can_reduce {
            self.budget.div_ceil(4)
        } else {
            self.budget_max
        };
        can_reduce
    }

    /// Returns whether [`Dataflow::work`] must be called before any further records.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.next_work().is_some()
    }

    fn next_work(&self) -> Option<Cause<'static>> {
        // Resume the operator nearest the root, so that none with deferred work gets more input.
        let nodes = &self.progress.nodes;
        if let Some(index) = nodes.iter().rposition(|node| node.is_deferred) {
            return Some(Cause::Deferred(index));
        }

        let now = self.progress.now;
        let due = nodes.iter().position(|node| node.has_due_timer(now));
        due.map(Cause::Timers)
    }

    /// Tries the next piece of the work that needs no input, and passes the result's changes to
    /// `emit`. If the piece fails, it is undone and the next call tries a smaller one.
    ///
    /// # Errors
    /// The store has failed, or even the smallest piece fails.
    pub fn work(
        &mut self,
        store: &mut StateStore,
        emit: impl FnOnce(&mut StateStore, Changes) -> Result<()>,
    ) -> Result<()> {
        let Some(cause) = self.next_work() else {
            return Ok(());
        };

        match self.run(store, cause, emit) {
            Ok(()) => self.budget = self.budget_max.min(2 * self.budget),
            Err(error @ DataflowError::Storage(_)) => return Err(error),
            Err(error) if self.budget == 1 => return Err(error),
            Err(_) => self.budget = self.budget.div_ceil(4),
        }
        Ok(())
    }

    /// Runs one step.
    fn run(
        &mut self,
        store: &mut StateStore,
        cause: Cause<'_>,
        emit: impl FnOnce(&mut StateStore, Changes) -> Result<()>,
    ) -> Result<()> {
        // Work on copies, which are dropped if the step fails.
        let mut nodes = self.progress.nodes.clone();
        let mut times = vec![Vec::new(); self.origins.len()];

        store.atomically(|store| {
            let mut stack = Vec::<Changes>::new();
            for (index, progress) in nodes.iter_mut().enumerate() {
                let inputs = stack.split_off(stack.len() - self.nodes[index].input_count);
                let output = self.call(index, &inputs, cause, store, progress)?;

                for (origin, times) in self.origins.iter().zip(&mut times) {
                    if origin.node == index && output.len() > 0 {
                        *times = valid_times(&output, &origin.compiled)?;
                    }
                }
                stack.push(output);
            }
            emit(store, stack.pop().expect("a plan has a root"))
        })?;

        self.progress.nodes = nodes;
        self.needs_saving = true;
        if let Cause::Records(input) = cause {
            self.observe(input.partition, &times);
        }
        self.adopt_targets();
        Ok(())
    }

    /// Calls one operator, if the step concerns it.
    fn call(
        &mut self,
        index: usize,
        inputs: &[Changes],
        cause: Cause<'_>,
        store: &mut StateStore,
        progress: &mut NodeProgress,
    ) -> Result<Changes> {
        let node = &self.nodes[index];
        let has_input = inputs.iter().any(|input| input.len() > 0);
        let mut step = Step {
            store,
            keys: KeySpace::new(index),
            input: None,
            schema: &node.schema,
            watermark: progress.watermark,
            now: self.progress.now,
            warning: None,
            is_removing: false,
            progress,
            budget: self.budget,
        };

        let output = match cause {
            Cause::Deferred(due) if due == index => {
                step.progress.is_deferred = false;
                node.operator.resume(&mut step)?
            }
            Cause::Timers(due) if due == index => node.operator.on_timers(&mut step)?,
            Cause::Records(input) if has_input || inputs.is_empty() => {
                step.input = Some(input);
                node.operator.apply(inputs, &mut step)?
            }
            Cause::Start if !step.progress.is_deferred => node.operator.apply(inputs, &mut step)?,
            _ if has_input => node.operator.apply(inputs, &mut step)?,
            _ => Changes::empty(&node.schema),
        };

        self.is_removing |= step.is_removing;
        self.warning = step.warning.or(self.warning);
        Ok(output)
    }

    /// Notes the event times that each origin has had in a step.
    fn observe(&mut self, partition: PartitionId, times: &[Vec<i64>]) {
        let now = self.progress.now;
        for (index, origin) in self.origins.iter().enumerate() {
            let state = &mut self.progress.origins[index];
            if !times[index].is_empty() && state.observe(origin, partition, &times[index], now) {
                self.warning = Some(FUTURE_TIMES);
            }
        }
    }

    /// Moves the operators' watermarks to their targets, up to the first operator that then has
    /// work. What that one emits must reach the later operators before their watermarks move.
    fn adopt_targets(&mut self) {
        let Progress { now, nodes, .. } = &mut self.progress;
        if nodes.iter().any(|node| node.is_deferred) {
            return;
        }

        for (node, target) in nodes.iter_mut().zip(&self.targets) {
            node.watermark = node.watermark.max(*target);
            if node.has_due_timer(*now) {
                return;
            }
        }
    }

    /// Moves the processing time to `now_us` and the watermarks as far as `inputs` allow, which may
    /// make timers due. Time stands still while there is work, so that records get their turn.
    pub fn advance(&mut self, inputs: InputProgress, policy: WatermarkPolicy, now_us: i64) {
        if self.has_work() {
            return;
        }

        let now = self.progress.now.max(now_us);
        self.progress.now = now;
        for (origin, times) in self.origins.iter().zip(&mut self.progress.origins) {
            for partition in inputs.is_read.keys() {
                if origin.topics.contains(&partition.0) {
                    self.needs_saving |= times.add_partition(*partition, now);
                }
            }
        }

        self.last_advance = Some((inputs, policy));
        self.targets = self.watermarks_after(0);
        self.adopt_targets();
        self.needs_saving |= self.has_work();
    }

    /// Reads when each partition had its last row, from the state of another plan with the same
    /// inputs. This dataflow must never start, and only serves [`Dataflow::inherit_silence`].
    ///
    /// # Errors
    /// The store has failed.
    pub fn load_silence(&mut self, store: &StateStore) -> Result<()> {
        let stored: Option<Progress> = store.load(PROGRESS_KEY)?;
        self.progress.origins = stored.unwrap_or_default().origins;
        Ok(())
    }

    /// Counts each partition as silent since `other` had its last row. This dataflow must have just
    /// read the same records again, which would otherwise restart the idle timeouts.
    pub fn inherit_silence(&mut self, other: &Self) {
        let mut arrivals = BTreeMap::new();
        for times in &other.progress.origins {
            for ((other_index, partition), arrival) in times.arrivals() {
                let topic = &other.inputs[other_index].0;
                if let Some(index) = self.inputs.iter().position(|(name, _)| name == topic) {
                    let latest = arrivals.entry((index, partition)).or_insert(arrival);
                    *latest = arrival.max(*latest);
                }
            }
        }

        for times in &mut self.progress.origins {
            times.backdate(&arrivals);
        }
        self.needs_saving = true;
    }

    /// Returns the conditions of the last [`Dataflow::advance`], as they will be after `delay_us`
    /// without records.
    fn conditions_after(&self, delay_us: i64) -> Option<Conditions<'_>> {
        let (inputs, policy) = self.last_advance.as_ref()?;
        Some(Conditions {
            is_read: &inputs.is_read,
            checked_us: inputs.checked_us.saturating_add(delay_us),
            now_us: self.progress.now.saturating_add(delay_us),
            policy: *policy,
            passes_when_idle: self.emits_on_close,
        })
    }

    fn origin_index(&self, origin: &TimeOrigin) -> usize {
        let index = self.origins.iter().position(|known| **known == *origin);
        index.expect("the compiler has registered each origin")
    }

    /// Computes each operator's watermark after `delay_us` without records.
    fn watermarks_after(&self, delay_us: i64) -> Vec<i64> {
        let Some(conditions) = self.conditions_after(delay_us) else {
            return Vec::new();
        };

        let mut readings = Vec::new();
        for (origin, times) in self.origins.iter().zip(&self.progress.origins) {
            readings.push(times.read(origin, conditions));
        }
        let read_origin = |origin: &TimeOrigin| readings[self.origin_index(origin)];
        let read = |time: &EventTime| time.read(&read_origin, self.emits_on_close).time;

        let formulas = self.nodes.iter().map(|node| node.watermark.as_ref());
        formulas.map(|time| time.map_or(i64::MIN, read)).collect()
    }

    /// Adds the clocks to the store's uncommitted changes. It must precede each commit.
    ///
    /// # Errors
    /// The store has failed.
    pub fn save(&mut self, store: &mut StateStore) -> Result<()> {
        if std::mem::take(&mut self.needs_saving) {
            store.save(PROGRESS_KEY.into(), Some(&self.progress))?;
        }
        Ok(())
    }

    /// Returns the time in Unix microseconds at which the dataflow next needs
    /// [`Dataflow::advance`] if no record arrives, or `None` if it never does.
    #[must_use]
    pub fn next_timer_us(&self) -> Option<i64> {
        let Progress { now, nodes, .. } = &self.progress;
        if self.has_work() {
            return Some(*now);
        }

        let processing = nodes.iter().map(|node| node.first_timer(Clock::Processing));
        let processing = processing.filter(|time| *time < i64::MAX);
        let event = self.delay_until_closing().map(|delay| now + delay);
        processing.chain(event).min()
    }

    /// Returns how long the inputs must stay silent for a watermark to reach a timer.
    fn delay_until_closing(&self) -> Option<i64> {
        let nodes = &self.progress.nodes;
        let has_timer = |node: &NodeProgress| node.first_timer(Clock::Event) < i64::MAX;
        if !nodes.iter().any(has_timer) {
            return None;
        }
        if self.last_advance.is_none() {
            return Some(0);
        }

        let is_due_after = |delay_us| {
            let mut pairs = nodes.iter().zip(self.watermarks_after(delay_us));
            pairs.any(|(node, watermark)| node.first_timer(Clock::Event) < watermark)
        };
        if !is_due_after(LOOKAHEAD_US) {
            return self.emits_on_close.then_some(LOOKAHEAD_US);
        }

        let mut too_early = 0;
        let mut due = LOOKAHEAD_US;
        while due - too_early > LOOKAHEAD_PRECISION_US {
            let middle = too_early.midpoint(due);
            if is_due_after(middle) {
                due = middle;
            } else {
                too_early = middle;
            }
        }
        Some(due)
    }

    /// Returns the time in Unix microseconds below which a value of [`Dataflow::closing_column`]
    /// means that its row is final.
    #[must_use]
    pub fn final_before_us(&self) -> i64 {
        let root = self.progress.nodes.last();
        root.filter(|_| self.closing_column.is_some())
            .map_or(i64::MIN, |root| root.watermark)
    }

    /// Returns the latest watermark of an input in Unix milliseconds.
    #[must_use]
    pub fn watermark_ms(&self) -> Option<i64> {
        let conditions = self.conditions_after(0)?;
        let origins = self.origins.iter().zip(&self.progress.origins);
        let latest = origins.map(|(origin, times)| times.read(origin, conditions).time);
        let time_us = latest.max().filter(|time_us| *time_us >= 0)?;
        Some(time_us / 1000)
    }

    /// Returns the number of partitions that a watermark does not wait for, or `None` if no
    /// operator has a watermark.
    #[must_use]
    pub fn idle_partitions(&self) -> Option<usize> {
        if self.origins.is_empty() {
            return None;
        }

        let conditions = self.conditions_after(0)?;
        let is_idle = |partition: &&PartitionId| {
            let mut origins = self.origins.iter().zip(&self.progress.origins);
            origins.any(|(origin, times)| times.is_idle(origin, **partition, conditions))
        };
        Some(conditions.is_read.keys().filter(is_idle).count())
    }

    /// Returns those of the partitions with a backlog that should wait, because they are far ahead
    /// of another one and their state could not be dropped. It never returns all, which is why only
    /// one watermark decides: the one with the most origins.
    #[must_use]
    pub fn partitions_ahead(
        &self,
        lagging: &[PartitionId],
        policy: WatermarkPolicy,
    ) -> Vec<PartitionId> {
        let formulas = self.nodes.iter().filter_map(|node| node.watermark.as_ref());
        let origins = formulas.map(EventTime::origins).max_by_key(Vec::len);
        let origins = origins.unwrap_or_default();

        let mut times = Vec::new();
        for partition in lagging {
            let slowest = origins
                .iter()
                .filter(|origin| origin.topics.contains(&partition.0))
                .map(|origin| self.progress.origins[self.origin_index(origin)].time_of(*partition))
                .min();
            times.extend(slowest.map(|time| (time, *partition)));
        }

        let slowest = times.iter().map(|(time, _)| *time).min();
        let limit = slowest.map_or(i64::MAX, |time| time.saturating_add(policy.lateness_us()));
        times.retain(|(time, _)| *time > limit);
        times.into_iter().map(|(_, partition)| partition).collect()
    }
}
