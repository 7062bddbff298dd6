//! Checks that a pipeline's *steps*, its jq programs or WebAssembly modules, do not corrupt its
//! output. They must not lose a database's changes or the schema of a decimal.
//!
//! An output that upserts keeps one row for each key. Suppose that a step drops the records with
//! `status = "closed"`. When an order is closed, the output never gets the update, and keeps the
//! open order for ever. A step that computes a new key from the value has the same effect.
//! [`CheckedSteps`] wraps the steps, and rejects a record whose results would leave such an
//! outdated row.
//!
//! **Invariant:** each change of a source's key reaches the rows that earlier records with that key
//! have written.
//!
//! No keys are stored to check that. Instead the steps are also run on a *trial tombstone*, which
//! shares only the key with the record. If both get the same keys, those depend on nothing but the
//! source's key.
//!
//! Operations have Debezium's codes: `c` is an insert, `u` an update, `d` a delete and `t` a
//! TRUNCATE.
//!
//! Correcting the results instead would need the last output key of every source key, and turning a
//! dropped record into a delete would delete on a guess.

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

pub(crate) const REMEDY: &str = "correct the steps with `tailwater pipelines alter`, because \
                                 skipping would lose the change. A delete and a TRUNCATE have no \
                                 `after`, and a tombstone has no value";
const DROPPED: &str = "the steps drop it, so the output would keep outdated rows (to filter, \
                       replace `select` with `if UNWANTED then .value = null else . end`; if rows \
                       never change, set `allow_stale_rows`)";
const NOT_REMOVED: &str = "the steps drop it or turn it into a row, so the output would keep \
                           deleted rows (let deletes, tombstones and TRUNCATEs pass, or set \
                           `allow_stale_rows`)";
const REKEYED: &str = "the steps give it a key that they do not give its tombstone, so an update \
                       or a delete could leave an outdated row (compute the key only from `.key` \
                       and let tombstones pass; if the new key never changes, set \
                       `allow_stale_rows`)";
const MOVED_REMEDY: &str = "use a sink with --order-by-timestamp; if no key has unread records in \
                            two partitions, set `allow_stale_rows`";
const UNORDERED: &str = "it is a TRUNCATE, which has no order among the source's topics and \
                         partitions, and would delete the rows of all";

/// The key of a record in the job's state topic. Its presence says that the source has gained a
/// partition.
const SEVERAL_INPUTS_KEY: &[u8] = b"several-inputs";

/// The times between a record and its trial tombstone. The first delay changes every field of a
/// date and a time, which exposes a key that depends on any of them. The second is for steps that
/// filter out such a late record.
const TOMBSTONE_DELAYS_MS: [i64; 2] = [400 * 86_400_000 + 3_661_001, 1];

/// The results of one record, or the reason to reject it.
type Outcome = Result<Vec<Record>, String>;

