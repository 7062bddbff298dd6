//! Decodes, filters and prints the records that `consume` has read.
//!
//! A record *fails* if it does not fit the encoding that the user has named, or if the jq expression
//! raises an error. The [`Printer`] reports such a record instead of printing it, and the command
//! exits with an error in the end.

use std::io::{BufWriter, Write as _};
use std::sync::Arc;

use tailwater_client::{Fetched, Record};
use tailwater_terminal::{TerminalSafe, counted, notice};

use super::Format;
use super::decoder::{RecordDecoder, is_unusable};
use super::filter::{Filter, Verdict};
use super::format::Template;
use super::sample::Reservoir;
use crate::json;
use crate::output::JsonStream;

/// The number of undecodable records that are reported one by one. A wrong encoding makes every
/// record fail.
const UNDECODABLE_REPORTS_MAX: u64 = 10;

/// Filters and prints records.
pub(super) struct Printer {
    pub(super) out: TerminalSafe<BufWriter<std::io::Stdout>>,
    pub(super) decoder: RecordDecoder,
    pub(super) filter: Filter,
    pub(super) template: Option<Template>,
    pub(super) format: Format,
    pub(super) stream: JsonStream,
    /// With `--sample N`, the records to print at the end.
    pub(super) reservoir: Option<Reservoir>,
    /// The number of records that `--count` still allows.
    pub(super) records_left: Option<u64>,
    pub(super) printed: u64,
    /// The number of records that could not be decoded.
    pub(super) undecodable: u64,
    /// The number of records on which the jq expression failed.
    pub(super) jq_failures: u64,
    /// Whether to stop at a record that fails. A group member stops, because it would
    /// otherwise commit past the record.
    pub(super) stops_at_failure: bool,
}

impl Printer {
    pub(super) fn has_stopped_at_failure(&self) -> bool {
        self.stops_at_failure && self.undecodable + self.jq_failures > 0
    }

    /// Prints a record if it passes the filters. Returns `false` once the `--count` limit is
    /// reached, or to stop at a failure.
    pub(super) fn print(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        record: &Record,
    ) -> anyhow::Result<bool> {
        if self.records_left == Some(0) {
            return Ok(false);
        }

        let decoded = match self.decoder.decode(topic, partition, record) {
            Ok(decoded) => decoded,
            Err(error) if error.downcast_ref().is_some_and(is_unusable) => return Err(error),
            Err(error) => {
                self.undecodable += 1;
                if self.undecodable <= UNDECODABLE_REPORTS_MAX {
                    notice!("{error:#}");
                }
                return Ok(!self.stops_at_failure);
            }
        };
        let record = &*decoded;

        let jq_output = match self.filter.apply(topic, partition, record) {
            Ok(Verdict::Skip) => return Ok(true),
            Ok(Verdict::Print) => None,
            Ok(Verdict::PrintJqOutput(lines)) => Some(lines),
            // Without a group, keep going, so that one bad record does not hide the rest.
            Err(error) => {
                notice!("{topic}-{partition} at offset {}: {error}", record.offset);
                self.jq_failures += 1;
                return Ok(!self.stops_at_failure);
            }
        };

        match &mut self.reservoir {
            Some(reservoir) => reservoir.offer(topic, partition, record, jq_output),
            None => self.write(topic, partition, record, jq_output)?,
        }
        Ok(self.records_left != Some(0))
    }

    /// Writes a record that has passed the filters, or the output of the jq expression for it.
    fn write(
        &mut self,
        topic: &str,
        partition: i32,
        record: &Record,
        jq_output: Option<Vec<u8>>,
    ) -> anyhow::Result<()> {
        let out = &mut self.out;
        if let Some(lines) = jq_output {
            out.write_all(&lines)?;
        } else if let Some(template) = &self.template {
            template.write(out, topic, partition, record)?;
        } else if matches!(self.format, Format::Json | Format::Jsonl) {
            self.stream.begin_item(out)?;
            json::write_record(out, topic, partition, record)?;
        } else {
            out.write_all(record.value.as_deref().unwrap_or_default())?;
            out.write_all(b"\n")?;
        }

        self.printed += 1;
        self.records_left = self.records_left.map(|left| left - 1);
        Ok(())
    }

    /// Writes the sample, if any, and the end of the output.
    pub(super) fn finish(&mut self) -> anyhow::Result<()> {
        if let Some(reservoir) = self.reservoir.take() {
            for sampled in reservoir.into_sorted() {
                self.write(
                    &sampled.topic,
                    sampled.partition,
                    &sampled.record,
                    sampled.jq_output,
                )?;
            }
        }
        self.stream.finish(&mut self.out)?;
        Ok(self.out.flush()?)
    }

    /// Fails if any record has failed.
    pub(super) fn check_failures(&self) -> anyhow::Result<()> {
        if self.stops_at_failure && self.undecodable > 0 {
            anyhow::bail!(
                "stopped at the record that cannot be decoded, without committing it: choose \
                 another encoding, such as hex"
            );
        }
        if self.has_stopped_at_failure() {
            anyhow::bail!(
                "stopped at the record on which the jq expression failed, without committing it: \
                 correct the expression, or skip such records with `try (EXPR)`"
            );
        }

        anyhow::ensure!(
            self.undecodable == 0,
            "skipped {} that cannot be decoded: the encoding hex shows any bytes",
            counted(self.undecodable, "record")
        );
        anyhow::ensure!(
            self.jq_failures == 0,
            "the jq expression failed on {}",
            counted(self.jq_failures, "record")
        );
        Ok(())
    }

    /// Prints the fetched records below offset `below`. If printing must stop, returns the first
    /// offset that was not consumed.
    pub(super) fn print_all(
        &mut self,
        fetched: &Fetched,
        below: i64,
    ) -> anyhow::Result<Option<i64>> {
        let records = fetched.records.iter();
        for record in records.take_while(|record| record.offset < below) {
            if !self.print(&fetched.topic, fetched.partition, record)? {
                // The record that failed must be read again.
                let next_offset = if self.has_stopped_at_failure() {
                    record.offset
                } else {
                    record.offset + 1
                };
                return Ok(Some(next_offset));
            }
        }
        Ok(None)
    }
}
