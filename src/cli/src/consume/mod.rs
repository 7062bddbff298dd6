//! `consume`: prints a topic's records up to the end offsets at the time it starts, or follows new
//! records.
//!
//! [`Consume::run`] selects one of four ways to read: an offset range, the last records (`--tail`),
//! a consumer group (`--group`) or a share group (`--share-group`). Each passes its records to a
//! [`Printer`], which decodes, filters and formats them. A group member commits only the records
//! that have been printed.

mod filter;
mod format;
mod sample;
mod share;

use std::io::{BufWriter, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use jiff::ZonedDateTime;
use tailwater_client::{
    Error, Fetched, GroupConfig, Member, OffsetQuery, Record, Thread, block_on,
};
use tailwater_schema::RecordDecoder;
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice};

use super::interrupt::Interrupt;
use super::offset_range::{RangeReader, WAIT, report_reset};
use super::offsets::{OffsetSpec, Range};
use super::output::JsonStream;
use super::registry::RegistryArgs;
use super::{completions, json, times};
use filter::{Filter, Filters, Verdict};
use format::Template;
use sample::Reservoir;

/// The output format of `consume`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One value per line
    #[value(alias = "table")]
    Text,
    /// One JSON array of records
    Json,
    /// One JSON record per line, which `produce --input jsonl` reads back losslessly
    Jsonl,
    /// Describe the JSON fields
    Help,
}

/// The formats in which `consume` decodes records that have a schema ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Decode {
    /// Decode, except with --format jsonl, which stays lossless
    Auto,
    /// Decode in every format
    Always,
    /// Print the bytes as they are
    Never,
}

const FIELDS: [Column; 7] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("offset", "record offset"),
    Column("timestamp", "Unix time in milliseconds"),
    Column("key", "a string, {\"base64\": ...} if not UTF-8, or null"),
    Column("value", "a string, {\"base64\": ...} if not UTF-8, or null"),
    Column("headers", "array of objects with a key and a value"),
];

/// Interval at which a group member commits the offsets of printed records. It also commits on
/// exit.
const COMMIT_EVERY: Duration = Duration::from_secs(1);

/// Arguments of `consume`.
#[derive(Debug, Args)]
pub(crate) struct Consume {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Start offset or range: start, end, -5 (last five), +5 (skip five), 100:200, @-1m:end,
    /// @2026-01-15T14:30
    #[arg(
        short,
        long,
        alias = "offset",
        value_name = "OFFSETS",
        allow_hyphen_values = true
    )]
    offsets: Option<String>,
    /// Start at the beginning, also with --follow. Same as -o start
    #[arg(long, conflicts_with_all = ["offsets", "last", "at", "tail"])]
    from_beginning: bool,
    /// Read records from this recent period, such as 5m, 1h30m or "2 days". Same as -o @-TIME
    #[arg(long, value_name = "TIME", conflicts_with = "offsets")]
    last: Option<String>,
    /// Start at this time, such as yesterday or 2026-01-15T14:30. Same as -o @TIME
    #[arg(long, value_name = "TIME", conflicts_with_all = ["offsets", "last"])]
    at: Option<String>,
    /// Print the last N records across all partitions, in timestamp order
    #[arg(long, value_name = "N", conflicts_with_all = ["offsets", "last", "at", "group"])]
    tail: Option<usize>,
    /// Only read these partitions
    #[arg(
        short,
        long,
        alias = "partitions",
        value_name = "N,...",
        value_delimiter = ','
    )]
    partition: Vec<i32>,
    /// Exit after N records
    #[arg(short = 'n', long, aliases = ["num", "max-messages"], value_name = "N")]
    count: Option<u64>,
    /// Keep waiting for new records
    #[arg(long)]
    follow: bool,
    /// Join this consumer group and commit the offsets of printed records
    #[arg(short = 'G', short_alias = 'g', long, value_name = "GROUP", add = completions::groups(), conflicts_with = "partition")]
    group: Option<String>,
    /// Take records from a queue as a member of this share group, and accept each once it is
    /// printed
    #[arg(long, value_name = "GROUP", add = completions::groups(), conflicts_with_all = ["group", "partition", "offsets", "last", "at", "tail", "grep", "grep_key", "sample", "jq"])]
    share_group: Option<String>,
    /// Release the records on exit instead of accepting them. This counts as one delivery attempt,
    /// and a record is archived after its last attempt
    #[arg(long, requires_all = ["share_group", "count"])]
    release: bool,
    /// Reject the records instead of accepting them, which sends them to the group's dead-letter
    /// topic
    #[arg(long, requires = "share_group", conflicts_with = "release")]
    reject: bool,
    #[command(flatten)]
    filters: Filters,
    /// Output format
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
    /// kcat format string: %s value, %k key, %o offset, %p partition, %t topic, %T timestamp, %h
    /// headers, %S value length, %K key length
    #[arg(short = 'f', value_name = "FORMAT", conflicts_with = "format")]
    template: Option<String>,
    /// kafka-console-consumer property: print.key, print.value, print.timestamp, print.offset,
    /// print.partition, print.headers or key.separator; may be repeated
    #[arg(long, alias = "formatter-property", value_name = "KEY=VALUE", conflicts_with_all = ["format", "template", "jq"])]
    property: Vec<String>,
    /// Convert Avro, Protobuf and JSON Schema records to JSON, through the schema registry
    #[arg(long, value_enum, default_value = "auto", value_name = "WHEN")]
    decode: Decode,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    target: Target,
}

