//! `produce`: sends a single value, a file, lines of text, JSON records or generated values.
//!
//! [`Produce::run`] takes records from an [`Input`] and passes them to a batching producer. It
//! flushes the producer whenever it is about to wait, for the rate limit or for more input, so that
//! a record that is typed by hand is delivered at once.

mod encoder;
mod input;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use tailwater_client::{
    Acks, Client, Codec, Compression, Delivered, Header, Producer, ProducerConfig, Record, Thread,
    block_on,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, counted, notice};

use super::completions;
use super::latency::print_waterfall;
use super::nodes::{NodeArgs, Nodes};
use super::output::Output;
use crate::json::InputRecord;
use crate::unoptimized;
use encoder::{EncodeArgs, RecordEncoder};
use input::{Input, LineFormat, Lines, read_whole};

use tailwater_analytics_api::ValueTemplate;

/// The prefix of the client ID with `--explain`. For every request from such a client, the broker
/// records the time of each *stage*, which is a step of its processing such as waiting for
/// replication.
const EXPLAINED_CLIENT: &str = "tailwater-explain";

/// How long `--explain` waits for the broker to record the stage times of the request.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(1);

const COLUMNS: [Column; 4] = [
    Column("topic", "topic name"),
    Column("records", "number of records written"),
    Column("partition", "partition of a single record"),
    Column("offset", "offset of a single record, unless --acks is 0"),
];

/// The format of standard input or `--file`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum InputFormat {
    /// Each line is a value
    Text,
    /// Each line is a JSON record, as printed by `consume --format jsonl`
    Jsonl,
    /// The whole input is one value, byte for byte
    Whole,
}

/// Arguments of `produce`.
#[derive(Debug, Args)]
pub(crate) struct Produce {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Record value. If omitted, each line of standard input is a record
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Record value, in place of the argument
    #[arg(short = 'm', value_name = "VALUE", allow_negative_numbers = true, conflicts_with_all = ["value", "file", "input", "line_format", "property", "template", "null"])]
    flag_value: Option<String>,
    /// Read this file instead of standard input
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<std::path::PathBuf>,
    /// Input format [default: text]
    #[arg(long, value_enum, conflicts_with = "value")]
    input: Option<InputFormat>,
    /// Split each line into key and value, e.g. `%k %v` or `%k\t%v`
    #[arg(short = 'f', value_name = "FORMAT", conflicts_with_all = ["input", "value"])]
    line_format: Option<String>,
    /// kafka-console-producer property: parse.key or key.separator; may be repeated
    #[arg(long, alias = "reader-property", value_name = "KEY=VALUE", conflicts_with_all = ["line_format", "input", "value", "template", "null"])]
    property: Vec<String>,
    /// Generate values from a template with `{{i}}`, `{{uuid}}`, `{{timestamp}}`, `{{time}}`,
    /// `{{now:%Y-%m-%d}}`, `{{random:1:9}}` and `{{choice:a:b}}`
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["value", "file", "input"])]
    template: Option<String>,
    /// Send a null value (a tombstone, which deletes the key in a compacted topic)
    #[arg(long, conflicts_with_all = ["value", "file", "input", "template"])]
    null: bool,
    /// Record key
    #[arg(short, long, allow_negative_numbers = true)]
    key: Option<String>,
    /// Record header; may be repeated, also with the same name
    #[arg(short = 'H', long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// Partition [default: chosen by key, or any if there is no key]
    #[arg(short, long)]
    partition: Option<i32>,
    /// Number of records to send; a single value is repeated [default: all input lines, or 1]
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    /// Maximum records per second
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Compression codec: none, gzip, snappy, lz4 or zstd
    #[arg(
        short = 'z',
        long,
        alias = "compression-codec",
        value_name = "CODEC",
        default_value = "none"
    )]
    compression: String,
    /// Required acknowledgements: all, 1 or 0
    #[arg(
        long,
        alias = "request-required-acks",
        default_value = "all",
        allow_negative_numbers = true
    )]
    acks: String,
    /// Show the latency of the last request by stage (requires a Tailwater broker started with
    /// --admin)
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    encoding: EncodeArgs,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// The rate limiter for `--rate`.
struct RateLimiter {
    began: Instant,
    sent: u64,
    rate: Option<f64>,
}

impl RateLimiter {
    /// Returns how long to wait before sending the next record.
    fn next_wait(&self) -> Duration {
        let due = self.rate.map_or(0.0, |rate| self.sent as f64 / rate);
        let due = Duration::try_from_secs_f64(due).unwrap_or(Duration::MAX);
        due.saturating_sub(self.began.elapsed())
    }
}

impl Produce {
    fn config(&self) -> anyhow::Result<ProducerConfig> {
        let codecs = [
            Codec::None,
            Codec::Gzip,
            Codec::Snappy,
            Codec::Lz4,
            Codec::Zstd,
        ];
        let codec = codecs
            .into_iter()
            .find(|codec| codec.name() == self.compression);
        let codec = codec.ok_or_else(|| {
            Usage(format!(
                "unknown compression codec `{}`: expected none, gzip, snappy, lz4 or zstd",
                self.compression
            ))
        })?;

        let acks = match self.acks.as_str() {
            "all" | "-1" => Acks::All,
            "1" => Acks::Leader,
            "0" => Acks::None,
            other => {
                return Err(
                    Usage(format!("invalid --acks `{other}`: expected all, 1 or 0")).into(),
                );
            }
        };

        Ok(ProducerConfig {
            acks,
            compression: Compression::of(codec),
            is_idempotent: acks == Acks::All,
            ..ProducerConfig::default()
        })
    }