/// Steps that reject a record if their results would leave an outdated row, or an unreadable
/// decimal.
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct CheckedSteps {
    /// The steps that are checked.
    chain: Box<dyn Processor>,
    topic: String,
    /// The results that have not been checked yet.
    pending: Outputs,
    rows: RowReader,
    /// The reader of results, or `None` unless decimals are checked. It is separate from `rows`, so
    /// that each reader keeps its schema cached.
    result_rows: Option<RowReader>,
    /// Whether the output has keys, and the pipeline does not allow stale rows.
    checks_changes: bool,
    moved_keys: MovedKeys,
    /// Whether the source is a database. There a tombstone follows each delete in the same commit,
    /// so it suffices if either reaches the output.
    is_database: bool,
    /// Whether the database's previous record, if it was a delete, has reached the output.
    has_delete_passed: bool,
    /// Whether the source has several topics or partitions.
    has_several_inputs: bool,
    /// Whether a trial has shown that the steps keep the key, and do not merely rebuild the same
    /// key from the value.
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
        // Only databases and topics have changes.
        let has_changes = is_database || partitions > 0;
        if !has_changes || (!checks_changes && !checks_decimals) {
            return chain;
        }

        let decodes_keys =
            matches!(&pipeline.output, PipelineOutput::Lake(sink) if sink.decode_keys);
        Box::new(Self {
            chain,
            topic: topic.to_owned(),
            pending: Outputs::detached(vec![topic.to_owned()]),
            rows: RowReader::new(context.registry.clone()),
            result_rows: checks_decimals.then(|| RowReader::new(context.registry.clone())),
            checks_changes,
            moved_keys: MovedKeys::new(partitions, context.registry.clone(), decodes_keys),
            is_database,
            has_delete_passed: false,
            is_key_verified: false,
            has_several_inputs: partitions > 1,
        })
    }

    /// Runs the steps on one record, and returns their results. Only their log lines reach
    /// `outputs`.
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
            _ => Ok(results.into_iter().map(|(_, result)| result).collect()),
        })
    }

    /// Returns the results for the trial tombstone of a record.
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

    /// Returns a reason to reject a record if the steps have separated a decimal from its schema.
    /// Kafka Connect's JSON has a decimal as Base64 text, which a lake table can decode only with
    /// the schema.
    fn check_decimals(&mut self, record: &Record, results: &[Record]) -> Result<Option<String>> {
        let Some(result_rows) = &mut self.result_rows else {
            return Ok(None);
        };
        let decimals = row_or_empty(&mut self.rows, record)?.encoded_decimals;
        if decimals.is_empty() {
            return Ok(None);
        }

        // Look for the Base64 text of a decimal among the strings in a field's JSON.
        let has_decimal = |json: &Option<String>| {
            let mut strings = json.iter().flat_map(|json| json.split(['"', '\\']));
            strings.any(|string| decimals.contains(string))
        };
        for result in results {
            let row = row_or_empty(result_rows, result)?;
            let undeclared = row
                .undeclared
                .iter()
                .map(|name| (name.as_str(), &row.fields[name]));
            for (name, json) in undeclared.chain([("_value", &row.scalar)]) {
                if has_decimal(json) {
                    return Ok(Some(format!(
                        "field {name:.100} has no schema after the steps, so the table would get \
                         a decimal in Base64 (keep its name and the wrapper, which `mode: merge` \
                         removes, or capture with `decimals: string`)"
                    )));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether there are results, and all have this operation.
    fn all_have_operation(&mut self, results: &[Record], operation: &str) -> Result<bool> {
        for result in results {
            if self.operation(result)?.as_deref() != Some(operation) {
                return Ok(false);
            }
        }
        Ok(!results.is_empty())
    }

    /// Returns a reason to reject a record if its `results` would leave an outdated row. It may
    /// replace the results of a delete.
    fn check(
        &mut self,
        input: &InputPartition,
        record: &Record,
        results: &mut Vec<Record>,
        outputs: &mut Outputs,
    ) -> Result<Option<&'static str>> {
        let follows_passed_delete = std::mem::take(&mut self.has_delete_passed);
        let keeps_key = results.iter().all(|result| result.key == record.key);
        let has_kept_key = keeps_key && record.key.is_some();

        // Steps that rebuild the key from the value seem to keep the key, but fail on a tombstone,
        // which has no value. One trial tombstone exposes them.
        if has_kept_key && !self.is_key_verified && !results.is_empty() {
            let deletes = self.run_tombstone(input, record, outputs)?;
            if deletes.iter().any(|delete| delete.key != record.key) {
                return Ok(Some(REKEYED));
            }
            self.is_key_verified = true;
        }

        // Accept a record that the steps leave as it is, without decoding it. A TRUNCATE has no
        // key, so it never takes this shortcut.
        if has_kept_key
            && results
                .last()
                .is_some_and(|result| result.value == record.value)
        {
            self.has_delete_passed = self.is_database;
            return Ok(None);
        }

        let reject_unless = |is_safe: bool, reason| if is_safe { None } else { Some(reason) };
        let reason = match self.operation(record)?.as_deref() {
            Some("t") if self.has_several_inputs => Some(UNORDERED),
            Some("t") => reject_unless(self.all_have_operation(results, "t")?, NOT_REMOVED),
            // The steps may drop a database's delete, because its tombstone follows.
            Some("d") if self.is_database && record.value.is_some() && keeps_key => {
                self.has_delete_passed = self.all_have_operation(results, "d")?;
                None
            }
            // The steps may drop a tombstone only if the delete before it has reached the output,
            // or if the tombstone has no key.
            Some("d") if record.value.is_none() => {
                let is_deleted = (follows_passed_delete && results.is_empty())
                    || record.key.is_none()
                    || self.all_have_operation(results, "d")?;
                reject_unless(is_deleted, NOT_REMOVED)
            }
            Some("d") if keeps_key && self.all_have_operation(results, "d")? => None,
            // A delete in a topic need not be followed by a tombstone. So run the steps on a
            // tombstone with the delete's key, and use those results in place of the delete's.
            Some("d") if !self.is_database => {
                let tombstone = Record {
                    value: None,
                    ..record.clone()
                };
                *results = self.run(input, &tombstone, outputs)?.unwrap_or_default();
                reject_unless(self.all_have_operation(results, "d")?, NOT_REMOVED)
            }
            // A plain record without a key is an event, which replaces no other.
            None if record.key.is_none() => None,
            // The steps may drop only an insert, which has no earlier row. A snapshot's record does
            // not count as an insert, because the output may already have its row.
            operation if results.is_empty() => reject_unless(operation == Some("c"), DROPPED),
            _ if keeps_key => None,
            // The steps have changed the key. A later tombstone must get the same keys.
            _ => {
                let deletes = self.run_tombstone(input, record, outputs)?;
                let result_keys = keys(results);
                let is_reached = result_keys == keys(&deletes) && !result_keys.contains(&None);
                reject_unless(is_reached, REKEYED)
            }
        };
        Ok(reason)
    }
}

fn keys(records: &[Record]) -> BTreeSet<Option<&[u8]>> {
    records.iter().map(|record| record.key.as_deref()).collect()
}

/// Reads a record's value as a row. A value that cannot be decoded has no fields.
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
        let partition = input.partition;
        let record = &records[0];
        if partition > 0 && !self.has_several_inputs {
            self.has_several_inputs = true;
            outputs.push_state(SEVERAL_INPUTS_KEY.into(), Some(Vec::new()));
        }

        let mut results = match self.run(input, record, outputs)? {
            Ok(results) => results,
            Err(reason) => {
                self.has_delete_passed = false;
                return Ok(Processed::Rejected(reason));
            }
        };

        // Check all results before any reaches the output, because a rejected record must have no
        // effect.
        if self.checks_changes {
            if !self.is_database && !self.moved_keys.admit(input, record, outputs)? {
                let reason = format!("{} ({MOVED_REMEDY})", Partitioners::REASON);
                return Ok(Processed::Rejected(reason));
            }
            if let Some(reason) = self.check(input, record, &mut results, outputs)? {
                return Ok(Processed::Rejected(reason.to_owned()));
            }
        }
        if let Some(reason) = self.check_decimals(record, &results)? {
            return Ok(Processed::Rejected(reason));
        }
        for result in &results {
            if let Err(error) = outputs.check(&self.topic, result) {
                return Ok(Processed::Rejected(error.to_string()));
            }
        }

        for result in results {
            outputs.push(&self.topic, partition, result);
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

    let mut fields = Vec::new();
    for (name, json) in rows.key(record)?.fields {
        fields.push(format!("{name}={}", json.unwrap_or_default()));
    }
    let key = if fields.is_empty() {
        "a row".to_owned()
    } else {
        fields.join(",")
    };
    Ok(format!("the {operation} of {key:.100} in {table}"))
}