/// Filters and prints records.
struct Printer {
    out: TerminalSafe<BufWriter<std::io::Stdout>>,
    decoder: RecordDecoder,
    filter: Filter,
    template: Option<Template>,
    format: Format,
    stream: JsonStream,
    /// With `--sample N`, the records to print at the end.
    reservoir: Option<Reservoir>,
    /// The number of records that `--count` still allows.
    records_left: Option<u64>,
    printed: u64,
    /// Number of records on which the jq expression failed.
    failed: u64,
    /// Whether to stop when the jq expression fails. A group member stops, because it would
    /// otherwise commit past the record.
    stops_at_failure: bool,
}

impl Printer {
    fn has_stopped_at_failure(&self) -> bool {
        self.stops_at_failure && self.failed > 0
    }

    /// Prints a record if it passes the filters. Returns `false` once the `--count` limit is
    /// reached, or to stop at a failure.
    fn print(&mut self, topic: &str, partition: i32, record: &Record) -> anyhow::Result<bool> {
        if self.records_left == Some(0) {
            return Ok(false);
        }

        // Decode the record. Warn only about the first record that cannot be decoded.
        let has_warned = self.decoder.first_error().is_some();
        let record = &*self.decoder.decode(record);
        if !has_warned && let Some(error) = self.decoder.first_error() {
            notice!(
                "warning: cannot decode {topic}-{partition} at offset {}: {error}; such records \
                 are printed as they are (see --registry-url and --decode)",
                record.offset
            );
        }

        let jq_output = match self.filter.apply(topic, partition, record) {
            Ok(Verdict::Skip) => return Ok(true),
            Ok(Verdict::Print) => None,
            Ok(Verdict::PrintJqOutput(lines)) => Some(lines),
            // Without a group, keep going, so that one bad record does not hide the rest.
            Err(error) => {
                notice!("{topic}-{partition} at offset {}: {error}", record.offset);
                self.failed += 1;
                return Ok(!self.stops_at_failure);
            }
        };

        match &mut self.reservoir {
            Some(reservoir) => reservoir.offer(partition, record, jq_output),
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
    fn finish(&mut self, topic: &str) -> anyhow::Result<()> {
        if let Some(reservoir) = self.reservoir.take() {
            for sampled in reservoir.into_sorted() {
                self.write(topic, sampled.partition, &sampled.record, sampled.jq_output)?;
            }
        }
        self.stream.finish(&mut self.out)?;
        Ok(self.out.flush()?)
    }

    /// Prints the fetched records below offset `below`. If printing must stop, returns the first
    /// offset that was not consumed.
    fn print_all(&mut self, fetched: &Fetched, below: i64) -> anyhow::Result<Option<i64>> {
        let records = fetched.records.iter();
        for record in records.take_while(|record| record.offset < below) {
            if !self.print(&fetched.topic, fetched.partition, record)? {
                // The record on which the jq expression failed must be read again.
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

fn report_rejected_commit(error: &Error) {
    notice!(
        "warning: a commit was rejected, so some records will be consumed again: {error}. The \
         group has rebalanced, or has removed this consumer because its output was blocked; if \
         this repeats, write to a file or use a smaller --count"
    );
}

impl Consume {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.format == Format::Help {
            let lines = FIELDS.map(|Column(name, meaning)| format!("{name}: {meaning}\n"));
            return Ok(std::io::stdout().write_all(lines.concat().as_bytes())?);
        }
        if self.format == Format::Json && self.follow {
            return Err(Usage(
                "--format json cannot be used with --follow: use --format jsonl".to_owned(),
            )
            .into());
        }

        let mut printer = Printer {
            out: TerminalSafe::stdout(BufWriter::with_capacity(64 << 10, std::io::stdout())),
            decoder: self.decoder()?,
            filter: self.filters.compile()?,
            template: self.output_template()?,
            format: self.format,
            stream: JsonStream::new(self.format == Format::Json),
            reservoir: self.reservoir()?,
            records_left: self.count,
            printed: 0,
            failed: 0,
            stops_at_failure: self.group.is_some() || self.share_group.is_some(),
        };
        let range = self.range()?;
        if self.follow && range.to.is_some() {
            return Err(Usage("--follow cannot be used with an end offset".to_owned()).into());
        }

        if self.count == Some(0) {
            // No record may be printed, so do not connect at all.
        } else if let Some(group) = &self.share_group {
            self.read_as_share_member(group, &mut printer)?;
        } else if let Some(group) = &self.group {
            self.read_as_member(group, range, &mut printer)?;
        } else if let Some(tail) = self.tail {
            self.read_tail(tail, &mut printer)?;
        } else {
            self.read(self.reader(range)?, &mut printer)?;
        }

        printer.finish(&self.topic)?;
        if printer.has_stopped_at_failure() {
            anyhow::bail!(
                "stopped at the record on which the jq expression failed, without committing it: \
                 correct the expression, or skip such records with `try (EXPR)`"
            );
        }

        let is_end = printer.records_left != Some(0) && !self.follow;
        if is_end && self.filters.sample_count().is_none() {
            notice!(
                "reached the end after {}; use --follow to wait for more",
                counted(printer.printed, "record")
            );
        }
        match printer.failed {
            0 => Ok(()),
            failed => anyhow::bail!("the jq expression failed on {}", counted(failed, "record")),
        }
    }

    fn reservoir(&self) -> Result<Option<Reservoir>, Usage> {
        let count = self.filters.sample_count();
        if count.is_some() && (self.follow || self.group.is_some() || self.count.is_some()) {
            let text = "--sample N reads the whole range before it prints: with --follow, --group \
                        or --count, use a percentage such as 1%";
            return Err(Usage(text.to_owned()));
        }
        Ok(count.map(Reservoir::new))
    }

    fn decoder(&self) -> anyhow::Result<RecordDecoder> {
        Ok(RecordDecoder::new(match (self.decode, self.format) {
            (Decode::Never, _) | (Decode::Auto, Format::Jsonl) => None,
            (Decode::Auto, _) => self.registry.client_if_known(&self.target)?,
            (Decode::Always, _) => Some(self.registry.client(&self.target)?),
        }))
    }

    /// Returns the format selected by `-f` or `--property`, if any.
    fn output_template(&self) -> anyhow::Result<Option<Template>> {
        if self.property.is_empty() {
            return Ok(self.template.as_deref().map(Template::parse).transpose()?);
        }
        Template::from_properties(&self.property, || self.timestamp_type()).map(Some)
    }

    /// Returns the topic's timestamp type, since a [`Record`] does not carry its own. Assumes
    /// Kafka's default if the configuration cannot be read, because consumers often lack that
    /// permission.
    fn timestamp_type(&self) -> anyhow::Result<&'static str> {
        let mut client = self.target.connect()?;
        let configs = block_on(client.configs(&self.topic)).unwrap_or_default();
        let entry = configs
            .iter()
            .find(|config| config.name == "message.timestamp.type");
        Ok(match entry.and_then(|config| config.value.as_deref()) {
            Some("LogAppendTime") => "LogAppendTime",
            _ => "CreateTime",
        })
    }

    /// Returns the range that `--last`, `--at` or `-o` selects.
    fn range(&self) -> anyhow::Result<Range> {
        let now = ZonedDateTime::now();
        let at = |ms| Range {
            from: OffsetSpec::At(ms),
            to: None,
        };
        if let Some(last) = &self.last {
            let ms = times::time_before(last, &now);
            return Ok(at(ms.ok_or_else(|| {
                Usage(format!(
                    "invalid duration `{last}`: expected a value such as 5m or 2 days"
                ))
            })?));
        }

        if let Some(time) = &self.at {
            return Ok(at(times::parse_time(time, &now)?));
        }

        // By default `--follow` starts at the end; without it, start at the beginning.
        let default_offset = if self.follow && !self.from_beginning {
            "end"
        } else {
            "start"
        };
        Ok(Range::parse(
            self.offsets.as_deref().unwrap_or(default_offset),
            &now,
        )?)
    }

    fn reader(&self, range: Range) -> anyhow::Result<RangeReader> {
        let client = self.target.connect()?;
        let mut reader = match range.from {
            OffsetSpec::Start if self.follow => {
                RangeReader::begin_unbounded(client, &self.topic, &self.partition)?
            }
            _ => RangeReader::begin(client, &self.topic, &self.partition, self.follow)?,
        };
        reader.skip_deleted();
        reader.limit_to(range)?;
        Ok(reader)
    }

    /// Prints the records up to the reader's stop offsets, or without end with `--follow`.
    fn read(&self, mut reader: RangeReader, printer: &mut Printer) -> anyhow::Result<()> {
        while self.follow || !reader.is_done() {
            for fetched in reader.poll()? {
                let below = if self.follow {
                    i64::MAX
                } else {
                    reader.stop_offset(fetched.partition)
                };
                let remaining = reader.skip(fetched);
                if printer.print_all(&remaining, below)?.is_some() {
                    return Ok(());
                }
            }
            if self.follow {
                printer.out.flush()?;
            }
        }
        printer.out.flush()?;
        reader.report_open_transactions();
        Ok(())
    }

    /// Prints the last `tail` records of the topic, in timestamp order.
    fn read_tail(&self, tail: usize, printer: &mut Printer) -> anyhow::Result<()> {
        // Any one partition may hold all of the newest records, so read `tail` records from each.
        let from = OffsetSpec::BeforeEnd(u64::try_from(tail).unwrap_or(u64::MAX));
        let mut reader = self.reader(Range { from, to: None })?;
        let mut records: Vec<(i32, Record)> = Vec::new();
        while !reader.is_done() {
            for fetched in reader.poll()? {
                let below = reader.stop_offset(fetched.partition);
                let found = fetched
                    .records
                    .into_iter()
                    .filter(|record| record.offset < below);
                records.extend(found.map(|record| (fetched.partition, record)));
            }
        }

        records.sort_by_key(|(partition, record)| (record.timestamp, *partition, record.offset));
        let first = records.len().saturating_sub(tail);
        for (partition, record) in records.iter().skip(first) {
            if !printer.print(&self.topic, *partition, record)? {
                return Ok(());
            }
        }

        if self.follow {
            reader.resume_at_end();
            return self.read(reader, printer);
        }
        printer.out.flush()?;
        reader.report_open_transactions();
        Ok(())
    }

    /// Consumes as a group member. On exit, also by SIGINT or SIGTERM, commits the offsets of
    /// everything printed.
    fn read_as_member(
        &self,
        group: &str,
        range: Range,
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let start = match (range.from, range.to) {
            (OffsetSpec::Start, None) => OffsetQuery::Earliest,
            (OffsetSpec::End, None) => OffsetQuery::Latest,
            (OffsetSpec::At(ms), None) => OffsetQuery::At(ms),
            _ => {
                let text = "with --group, -o only sets where a group without committed offsets \
                            starts, and must be start, end or @TIME";
                return Err(Usage(text.to_owned()).into());
            }
        };

        // The reader only supplies the end offsets at which to stop. The member does the fetching.
        let follows = true;
        let reader = RangeReader::begin(
            self.target.connect()?,
            &self.topic,
            RangeReader::ALL_PARTITIONS,
            follows,
        )?;
        let topics = [Arc::from(self.topic.as_str())];
        let client = self.target.connect()?;
        let mut config = GroupConfig::new(group);
        config.start = start;
        let mut member = block_on(Member::join_with(client, config, &topics))?;

        let interrupt = Interrupt::catch_termination()?;
        let read = self.poll_as_member(&mut member, &reader, &interrupt, printer);
        if let Err(error) = read {
            // The last output may have been lost, so leave without committing; those records are
            // consumed again.
            let _ = block_on(member.abandon());
            return Err(error);
        }

        let committed = block_on(member.commit());
        let abandoned = block_on(member.abandon());
        committed.with_context(|| {
            format!("the final commit failed, so group {group} will consume the last records again")
        })?;
        abandoned?;
        interrupt.terminate_if_raised();
        Ok(())
    }

    /// Prints the group's records until the end offsets, the `--count` limit or a signal, and
    /// commits periodically.
    fn poll_as_member(
        &self,
        member: &mut Member<Thread>,
        reader: &RangeReader,
        interrupt: &Interrupt,
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let mut keep_going = true;
        let mut last_commit = Instant::now();
        while keep_going && !interrupt.is_raised() {
            let polled = block_on(member.poll(WAIT))?;
            if let Some(error) = member.rejected_commit() {
                report_rejected_commit(error);
            }

            for fetched in polled {
                // Seek back over records that were not printed, so that they are not committed.
                let unread = if keep_going {
                    printer.print_all(&fetched, i64::MAX)?
                } else {
                    fetched.records.first().map(|record| record.offset)
                };
                if let Some(offset) = unread {
                    member.seek(&fetched.topic, fetched.partition, offset);
                    keep_going = false;
                }
            }
            for reset in member.resets() {
                report_reset(reset);
            }

            // Flush before committing, so that only records that have been written are committed.
            printer.out.flush()?;
            if last_commit.elapsed() > COMMIT_EVERY {
                match block_on(member.commit()) {
                    Err(error) if error.requires_rejoin() => report_rejected_commit(&error),
                    result => result?,
                }
                last_commit = Instant::now();
            }

            // Stop once every assigned partition has reached its end offset.
            let mut positions = member.positions().iter();
            let at_end =
                positions.all(|(name, offset)| *offset >= reader.stop_offset(name.partition));
            if keep_going && at_end && !self.follow {
                reader.report_open_transactions();
                break;
            }
        }
        Ok(())
    }
}