    /// Returns a record with the default key and headers from the command line. Its timestamp is a
    /// placeholder, because each record gets its own.
    fn record_defaults(&self) -> anyhow::Result<Record> {
        let headers = self.header.iter().map(|header| {
            let divided = header.split_once('=');
            let (key, value) = divided
                .ok_or_else(|| Usage(format!("invalid header `{header}`: expected NAME=VALUE")))?;
            Ok(Header {
                key: Bytes::from(key.to_owned()),
                value: Some(Bytes::from(value.to_owned())),
            })
        });
        Ok(Record {
            timestamp: -1,
            key: self.key.clone().map(Bytes::from),
            headers: headers.collect::<Result<_, Usage>>()?,
            ..Record::default()
        })
    }

    /// Returns the source of records that the arguments select.
    fn input(&self) -> anyhow::Result<Input> {
        let repeated = |value| Input::Same {
            value,
            left: self.count.unwrap_or(1),
        };

        if self.null {
            return Ok(repeated(None));
        }
        if let Some(value) = self.value.as_ref().or(self.flag_value.as_ref()) {
            return Ok(repeated(Some(Bytes::from(value.clone()))));
        }
        if let Some(template) = &self.template {
            return Ok(Input::ValueTemplate {
                template: ValueTemplate::parse(template)
                    .map_err(|error| Usage(error.to_string()))?,
                made: 0,
                left: self.count.unwrap_or(1),
            });
        }

        if self.input == Some(InputFormat::Whole) {
            return Ok(repeated(Some(read_whole(self.file.as_deref())?)));
        }

        // The input consists of lines. Other tools use `--format` for the format of the input, so
        // reject that flag unless the input format is given too.
        let has_input_format =
            self.input.is_some() || self.line_format.is_some() || !self.property.is_empty();
        if !has_input_format && self.prints_summary() {
            let text = "--format applies to the output: name the format of the input too, with \
                        --input text, jsonl or whole";
            return Err(Usage(text.to_owned()).into());
        }

        let format = match &self.line_format {
            Some(text) => Some(LineFormat::parse(text)?),
            None => LineFormat::from_properties(&self.property)?,
        };
        let lines = Lines::open(
            self.file.as_deref(),
            self.input.unwrap_or(InputFormat::Text),
            format,
            self.count,
        )?;
        Ok(Input::Lines(lines))
    }

    /// Returns whether the output is a row of [`COLUMNS`].
    fn prints_summary(&self) -> bool {
        self.output.is_non_default() && !self.explain
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        if !self.explain && self.output.is_help() {
            return self.output.print(&COLUMNS, Vec::new());
        }
        if self.rate.is_some_and(|rate| rate.is_nan() || rate <= 0.0) {
            return Err(Usage("--rate must be greater than 0".to_owned()).into());
        }

        let config = self.config()?;
        let defaults = self.record_defaults()?;
        let input = self.input()?;
        let encoder = self.encoding.encoder(&self.topic, &self.target)?;

        // With `--explain`, a unique client ID lets this command find its request on the broker.
        let mut client_config = self.target.config()?;
        if self.explain {
            let id =
                uuid::Builder::from_random_bytes(tailwater_security::random_bytes()).into_uuid();
            client_config.client_id = format!("{EXPLAINED_CLIENT}-{id}");
        }
        let client_id = client_config.client_id.clone();
        let client = block_on(Client::connect(Thread::default(), client_config))?;
        let mut producer = Producer::new(client, config);

        let summary = self.send_all(&mut producer, input, &defaults, &encoder)?;
        summary.print(&self.topic);
        if self.explain {
            self.print_explanation(&client_id, summary.last.as_ref())
        } else if self.prints_summary() {
            self.output.print(&COLUMNS, vec![summary.row(&self.topic)])
        } else {
            Ok(())
        }
    }

    /// Sends every record of `input`, and waits until all are delivered.
    fn send_all(
        &self,
        producer: &mut Producer<Thread>,
        mut input: Input,
        defaults: &Record,
        encoder: &RecordEncoder,
    ) -> anyhow::Result<DeliverySummary> {
        let topic: Arc<str> = Arc::from(self.topic.as_str());
        let mut summary = DeliverySummary::default();
        let mut limiter = RateLimiter {
            began: Instant::now(),
            sent: 0,
            rate: self.rate,
        };
        let progress = input.progress();

        loop {
            // Flush before waiting, so that earlier records are not held back.
            let wait = limiter.next_wait();
            if !wait.is_zero() || input.may_block()? {
                summary.add(block_on(producer.flush())?);
                std::thread::sleep(wait);
            }

            // After invalid input, deliver the earlier records, so that the reported count is
            // exact.
            let InputRecord { partition, record } =
                match next_encoded(&mut input, defaults, encoder) {
                    Ok(Some(next)) => next,
                    Ok(None) => break,
                    Err(error) => {
                        summary.add(block_on(producer.flush())?);
                        return Err(error.context(summary.error_context()));
                    }
                };

            // Looking the topic up may create it, so wait until there is a record to send.
            if limiter.sent == 0 {
                look_up_topic(producer.client(), &topic)?;
            }
            let partition = partition.or(self.partition);
            summary.add(block_on(producer.send(&topic, partition, &record))?);
            limiter.sent += 1;
            progress.set_position(input.position(limiter.sent));
        }

        summary.add(block_on(producer.flush())?);
        Ok(summary)
    }

