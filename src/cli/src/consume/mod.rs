//! `consume`: prints the records of some topics up to the end offsets at the time it starts, or
//! follows new records.
//!
//! [`Consume::run`] selects one of four ways to read: an offset range, the last records (`--tail`),
//! a consumer group (`--group`) or a share group (`--share-group`). Each passes its records to a
//! [`Printer`], which decodes, filters and formats them. A group member commits only the records
//! that have been printed.

mod decoder;
mod filter;
mod format;
mod printer;
mod sample;
mod share;

use std::collections::BTreeSet;
use std::io::{BufWriter, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use jiff::ZonedDateTime;
use regex::Regex;
use tailwater_client::{
    Error, GroupConfig, Member, OffsetQuery, Record, Thread, TopicPartition, block_on,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice};

use super::interrupt::Interrupt;
use super::offset_range::{RangeReader, WAIT, report_reset};
use super::offsets::{OffsetSpec, Range};
use super::output::JsonStream;
use super::record_part::Part;
use super::{completions, times};
use decoder::{DecodeArgs, OutputNeeds};
use filter::Filters;
use format::Template;
use printer::Printer;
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
    /// Topics to read
    #[arg(value_name = "TOPIC", required_unless_present = "pattern", add = completions::topics())]
    topics: Vec<String>,
    /// Read the topics whose whole name matches this regular expression, except internal topics
    #[arg(short = 'r', long, aliases = ["regex", "include"], value_name = "REGEX")]
    pattern: Option<String>,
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
    /// Only read these partitions of each topic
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
    #[arg(
        short = 'f',
        value_name = "FORMAT",
        conflicts_with = "format",
        allow_hyphen_values = true
    )]
    template: Option<String>,
    /// kafka-console-consumer property: print.key, print.value, print.timestamp, print.offset,
    /// print.partition, print.headers or key.separator; may be repeated
    #[arg(long, alias = "formatter-property", value_name = "KEY=VALUE", conflicts_with_all = ["template", "jq"])]
    property: Vec<String>,
    #[command(flatten)]
    decoding: DecodeArgs,
    #[command(flatten)]
    target: Target,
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

        let range = self.range()?;
        if self.follow && range.to.is_some() {
            return Err(Usage("--follow cannot be used with an end offset".to_owned()).into());
        }
        let names = self.topic_names()?;
        let topics = Vec::from_iter(names.iter().map(String::as_str));
        let mut printer = self.printer(&topics)?;

        if self.count == Some(0) {
            // No record may be printed, so do not read at all.
        } else if let Some(group) = &self.share_group {
            self.read_as_share_member(group, &topics, &mut printer)?;
        } else if let Some(group) = &self.group {
            self.read_as_member(group, &topics, range, &mut printer)?;
        } else if let Some(tail) = self.tail {
            self.read_tail(&topics, tail, &mut printer)?;
        } else {
            self.read(self.reader(&topics, range)?, &mut printer)?;
        }
        printer.finish()?;

        let is_end =
            printer.records_left != Some(0) && !self.follow && !printer.has_stopped_at_failure();
        if is_end && self.filters.sample_count().is_none() {
            notice!(
                "reached the end after {}; use --follow to wait for more",
                counted(printer.printed, "record")
            );
        }
        printer.check_failures()
    }

    /// Returns the named topics, and those that match `--pattern` now. The result is not empty.
    fn topic_names(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::from_iter(self.topics.iter().cloned());
        let Some(pattern) = &self.pattern else {
            return Ok(names);
        };

        // Compile the pattern alone first, so that an error quotes only the user's text.
        let whole_name = Regex::new(pattern)
            .and_then(|_| Regex::new(&format!("^(?:{pattern})$")))
            .map_err(|error| Usage(error.to_string()))?;
        let cluster = block_on(self.target.connect()?.describe(None))?;
        let topics = cluster.topics.values();
        let matching: Vec<String> = topics
            .filter(|topic| !topic.is_internal && whole_name.is_match(&topic.name))
            .map(|topic| topic.name.to_string())
            .collect();
        anyhow::ensure!(
            !matching.is_empty(),
            "no topic matches `{pattern}`, which must match a whole name, as `orders.*` does; see \
             `tailwater topics list`"
        );

        let count = counted(matching.len(), "topic");
        if self.follow {
            notice!("the pattern matches {count}; topics that are created later are not read");
        } else {
            notice!("the pattern matches {count}");
        }
        names.extend(matching);
        Ok(names)
    }

    fn printer(&self, topics: &[&str]) -> anyhow::Result<Printer> {
        let template = self.output_template(topics)?;
        let prints_keys =
            self.format != Format::Text || template.as_ref().is_some_and(Template::uses_keys);
        let needs = OutputNeeds {
            uses_keys: prints_keys || self.filters.uses_keys(),
            is_lossless: self.format == Format::Jsonl,
        };

        let mut filter = self.filters.compile()?;
        let parts = [Part::Key, Part::Value].into_iter();
        filter.hex_parts = parts.filter(|part| self.decoding.is_hex(*part)).collect();

        Ok(Printer {
            out: TerminalSafe::stdout(BufWriter::with_capacity(64 << 10, std::io::stdout())),
            decoder: self.decoding.decoder(&self.target, needs)?,
            filter,
            template,
            format: self.format,
            stream: JsonStream::new(self.format == Format::Json),
            reservoir: self.reservoir()?,
            records_left: self.count,
            printed: 0,
            undecodable: 0,
            jq_failures: 0,
            stops_at_failure: self.group.is_some() || self.share_group.is_some(),
        })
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

    /// Returns the format selected by `-f` or `--property`, if any. A user who names the encoding of
    /// keys wants to see them, so the default format then has `print.key=true`.
    fn output_template(&self, topics: &[&str]) -> anyhow::Result<Option<Template>> {
        if let Some(template) = &self.template {
            return Ok(Some(Template::parse(template)?));
        }

        // JSON has every field, so it already satisfies a request to print one.
        if self.format != Format::Text {
            let adds_field = |text: &String| text.starts_with("print.") && text.ends_with("=true");
            if !self.property.iter().all(adds_field) {
                return Err(Usage("--property applies only to --format text".to_owned()).into());
            }
            return Ok(None);
        }

        let mut properties = self.property.clone();
        if !self.filters.has_jq() && self.decoding.is_explicit(Part::Key) {
            properties.insert(0, "print.key=true".to_owned());
        }
        if properties.is_empty() {
            return Ok(None);
        }
        Template::from_properties(&properties, || self.timestamp_type(topics)).map(Some)
    }

    /// Returns the topics' timestamp type, since a [`Record`] does not carry its own. Assumes
    /// Kafka's default if the configuration cannot be read, because consumers often lack that
    /// permission. Returns a neutral label if the topics have different types.
    fn timestamp_type(&self, topics: &[&str]) -> anyhow::Result<&'static str> {
        let mut client = self.target.connect()?;
        let configs = block_on(client.configs_of(topics)).unwrap_or_default();
        let entries = configs.values().flatten().flatten();
        let with_append_time = entries.filter(|config| {
            config.name == "message.timestamp.type"
                && config.value.as_deref() == Some("LogAppendTime")
        });
        Ok(match with_append_time.count() {
            0 => "CreateTime",
            count if count == topics.len() => "LogAppendTime",
            _ => "Timestamp",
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

    fn reader(&self, topics: &[&str], range: Range) -> anyhow::Result<RangeReader> {
        let client = self.target.connect()?;
        let mut reader = match range.from {
            OffsetSpec::Start if self.follow => {
                RangeReader::begin_unbounded(client, topics, &self.partition)?
            }
            _ => RangeReader::begin(client, topics, &self.partition, self.follow)?,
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
                    reader.stop_offset(&fetched.topic, fetched.partition)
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

    /// Prints the last `tail` records of all the topics together, in timestamp order.
    fn read_tail(&self, topics: &[&str], tail: usize, printer: &mut Printer) -> anyhow::Result<()> {
        // Any one partition may hold all of the newest records, so read `tail` records from each.
        let from = OffsetSpec::BeforeEnd(u64::try_from(tail).unwrap_or(u64::MAX));
        let mut reader = self.reader(topics, Range { from, to: None })?;
        let mut records: Vec<(TopicPartition, Record)> = Vec::new();
        while !reader.is_done() {
            for fetched in reader.poll()? {
                let below = reader.stop_offset(&fetched.topic, fetched.partition);
                let name = TopicPartition::new(fetched.topic, fetched.partition);
                let found = fetched
                    .records
                    .into_iter()
                    .filter(|record| record.offset < below);
                records.extend(found.map(|record| (name.clone(), record)));
            }
        }

        records.sort_by_key(|(name, record)| (record.timestamp, name.clone(), record.offset));
        let first = records.len().saturating_sub(tail);
        for (name, record) in records.iter().skip(first) {
            if !printer.print(&name.topic, name.partition, record)? {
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
        topics: &[&str],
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
            topics,
            RangeReader::ALL_PARTITIONS,
            follows,
        )?;
        let topics = Vec::from_iter(topics.iter().copied().map(Arc::from));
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
            let at_end = positions
                .all(|(name, offset)| *offset >= reader.stop_offset(&name.topic, name.partition));
            if keep_going && at_end && !self.follow {
                reader.report_open_transactions();
                break;
            }
        }
        Ok(())
    }
}
