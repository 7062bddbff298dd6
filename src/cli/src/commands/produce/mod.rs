//! `produce`: a value, lines, records as JSON, or made up ones.

mod input;
mod made_up;

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use tailwater_client::{
    Acks, Client, Codec, Compression, Delivered, Header, Producer, ProducerConfig, Record, Thread,
    block_on,
};

use super::latency::print_waterfall;
use super::operators::Operators;
use super::output::Output;
use super::target::Target;
use super::{Usage, completions};
use crate::escape::notice;
use input::{Input, Lines};
pub(super) use made_up::MadeUp;

/// A client that calls itself so is told where the time of each of its requests went.
const EXPLAINED_CLIENT: &str = "tailwater-explain";

const EXPLAINED_WITHIN: Duration = Duration::from_secs(1);

/// What a line is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Of {
    /// A value
    Text,
    /// A record as `consume --format jsonl` prints it
    Jsonl,
}

/// See the module.
#[derive(Debug, Args)]
pub(crate) struct Produce {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// The value; without one each line of standard input is a record
    value: Option<String>,
    /// Lines of this file instead of standard input
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<std::path::PathBuf>,
    /// What a line is
    #[arg(long, value_enum, default_value = "text", conflicts_with = "value")]
    input: Of,
    /// How a line is divided: `%k %v`, `%k\t%v`
    #[arg(short = 'f', value_name = "FORMAT", conflicts_with_all = ["input", "value"])]
    line_format: Option<String>,
    /// Values made up like this: {"id":"{{uuid}}","n":{{i}},"at":{{timestamp}},"x":{{random:1:9}}}
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["value", "file", "input"])]
    template: Option<String>,
    /// No value: the record deletes its key in a compacted topic
    #[arg(long, conflicts_with_all = ["value", "file", "input", "template"])]
    null: bool,
    /// The key
    #[arg(short, long)]
    key: Option<String>,
    /// A header; more than one may have the same name
    #[arg(short = 'H', long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// The partition [default: the key's, or any]
    #[arg(short, long)]
    partition: Option<i32>,
    /// So many records, the value again and again [default: all lines, or one]
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    /// So many records a second at most
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// none, gzip, snappy, lz4 or zstd
    #[arg(short = 'z', long, value_name = "CODEC", default_value = "none")]
    compression: String,
    /// When a record counts as written: all, 1 or 0
    #[arg(long, default_value = "all")]
    acks: String,
    /// Say where the time of the last record went, stage by stage; of a Tailwater with --admin
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    operators: Operators,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Sends no faster than it is to.
struct Pace {
    began: Instant,
    sent: u64,
    rate: Option<f64>,
}

impl Pace {
    /// How long to wait before the next record.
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
                "`{}` is no codec: none, gzip, snappy, lz4, zstd",
                self.compression
            ))
        })?;
        let acks = match self.acks.as_str() {
            "all" | "-1" => Acks::All,
            "1" => Acks::Leader,
            "0" => Acks::None,
            other => {
                return Err(Usage(format!("`{other}` is no number of acks: all, 1 or 0")).into());
            }
        };
        Ok(ProducerConfig {
            acks,
            compression: Compression::of(codec),
            is_idempotent: acks == Acks::All,
            ..ProducerConfig::default()
        })
    }

    /// What each record has that does not say otherwise.
    fn common(&self) -> anyhow::Result<Record> {
        let headers = self.header.iter().map(|header| {
            let divided = header.split_once('=');
            let (key, value) =
                divided.ok_or_else(|| Usage(format!("-H {header}: write NAME=VALUE")))?;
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
        Ok(match (&self.template, &self.value, self.null) {
            (_, _, true) => once(None),
            (_, Some(value), _) => once(Some(Bytes::from(value.clone()))),
            (Some(template), ..) => Input::MadeUp {
                template: MadeUp::parse(template)?,
                left: self.count.unwrap_or(1),
            },
            _ => {
                let format = self.line_format.as_deref();
                Input::Lines(Lines::open(
                    self.file.as_deref(),
                    self.input,
                    format,
                    self.count,
                )?)
            }
        })
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        if !self.explain && self.output.is_chosen() {
            let text = "--format is for what --explain prints; --input jsonl takes records as JSON";
            return Err(Usage(text.to_owned()).into());
        }
        if self.rate.is_some_and(|rate| rate.is_nan() || rate <= 0.0) {
            return Err(Usage("--rate is above 0".to_owned()).into());
        }
        let (config, common, mut input) = (self.config()?, self.common()?, self.input()?);
        let mut client = self.target.config()?;
        if self.explain {
            client.client_id = format!("{EXPLAINED_CLIENT}-{}", made_up::random_uuid());
        }
        let name = client.client_id.clone();
        let client = block_on(Client::connect(Thread::default(), client))?;
        let mut producer = Producer::new(client, config);
        let topic: Arc<str> = Arc::from(self.topic.as_str());
        let mut told = Told::default();
        let mut pace = Pace {
            began: Instant::now(),
            sent: 0,
            rate: self.rate,
        };
        loop {
            let wait = pace.left();
            // Whoever waits for the next record has all before it written.
            if !wait.is_zero() || input.may_block()? {
                told.add(block_on(producer.flush())?);
                std::thread::sleep(wait);
            }
            let next = match input.next(&common) {
                Ok(next) => next,
                Err(error) => {
                    told.add(block_on(producer.flush())?);
                    return Err(error.context(told.before_a_fault()));
                }
            };
            let Some((partition, record)) = next else {
                break;
            };
            let partition = partition.or(self.partition);
            told.add(block_on(producer.send(&topic, partition, &record))?);
            pace.sent += 1;
        }
        told.add(block_on(producer.flush())?);
        told.say(&topic);
        match self.explain {
            true => self.explained(&name),
            false => Ok(()),
        }
    }

    /// Where the time of that client's last produce went.
    fn explained(&self, client: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let answer = self.operators.json("/v1/slow")?;
            let explained = answer["explained"].as_array().into_iter().flatten();
            let mut own = explained.filter(|of| of["client"] == client && of["api"] == "Produce");
            if let Some(own) = own.next() {
                return print_waterfall(&self.output, &own["stages"]);
            }
            // It is told right after its answer has left.
            anyhow::ensure!(
                began.elapsed() < EXPLAINED_WITHIN,
                "the broker tells nothing of it"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// What was written, for people.
#[derive(Default)]
struct Told {
    records: u64,
    last: Option<Delivered>,
}

impl Told {
    fn add(&mut self, delivered: Vec<Delivered>) {
        self.records += delivered
            .iter()
            .map(|batch| u64::from(batch.records))
            .sum::<u64>();
        self.last = delivered.into_iter().last().or(self.last.take());
    }

    /// Whoever sends the rest again has to know where it begins.
    fn before_a_fault(&self) -> String {
        format!("{} records before it are written", self.records)
    }

    fn say(&self, topic: &str) {
        if !std::io::stderr().is_terminal() {
            return;
        }
        match &self.last {
            Some(last) if self.records == 1 && last.base_offset >= 0 => {
                notice!(
                    "written to {topic}-{} at offset {}",
                    last.partition,
                    last.base_offset
                );
            }
            _ => notice!("{} records written to {topic}", self.records),
        }
    }
}