    /// Implements `--explain`: fetches the stage times of the last produce request with the client
    /// ID `client` from the broker's admin API, and prints them as a chart. `last` is the batch
    /// that the request delivered.
    fn print_explanation(&self, client: &str, last: Option<&Delivered>) -> anyhow::Result<()> {
        // Ask the leader of the last record's partition, or else the first node.
        let leader = last.and_then(|last| self.leader(last.partition));
        let nodes = match self.node_args.connect_named(&self.target)? {
            Some(nodes) => nodes.found,
            None => Nodes::discover_or_local(&self.target, leader)?.found,
        };
        let node = nodes.iter().find(|node| node.id() == leader.map(i64::from));
        let node = node.unwrap_or(&nodes[0]);

        let began = Instant::now();
        loop {
            let response = node.api.json("/v1/slow")?;
            let explained = response["explained"].as_array().into_iter().flatten();
            let mut own = explained
                .filter(|request| request["client"] == client && request["api"] == "Produce");
            if let Some(own) = own.next() {
                unoptimized::warn_if_reported(&response);
                if let Some(follower) = own["slowest_follower"].as_i64() {
                    notice!("the slowest follower was broker {follower}");
                }
                return print_waterfall(&self.output, &own["stages"]);
            }

            // The broker records the times just after sending the response, so retry briefly.
            anyhow::ensure!(
                began.elapsed() < EXPLAINED_WITHIN,
                "the admin API has no stage times for this request; set --admin to the admin \
                 address of the partition's leader{}",
                leader.map_or(String::new(), |id| format!(", broker {id}"))
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the leader of a partition of the topic, if it can be found out.
    fn leader(&self, partition: i32) -> Option<i32> {
        let topic = block_on(self.target.connect().ok()?.topic(&self.topic)).ok()?;
        let mut partitions = topic.partitions.iter();
        partitions
            .find(|candidate| candidate.index == partition)?
            .leader
    }
}

/// Reads the next record, and encodes its key and value.
fn next_encoded(
    input: &mut Input,
    defaults: &Record,
    encoder: &RecordEncoder,
) -> anyhow::Result<Option<InputRecord>> {
    let Some(InputRecord { partition, record }) = input.next(defaults)? else {
        return Ok(None);
    };
    let record = encoder.encode(record)?;
    Ok(Some(InputRecord { partition, record }))
}

/// Requests the topic's metadata, which may create the topic. Tells the user if the producer is
/// going to wait for the topic.
fn look_up_topic(client: &mut Client<Thread>, topic: &str) -> anyhow::Result<()> {
    match block_on(client.try_topic_to_write(topic)) {
        Err(error) if error.code() == Some(super::TOPIC_UNKNOWN) => notice!(
            "topic {topic} does not exist; waiting in case the broker creates it (or use \
             `tailwater topics create`)"
        ),
        Err(error) if error.is_unauthorized() => return Err(error.into()),
        // The producer retries after any other error, or reports it.
        _ => {}
    }
    Ok(())
}

/// A summary of the delivered records.
#[derive(Default)]
struct DeliverySummary {
    records: u64,
    last: Option<Delivered>,
}

impl DeliverySummary {
    fn add(&mut self, delivered: Vec<Delivered>) {
        self.records += delivered
            .iter()
            .map(|batch| u64::from(batch.records))
            .sum::<u64>();
        self.last = delivered.into_iter().last().or(self.last.take());
    }

    /// Returns error context that tells the user where to resume.
    fn error_context(&self) -> String {
        format!(
            "input error after producing {}",
            counted(self.records, "record")
        )
    }

    fn row(&self, topic: &str) -> Row {
        // The partition and offset are shown only for a single record.
        let only = if self.records == 1 {
            self.last.as_ref()
        } else {
            None
        };
        let offset = only
            .map(|batch| batch.base_offset)
            .filter(|offset| *offset >= 0);
        vec![
            topic.into(),
            self.records.into(),
            only.map(|batch| batch.partition).into(),
            offset.into(),
        ]
    }

    fn print(&self, topic: &str) {
        match &self.last {
            Some(last) if self.records == 1 && last.base_offset >= 0 => {
                notice!(
                    "written to {topic}-{} at offset {}",
                    last.partition,
                    last.base_offset
                );
            }
            _ => notice!("{} written to {topic}", counted(self.records, "record")),
        }
    }
}
