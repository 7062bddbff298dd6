//! A view without a process, for tests: SQL text in, changes out.
//!
//! The SQL is DataFusion's own, plus `tumble(t, time, size)`, `hop(t, time, slide, size)` and
//! `session(t, time, gap, key, ..)` with lengths in seconds. A row is text with commas between its
//! values. An empty value is null, and a timestamp is a Unix time in seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Int64Type, Schema, SchemaRef, TimeUnit};
use datafusion::arrow::util::display::array_value_to_string;
use datafusion::datasource::{MemTable, source_as_provider};
use datafusion::logical_expr::{LogicalPlan, TableScan};
use datafusion::prelude::{SessionConfig, SessionContext};
use tailwater_client::Record;

use crate::dataflow::BUDGET_MAX;
use crate::encoding::cast;
use crate::{
    Changes, Dataflow, Input, InputProgress, PlanContext, Result, SourceTable, StateStore,
    WatermarkPolicy, functions,
};

const SECOND_US: i64 = 1_000_000;
/// The key in a table's metadata that says what kind of topic it is.
const KIND: &str = "kind";

/// A generator of repeatable numbers (SplitMix64).
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number from 0 to `limit - 1`.
    pub(crate) fn below(&mut self, limit: i64) -> i64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit.unsigned_abs()).cast_signed()
    }
}

/// A topic with one partition.
struct Topic {
    schema: SchemaRef,
    is_table: bool,
    /// The current rows, by their key in a table and by their offset in a stream.
    rows: BTreeMap<String, String>,
    next_offset: i64,
}

/// The topics and settings of a view.
#[derive(Default)]
pub(crate) struct HarnessBuilder {
    topics: BTreeMap<String, Topic>,
    lateness_seconds: u64,
    ttl_seconds: Option<i64>,
    emits_on_close: bool,
    budget: Option<usize>,
    restarts_between_pieces: bool,
}

