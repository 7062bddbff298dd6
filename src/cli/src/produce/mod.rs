//! `produce`: sends a single value, lines of text, JSON records or generated values.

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
use super::registry::EncodeArgs;
use crate::unoptimized;
use input::{Input, LineFormat, Lines};

use tailwater_analytics_api::ValueTemplate;

/// The broker records the stage times of every request whose client ID has this prefix.
const EXPLAINED_CLIENT: &str = "tailwater-explain";

const EXPLAINED_WITHIN: Duration = Duration::from_secs(1);

const COLUMNS: [Column; 4] = [
    Column("topic", "topic name"),
    Column("records", "number of records written"),
    Column("partition", "partition of a single record"),
    Column("offset", "offset of a single record, unless --acks is 0"),
];

/// The format of input lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum InputFormat {
    /// Each line is a value
    Text,
    /// Each line is a JSON record, as printed by `consume --format jsonl`
    Jsonl,
}

/// Arguments of `produce`.
#[derive(Debug, Args)]
pub(crate) struct Produce {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Record value. If omitted, each line of standard input is a record
    value: Option<String>,
    /// Record value, in place of the argument
    #[arg(short = 'm', value_name = "VALUE", allow_negative_numbers = true, conflicts_with_all = ["value", "file", "input", "line_format", "property", "template", "null"])]
    flag_value: Option<String>,
    /// Read lines from this file instead of standard input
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
    /// Generate values from a template with `{{i}}`, `{{uuid}}`, `{{timestamp}}`, `{{time}}`, `{{now:%Y-%m-%d}}`,
    /// `{{random:1:9}}` and `{{choice:a:b}}`
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["value", "file", "input"])]
    template: Option<String>,
    /// Send a null value (a tombstone, which deletes the key in a compacted topic)
    #[arg(long, conflicts_with_all = ["value", "file", "input", "template"])]
    null: bool,
    /// Record key
    #[arg(short, long)]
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
    /// Show the latency of the last request by stage (requires a Tailwater broker started with --admin)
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
    fn left(&self) -> Duration {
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

    /// Returns a record with the default key and headers from the command line.
    fn common(&self) -> anyhow::Result<Record> {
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

    fn input(&self) -> anyhow::Result<Input> {
        let once = |value| Input::Same {
            value,
            left: self.count.unwrap_or(1),
        };
        let value = self.value.as_ref().or(self.flag_value.as_ref());
        Ok(match (&self.template, value, self.null) {
            (_, _, true) => once(None),
            (_, Some(value), _) => once(Some(Bytes::from(value.clone()))),
            (Some(template), ..) => Input::ValueTemplate {
                template: ValueTemplate::parse(template).map_err(Usage)?,
                made: 0,
                left: self.count.unwrap_or(1),
            },
            // Other tools call the format of the input `--format`.
            _ if self.input.is_none()
                && self.line_format.is_none()
                && self.property.is_empty()
                && self.prints_summary() =>
            {
                let text = "--format applies to the output: say what the lines are, with --input text or --input jsonl";
                return Err(Usage(text.to_owned()).into());
            }
            _ => {
                let format = match &self.line_format {
                    Some(text) => Some(LineFormat::parse(text)?),
                    None => LineFormat::from_properties(&self.property)?,
                };
                Input::Lines(Lines::open(
                    self.file.as_deref(),
                    self.input.unwrap_or(InputFormat::Text),
                    format,
                    self.count,
                )?)
            }
        })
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
        let common = self.common()?;
        let mut input = self.input()?;
        let encoder = self.encoding.encoder(&self.topic, &self.target)?;
        let mut client = self.target.config()?;
        if self.explain {
            client.client_id = format!(
                "{EXPLAINED_CLIENT}-{}",
                uuid::Builder::from_random_bytes(tailwater_security::random_bytes()).into_uuid()
            );
        }
        let name = client.client_id.clone();
        let client = block_on(Client::connect(Thread::default(), client))?;
        let mut producer = Producer::new(client, config);
        let topic: Arc<str> = Arc::from(self.topic.as_str());
        let mut summary = DeliverySummary::default();
        let mut limiter = RateLimiter {
            began: Instant::now(),
            sent: 0,
            rate: self.rate,
        };
        let progress = input.progress();
        loop {
            let wait = limiter.left();
            // Flush before waiting, so that earlier records are not held back.
            if !wait.is_zero() || input.may_block()? {
                summary.add(block_on(producer.flush())?);
                std::thread::sleep(wait);
            }
            let next = input.next(&common).and_then(|next| {
                next.map(|(partition, record)| anyhow::Ok((partition, encoder.encode(record)?)))
                    .transpose()
            });
            let next = match next {
                Ok(next) => next,
                Err(error) => {
                    summary.add(block_on(producer.flush())?);
                    return Err(error.context(summary.error_context()));
                }
            };
            let Some((partition, record)) = next else {
                break;
            };
            if limiter.sent == 0 {
                look_up_topic(producer.client(), &topic)?;
            }
            let partition = partition.or(self.partition);
            summary.add(block_on(producer.send(&topic, partition, &record))?);
            limiter.sent += 1;
            progress.set_position(input.position(limiter.sent));
        }
        summary.add(block_on(producer.flush())?);
        drop(progress);
        summary.print(&topic);
        match self.explain {
            true => self.explained(&name, summary.last.as_ref()),
            false if self.prints_summary() => {
                self.output.print(&COLUMNS, vec![summary.row(&topic)])
            }
            false => Ok(()),
        }
    }

    /// Prints the stage times of the last produce request from `client`, which delivered `last`.
    fn explained(&self, client: &str, last: Option<&Delivered>) -> anyhow::Result<()> {
        let leader = last.and_then(|last| self.leader(last.partition));
        let nodes = match self.node_args.named(&self.target) {
            Some(addresses) => Nodes::at(&addresses, &self.target)?.found,
            None => Nodes::discover_or_local(&self.target, leader)?.found,
        };
        let node = nodes.iter().find(|node| node.id() == leader.map(i64::from));
        let node = node.unwrap_or(&nodes[0]);
        let began = Instant::now();
        loop {
            let response = node.api.json("/v1/slow")?;
            let explained = response["explained"].as_array().into_iter().flatten();
            let mut own = explained.filter(|of| of["client"] == client && of["api"] == "Produce");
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
                "the admin API has no stage times for this request; set --admin to the admin address of the partition's leader{}",
                leader.map_or(String::new(), |id| format!(", broker {id}"))
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the leader of a partition of the topic, if it can be found out.
    fn leader(&self, partition: i32) -> Option<i32> {
        let topic = block_on(self.target.connect().ok()?.topic(&self.topic)).ok()?;
        let mut partitions = topic.partitions.iter();
        partitions.find(|it| it.index == partition)?.leader
    }
}

/// Requests the topic's metadata, which may create it, and says so if the producer is going to wait for it.
fn look_up_topic(client: &mut Client<Thread>, topic: &str) -> anyhow::Result<()> {
    match block_on(client.try_topic_to_write(topic)) {
        Err(error) if error.code() == Some(super::TOPIC_UNKNOWN) => notice!(
            "topic {topic} does not exist; waiting in case the broker creates it (or use `tailwater topics create`)"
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
        let only = self.last.as_ref().filter(|_| self.records == 1);
        let offset = only.map(|it| it.base_offset).filter(|offset| *offset >= 0);
        vec![
            topic.into(),
            self.records.into(),
            only.map(|it| it.partition).into(),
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
