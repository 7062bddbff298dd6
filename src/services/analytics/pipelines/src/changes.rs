//! The check of what steps do to the changes for an output that merges or upserts, and to the decimals for a lake table.
//!
//! **Invariant:** each change of a source's key reaches the rows that earlier records with that key have written. No keys are
//! stored: a result's key depends only on the source's if the steps also give it to a tombstone, which has nothing else.

use std::collections::BTreeSet;

use tailwater_analytics_api::{JobStatus, PipelineOutput, PipelineSource};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, Outputs, Partitioners, Processed, Processor, ProcessorContext,
    RequestHandler,
};
use tailwater_source::SourceError;
use tailwater_table::{RowFields, RowReader};

use crate::Result;
use crate::derived::settings;
use crate::moved_keys::MovedKeys;

pub(crate) const REMEDY: &str = "correct the steps with `tailwater pipelines alter`, because skipping would lose the change. A delete and a TRUNCATE have no `after`, and a tombstone has no value";
const DROPPED: &str = "the steps drop it, so the output would keep outdated rows (to filter, replace `select` with `if UNWANTED then .value = null else . end`; if rows never change, set `allow_stale_rows`)";
const NOT_REMOVED: &str = "the steps drop it or turn it into a row, so the output would keep deleted rows (let deletes, tombstones and TRUNCATEs pass, or set `allow_stale_rows`)";
const REKEYED: &str = "the steps give it a key that they do not give its tombstone, so an update or a delete could leave an outdated row (compute the key only from `.key` and let tombstones pass; if the new key never changes, set `allow_stale_rows`)";
const MOVED_REMEDY: &str = "use a sink with --order-by-timestamp; if no key has unread records in two partitions, set `allow_stale_rows`";
const UNORDERED: &str = "it is a TRUNCATE, which has no order among the source's topics and partitions, and would delete the rows of all";

/// The key of a state record, which says that the source has gained a partition.
const SEVERAL_INPUTS_KEY: &[u8] = b"several-inputs";

/// The times between a record and its trial tombstone. The first changes every field of a date and a time, which exposes a key
/// that depends on any. The second is for steps that filter out so late a record.
const TOMBSTONE_DELAYS_MS: [i64; 2] = [400 * 86_400_000 + 3_661_001, 1];

/// The results of one record, or the reason to reject it.
type Outcome = Result<Vec<Record>, String>;

/// Steps that reject a record if their results would leave an outdated row, or an unreadable decimal.
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct CheckedSteps {
    chain: Box<dyn Processor>,
    topic: String,
    /// The results that have not been checked yet.
    pending: Outputs,
    rows: RowReader,
    /// A second reader, so that each keeps its schema cached. `None` unless decimals are checked.
    result_rows: Option<RowReader>,
    checks_changes: bool,
    moved_keys: MovedKeys,
    /// Whether the source is a database, where a tombstone follows each delete in the same commit. Either one then suffices.
    is_database: bool,
    /// Whether the database's last record has reached the output, if it was a delete.
    has_passed: bool,
    has_several_inputs: bool,
    /// Whether a key that the steps have kept is known not to have been rebuilt from the value.
    is_key_verified: bool,
}

impl CheckedSteps {
    /// Adds the check to steps that write to `topic`, if the pipeline needs it.
    pub(crate) fn wrap(
        context: &ProcessorContext,
        chain: Box<dyn Processor>,
        topic: &str,
    ) -> Box<dyn Processor> {
        let pipeline = settings(&context.setup.spec);
        let partitions = context.setup.initial_partitions();
        let is_database = matches!(pipeline.source, PipelineSource::Database(_));
        let checks_changes = pipeline.output.is_keyed() && !pipeline.allow_stale_rows;
        let checks_decimals =
            matches!(pipeline.output, PipelineOutput::Lake(_)) && !pipeline.steps.is_empty();
        if !(checks_changes || checks_decimals) || !is_database && partitions == 0 {
            return chain;
        }
        let decodes_keys = matches!(&pipeline.output, PipelineOutput::Lake(it) if it.decode_keys);
        Box::new(Self {
            chain,
            topic: topic.to_owned(),
            pending: Outputs::detached(vec![topic.to_owned()]),
            rows: RowReader::new(context.registry.clone()),
            result_rows: checks_decimals.then(|| RowReader::new(context.registry.clone())),
            checks_changes,
            moved_keys: MovedKeys::new(partitions, context.registry.clone(), decodes_keys),
            is_database,
            has_passed: false,
            is_key_verified: false,
            has_several_inputs: partitions > 1,
        })
    }