/// A running view.
pub(crate) struct Harness {
    pub(crate) dataflow: Dataflow,
    pub(crate) store: StateStore,
    /// The number of steps without input so far.
    pub(crate) pieces: usize,
    /// The most copies of rows that one step has inserted and deleted.
    pub(crate) largest_step: u64,
    settings: HarnessBuilder,
    plan: LogicalPlan,
    sql: Option<String>,
    now_us: i64,
    result: BTreeMap<String, i64>,
    /// The number of the result's rows with each key.
    key_counts: BTreeMap<String, i64>,
    changes: Vec<String>,
    writes: usize,
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

fn parse_rows(schema: &SchemaRef, rows: &[&str]) -> RecordBatch {
    let mut columns = Vec::new();
    for (index, field) in schema.fields().iter().enumerate() {
        let values = rows.iter().map(|row| row.split(',').nth(index));
        let values = values.map(|value| value.filter(|value| !value.is_empty()));

        let array: ArrayRef = if matches!(field.data_type(), DataType::Timestamp(..)) {
            let micros = |text: &str| (text.parse::<f64>().unwrap() * 1e6).round() as i64;
            Arc::new(Int64Array::from_iter(values.map(|text| text.map(micros))))
        } else {
            Arc::new(StringArray::from_iter(values))
        };
        columns.push(cast(&array, field.data_type()).unwrap());
    }
    RecordBatch::try_new(Arc::clone(schema), columns).unwrap()
}

fn format_rows(batch: &RecordBatch) -> Vec<String> {
    let mut rows = vec![Vec::new(); batch.num_rows()];
    for column in batch.columns() {
        if let DataType::Timestamp(_, zone) = column.data_type() {
            let micros = DataType::Timestamp(TimeUnit::Microsecond, zone.clone());
            let micros = cast(&cast(column, &micros).unwrap(), &DataType::Int64).unwrap();
            for (row, time) in rows.iter_mut().zip(micros.as_primitive::<Int64Type>()) {
                row.push(time.map_or(String::new(), |time| (time as f64 / 1e6).to_string()));
            }
        } else {
            for (index, row) in rows.iter_mut().enumerate() {
                row.push(array_value_to_string(column, index).unwrap());
            }
        }
    }
    rows.into_iter().map(|row| row.join(",")).collect()
}

/// Splits the arguments of a call, given the text after its opening parenthesis. Returns them with
/// the text after the call.
fn split_arguments(text: &str) -> (Vec<&str>, &str) {
    let mut arguments = Vec::new();
    let mut start = 0;
    let mut depth = 0;
    for (position, character) in text.char_indices() {
        match character {
            ',' | ')' if depth == 0 => {
                arguments.push(text[start..position].trim());
                start = position + 1;
                if character == ')' {
                    break;
                }
            }
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    (arguments, &text[start..])
}

/// Replaces the table functions with the subqueries that the planner generates for them.
fn expand_windows(sql: &str) -> String {
    for name in ["tumble(", "hop(", "session("] {
        let Some((before, call)) = sql.split_once(name) else {
            continue;
        };
        let (arguments, after) = split_arguments(call);
        let source = arguments[0];
        let time = arguments[1];
        let micros = |index: usize| arguments[index].parse::<i64>().unwrap() * SECOND_US;
        let fixed = |start: String, size: i64| {
            format!(
                r##"SELECT *, "#window_end"(window_start, {size}) AS window_end
                    FROM (SELECT *, {start} AS window_start FROM {source})"##
            )
        };

        let length = micros(2);
        let query = match name {
            "tumble(" => fixed(format!(r##""#window_start"({time}, {length})"##), length),
            "hop(" => {
                let size = micros(3);
                let starts = format!(r##"unnest("#window_starts"({time}, {length}, {size}))"##);
                fixed(starts, size)
            }
            _ => {
                let keys = arguments[3..].join(", ");
                let call = format!("({time}, {length}) OVER (PARTITION BY {keys} ORDER BY {time})");
                format!(
                    r##"SELECT *, "#session_start"{call} AS window_start,
                        "#session_end"{call} AS window_end FROM {source}"##
                )
            }
        };
        return expand_windows(&format!("{before}({query}){after}"));
    }
    sql.to_owned()
}

fn source(scan: &TableScan) -> Option<SourceTable> {
    let schema = source_as_provider(&scan.source).ok()?.schema();
    let kind = schema.metadata().get(KIND)?;
    let is_table = kind == "table";
    Some(SourceTable {
        topic: scan.table_name.table().to_owned(),
        is_latest: is_table,
        is_view: kind == "view",
        ordered_columns: vec![0],
        key: is_table.then(|| vec![0]),
        ..SourceTable::default()
    })
}

impl HarnessBuilder {
    fn topic(mut self, name: &str, columns: &str, kind: &str) -> Self {
        let mut fields = Vec::new();
        for column in columns.split(',') {
            let (name, type_name) = column.trim().split_once(' ').unwrap();
            let data_type = match type_name {
                "bigint" => DataType::Int64,
                "double" => DataType::Float64,
                "text" => DataType::Utf8,
                "boolean" => DataType::Boolean,
                "timestamptz" => DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into())),
                other => panic!("unknown type {other}"),
            };
            fields.push(Field::new(name, data_type, true));
        }

        let metadata = [(KIND.to_owned(), kind.to_owned())];
        let topic = Topic {
            schema: Arc::new(Schema::new_with_metadata(fields, metadata.into())),
            is_table: kind == "table",
            rows: BTreeMap::new(),
            next_offset: 0,
        };
        self.topics.insert(name.to_owned(), topic);
        self
    }

    /// Adds a topic whose records are all rows. `columns` is as in `id bigint, name text`.
    pub(crate) fn stream(self, name: &str, columns: &str) -> Self {
        self.topic(name, columns, "stream")
    }

    /// Adds a topic that is read as with `latest()`. Its first column is the key.
    pub(crate) fn table(self, name: &str, columns: &str) -> Self {
        self.topic(name, columns, "table")
    }

    /// Adds a view that emits closed windows, in the order of its first column.
    pub(crate) fn closed_windows(self, name: &str, columns: &str) -> Self {
        self.topic(name, columns, "view")
    }

    pub(crate) fn lateness(mut self, seconds: u64) -> Self {
        self.lateness_seconds = seconds;
        self
    }

    pub(crate) fn ttl(mut self, seconds: i64) -> Self {
        self.ttl_seconds = Some(seconds);
        self
    }

    pub(crate) fn emit_on_close(mut self) -> Self {
        self.emits_on_close = true;
        self
    }

    /// Limits the rows in each piece of work.
    pub(crate) fn budget(mut self, rows: usize) -> Self {
        self.budget = Some(rows);
        self
    }

    /// Restarts the view before each piece of work.
    pub(crate) fn restart_between_pieces(mut self) -> Self {
        self.restarts_between_pieces = true;
        self
    }

    /// Returns a session whose tables have the topics' current rows.
    fn session(&self) -> SessionContext {
        let mut config = SessionConfig::new().with_target_partitions(1);
        let options = config.options_mut();
        options.execution.time_zone = Some("+00:00".to_owned());
        options.sql_parser.map_string_types_to_utf8view = false;
        options.optimizer.enable_leaf_expression_pushdown = false;

        let context = SessionContext::new_with_config(config);
        functions::register(&context);
        for (name, topic) in &self.topics {
            let rows = Vec::from_iter(topic.rows.values().map(String::as_str));
            let batch = parse_rows(&topic.schema, &rows);
            let table = MemTable::try_new(Arc::clone(&topic.schema), vec![vec![batch]]).unwrap();
            context.register_table(name, Arc::new(table)).unwrap();
        }
        context
    }

    fn compile(&self, plan: &LogicalPlan) -> Result<Dataflow> {
        let context = PlanContext {
            properties: Default::default(),
            source,
            guard: Ok,
            ttl_us: self.ttl_seconds.map(|seconds| seconds * SECOND_US),
            emits_on_close: self.emits_on_close,
        };
        let mut dataflow = Dataflow::compile(plan, &context)?;
        dataflow.budget_max = self.budget.unwrap_or(BUDGET_MAX);
        dataflow.budget = dataflow.budget_max;
        Ok(dataflow)
    }

    fn start(self, plan: LogicalPlan, sql: Option<String>) -> Result<Harness> {
        let mut harness = Harness {
            dataflow: self.compile(&plan)?,
            store: StateStore::in_memory()?,
            pieces: 0,
            largest_step: 0,
            settings: self,
            plan,
            sql,
            now_us: Harness::START_SECONDS * SECOND_US,
            result: BTreeMap::new(),
            key_counts: BTreeMap::new(),
            changes: Vec::new(),
            writes: 0,
        };
        harness.restart();
        Ok(harness)
    }

    pub(crate) fn try_build(self, sql: &str) -> Result<Harness> {
        let sql = expand_windows(sql);
        let state = self.session().state();
        let plan = block_on(state.create_logical_plan(&sql))?;
        let plan = state.optimize(&crate::plan_temporal_filters(plan)?)?;
        self.start(plan, Some(sql))
    }

    pub(crate) fn build(self, sql: &str) -> Harness {
        self.try_build(sql)
            .unwrap_or_else(|error| panic!("{error}: {sql}"))
    }

    /// Runs the plan that `plan` returns, as it is.
    pub(crate) fn build_plan(self, plan: impl FnOnce(&SessionContext) -> LogicalPlan) -> Harness {
        let plan = plan(&self.session());
        self.start(plan, None).unwrap()
    }
}

impl Harness {
    /// The processing time at which a view starts.
    pub(crate) const START_SECONDS: i64 = 2_000_000_000;

    pub(crate) fn builder() -> HarnessBuilder {
        HarnessBuilder::default()
    }

    /// Runs one step, and adds its changes to the result if it succeeds.
    fn run(
        &mut self,
        step: impl FnOnce(
            &mut Dataflow,
            &mut StateStore,
            &mut dyn FnMut(&mut StateStore, Changes) -> Result<()>,
        ) -> Result<()>,
    ) -> Result<()> {
        let mut emitted = None;
        step(&mut self.dataflow, &mut self.store, &mut |_, changes| {
            emitted = Some(changes);
            Ok(())
        })?;
        let Some(changes) = emitted else {
            return Ok(());
        };

        self.check_keys(&changes);
        let copies = changes.weights.iter().map(|weight| weight.unsigned_abs());
        self.largest_step = self.largest_step.max(copies.sum());

        for (row, weight) in format_rows(&changes.rows).into_iter().zip(changes.weights) {
            assert!(
                weight >= 0 || !self.dataflow.is_append_only,
                "deleted {row}"
            );
            let sign = if weight > 0 { '+' } else { '-' };
            for _ in 0..weight.abs() {
                self.changes.push(format!("{sign}{row}"));
            }
            *self.result.entry(row).or_default() += weight;
        }
        Ok(())
    }

    /// Checks that the result has at most one row with each key after a step.
    fn check_keys(&mut self, changes: &Changes) {
        let Some(columns) = &self.dataflow.key else {
            return;
        };

        let keys = format_rows(&changes.rows.project(columns).unwrap());
        for (key, weight) in keys.iter().zip(&changes.weights) {
            *self.key_counts.entry(key.clone()).or_default() += weight;
        }
        for key in keys {
            let count = self.key_counts[&key];
            assert!(
                matches!(count, 0 | 1),
                "{count} rows have key {key}: {:?}",
                self.sql
            );
        }
    }

    fn finish_work(&mut self) -> Result<()> {
        while self.dataflow.has_work() {
            if self.settings.restarts_between_pieces {
                self.reload();
            }
            self.pieces += 1;
            self.run(|dataflow, store, emit| dataflow.work(store, emit))?;
        }
        Ok(())
    }

    fn commit(&mut self) {
        self.dataflow.save(&mut self.store).unwrap();
        self.writes += self.store.pending().count();
        self.store.commit().unwrap();
    }

    fn reload(&mut self) {
        self.commit();
        self.dataflow = self.settings.compile(&self.plan).unwrap();
        let now_us = self.now_us;
        self.run(|dataflow, store, emit| dataflow.start(store, now_us, emit))
            .unwrap();
    }

    /// Commits, compiles the query again, and continues from the store.
    pub(crate) fn restart(&mut self) {
        self.reload();
        self.finish_work().unwrap();
    }

    /// Sends one step of records. A row that is only a key is a tombstone if `is_deletion`.
    fn send(&mut self, name: &str, rows: &[&str], is_deletion: bool) -> Result<()> {
        let topic = &self.settings.topics[name];
        let batch = parse_rows(&topic.schema, rows);
        let mut keys = Vec::new();
        let mut records = Vec::new();
        for (offset, row) in (topic.next_offset..).zip(rows) {
            let key = if topic.is_table {
                row.split(',').next().unwrap().to_owned()
            } else {
                offset.to_string()
            };
            records.push(Record {
                key: Some(key.clone().into()),
                value: (!is_deletion).then(|| (*row).to_owned().into()),
                offset,
                ..Record::default()
            });
            keys.push(key);
        }

        let inputs = &self.dataflow.inputs;
        if let Some(index) = inputs.iter().position(|(topic, _)| topic == name) {
            let input = Input {
                partition: (index, 0),
                records: &records,
                rows: &batch,
                removal: None,
                is_truncate: false,
            };
            self.run(|dataflow, store, emit| dataflow.step(store, input, emit))?;
        }

        let topic = self.settings.topics.get_mut(name).unwrap();
        for (key, row) in keys.into_iter().zip(rows) {
            topic.next_offset += 1;
            if is_deletion {
                topic.rows.remove(&key);
            } else {
                topic.rows.insert(key, (*row).to_owned());
            }
        }
        self.finish_work()
    }

    /// Processes rows in one step, and then all deferred work. Rejected rows are left out of
    /// [`Harness::batch_rows`] too.
    pub(crate) fn try_insert(&mut self, topic: &str, rows: &[&str]) -> Result<()> {
        self.send(topic, rows, false)
    }

    pub(crate) fn insert(&mut self, topic: &str, rows: &[&str]) {
        self.try_insert(topic, rows).unwrap();
    }

    /// Sends a tombstone to a table.
    pub(crate) fn delete(&mut self, topic: &str, key: &str) {
        self.send(topic, &[key], true).unwrap();
    }

    /// Does what a job does at a commit: moves the watermarks, fires the timers and commits.
    pub(crate) fn advance(&mut self) {
        let topics = 0..self.dataflow.inputs.len();
        let inputs = InputProgress {
            is_read: topics.map(|topic| ((topic, 0), true)).collect(),
            checked_us: self.now_us,
        };
        let policy = WatermarkPolicy {
            lateness: Duration::from_secs(self.settings.lateness_seconds),
            idle_timeout: Duration::from_mins(1),
        };

        // A restart forgets how far the watermarks were about to move, so repeat until they rest.
        loop {
            self.dataflow.advance(inputs.clone(), policy, self.now_us);
            if !self.dataflow.has_work() {
                break;
            }
            self.finish_work().unwrap();
        }
        self.commit();
    }

    /// Lets processing time pass, and then advances.
    pub(crate) fn sleep(&mut self, seconds: i64) {
        self.now_us += seconds * SECOND_US;
        self.advance();
    }

    /// Returns the view's rows, sorted.
    pub(crate) fn rows(&self) -> Vec<String> {
        let mut rows = Vec::new();
        for (row, copies) in &self.result {
            assert!(*copies >= 0, "{row} was deleted more often than inserted");
            rows.extend(std::iter::repeat_n(row.clone(), *copies as usize));
        }
        rows
    }

    /// Returns the changes since the last call, sorted, each as `+` or `-` and a row.
    pub(crate) fn take_changes(&mut self) -> Vec<String> {
        let mut changes = self.take_changes_in_order();
        changes.sort();
        changes
    }

    pub(crate) fn take_changes_in_order(&mut self) -> Vec<String> {
        std::mem::take(&mut self.changes)
    }

    /// Returns DataFusion's result of the query over the topics' current rows, sorted.
    pub(crate) fn batch_rows(&self) -> Vec<String> {
        let sql = self.sql.as_ref().expect("the view was built from SQL");
        let context = self.settings.session();
        let batches = block_on(async { context.sql(sql).await?.collect().await }).unwrap();

        let mut rows = Vec::from_iter(batches.iter().flat_map(format_rows));
        rows.sort();
        rows
    }

    #[track_caller]
    pub(crate) fn assert_matches_batch(&self) {
        assert_eq!(self.rows(), self.batch_rows(), "{:?}", self.sql);
    }

    /// Returns the number of the operators' entries in the store, including their timers.
    pub(crate) fn state_entries(&self) -> usize {
        let mut count = 0;
        let operators = crate::store::prefixed(b"o");
        let counted = self.store.scan(operators, |_, _| {
            count += 1;
            Ok(true)
        });
        counted.unwrap();
        count
    }

    /// Commits, and returns the number of entries that commits have written since the last call.
    pub(crate) fn take_writes(&mut self) -> usize {
        self.commit();
        std::mem::take(&mut self.writes)
    }
}