    /// Runs the steps. Only their log lines reach `outputs`.
    fn run(
        &mut self,
        input: &InputPartition,
        record: &Record,
        outputs: &mut Outputs,
    ) -> Result<Outcome> {
        let processed =
            self.chain
                .process(input, std::slice::from_ref(record), &mut self.pending)?;
        let results = self.pending.take_results(outputs);
        Ok(match processed {
            Processed::Rejected(reason) => Err(reason),
            _ => Ok(results.into_iter().map(|it| it.1).collect()),
        })
    }

    /// Returns the results for a tombstone that shares only the key with the record.
    fn run_tombstone(
        &mut self,
        input: &InputPartition,
        record: &Record,
        outputs: &mut Outputs,
    ) -> Result<Vec<Record>> {
        for delay_ms in TOMBSTONE_DELAYS_MS {
            let tombstone = Record {
                key: record.key.clone(),
                offset: record.offset + 1,
                timestamp: record.timestamp.saturating_add(delay_ms),
                ..Record::default()
            };
            let results = self.run(input, &tombstone, outputs)?.unwrap_or_default();
            if !results.is_empty() {
                return Ok(results);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the `op` of a change event, or `d` for a tombstone.
    fn operation(&mut self, record: &Record) -> Result<Option<String>> {
        Ok(row_or_empty(&mut self.rows, record)?.operation)
    }

    /// Returns the reason to reject a record if a result has one of its decimals without the schema.
    fn check_decimals(&mut self, record: &Record, results: &[Record]) -> Result<Option<String>> {
        let Some(result_rows) = &mut self.result_rows else {
            return Ok(None);
        };
        let decimals = row_or_empty(&mut self.rows, record)?.encoded_decimals;
        if decimals.is_empty() {
            return Ok(None);
        }
        for result in results {
            let row = row_or_empty(result_rows, result)?;
            let fields = row
                .undeclared
                .iter()
                .map(|it| (it.as_str(), &row.fields[it]));
            for (name, json) in fields.chain([("_value", &row.scalar)]) {
                let mut strings = json.iter().flat_map(|it| it.split(['"', '\\']));
                if strings.any(|it| decimals.contains(it)) {
                    return Ok(Some(format!(
                        "field {name:.100} has no schema after the steps, so the table would get a decimal in Base64 (keep its name and the wrapper, which `mode: merge` removes, or capture with `decimals: string`)"
                    )));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether there are results, and all have this operation.
    fn are_all(&mut self, results: &[Record], operation: &str) -> Result<bool> {
        for result in results {
            if self.operation(result)?.as_deref() != Some(operation) {
                return Ok(false);
            }
        }
        Ok(!results.is_empty())
    }

    /// Returns the reason to reject a record that has these results.
    fn check(
        &mut self,
        input: &InputPartition,
        record: &Record,
        results: &mut Vec<Record>,
        outputs: &mut Outputs,
    ) -> Result<Option<&'static str>> {
        let was_deleted = std::mem::take(&mut self.has_passed);
        let keeps_key = results.iter().all(|it| it.key == record.key);
        if keeps_key && !self.is_key_verified && record.key.is_some() && !results.is_empty() {
            let deletes = self.run_tombstone(input, record, outputs)?;
            if deletes.iter().any(|it| it.key != record.key) {
                return Ok(Some(REKEYED));
            }
            self.is_key_verified = true;
        }
        // A record that the steps leave as it is need not be decoded. A TRUNCATE has no key.
        if keeps_key
            && record.key.is_some()
            && results.last().is_some_and(|it| it.value == record.value)
        {
            self.has_passed = self.is_database;
            return Ok(None);
        }
        Ok(match self.operation(record)?.as_deref() {
            Some("t") if self.has_several_inputs => Some(UNORDERED),
            Some("t") => (!self.are_all(results, "t")?).then_some(NOT_REMOVED),
            Some("d") if self.is_database && record.value.is_some() && keeps_key => {
                self.has_passed = self.are_all(results, "d")?;
                None
            }
            Some("d") if record.value.is_none() => {
                let is_done = was_deleted && results.is_empty()
                    || record.key.is_none()
                    || self.are_all(results, "d")?;
                (!is_done).then_some(NOT_REMOVED)
            }
            Some("d") if keeps_key && self.are_all(results, "d")? => None,
            // In a topic, no tombstone need follow.
            Some("d") if !self.is_database => {
                let tombstone = Record {
                    value: None,
                    ..record.clone()
                };
                *results = self.run(input, &tombstone, outputs)?.unwrap_or_default();
                (!self.are_all(results, "d")?).then_some(NOT_REMOVED)
            }
            // It is an event, which replaces no other.
            None if record.key.is_none() => None,
            // An insert has no earlier row. That of a snapshot can be a repetition.
            operation if results.is_empty() => (operation != Some("c")).then_some(DROPPED),
            _ if keeps_key => None,
            _ => {
                let deletes = self.run_tombstone(input, record, outputs)?;
                let [ours, theirs] = [&*results, &deletes]
                    .map(|all| BTreeSet::from_iter(all.iter().map(|it| it.key.as_deref())));
                (ours != theirs || ours.contains(&None)).then_some(REKEYED)
            }
        })
    }
}

fn row_or_empty(rows: &mut RowReader, record: &Record) -> Result<RowFields> {
    match rows.value(record) {
        Err(SourceError::Undecodable(_)) => Ok(RowFields::default()),
        row => Ok(row?),
    }
}

impl Processor for CheckedSteps {
    fn needs_tombstones(&self, _: &str) -> bool {
        self.checks_changes
    }

    fn restore(&mut self, record: &Record) -> Result<()> {
        self.has_several_inputs |= record.key.as_deref() == Some(SEVERAL_INPUTS_KEY);
        self.moved_keys.restore(record)?;
        self.chain.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        self.chain.start(outputs)
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed> {
        if input.1 > 0 && !std::mem::replace(&mut self.has_several_inputs, true) {
            outputs.push_state(SEVERAL_INPUTS_KEY.into(), Some(Vec::new()));
        }
        let mut results = match self.run(input, &records[0], outputs)? {
            Ok(results) => results,
            Err(reason) => {
                self.has_passed = false;
                return Ok(Processed::Rejected(reason));
            }
        };
        if self.checks_changes
            && !self.is_database
            && !self.moved_keys.admit(input, &records[0], outputs)?
        {
            let reason = format!("{} ({MOVED_REMEDY})", Partitioners::REASON);
            return Ok(Processed::Rejected(reason));
        }
        if self.checks_changes
            && let Some(reason) = self.check(input, &records[0], &mut results, outputs)?
        {
            return Ok(Processed::Rejected(reason.to_owned()));
        }
        if let Some(reason) = self.check_decimals(&records[0], &results)? {
            return Ok(Processed::Rejected(reason));
        }
        if let Err(reason) = results
            .iter()
            .try_for_each(|it| outputs.check(&self.topic, it))
        {
            return Ok(Processed::Rejected(reason));
        }
        for result in results {
            outputs.push(&self.topic, input.1, result);
        }
        Ok(Processed::Records(1))
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        self.chain.flush(inputs, outputs, status)
    }
}

/// Returns a phrase such as `the delete of id=7 in shop.public.orders`.
pub(crate) fn describe(rows: &mut RowReader, table: &str, record: &Record) -> Result<String> {
    let operation = match rows.value(record)?.operation.as_deref() {
        Some("t") => return Ok(format!("the TRUNCATE of {table}")),
        Some("d") => "delete",
        Some("u") => "update",
        Some("c") => "insert",
        _ => "snapshot",
    };
    let fields = rows.key(record)?.fields.into_iter();
    let key = fields
        .map(|(name, json)| format!("{name}={}", json.unwrap_or_default()))
        .reduce(|all, it| all + "," + &it);
    Ok(format!(
        "the {operation} of {:.100} in {table}",
        key.as_deref().unwrap_or("a row")
    ))
}
