//! A load as the user of `tailwater bench` or `tailwater tune` describes it.
//!
//! A [`Workload`] starts from a named [`Profile`], and [`WorkloadArgs`] overrides its parts. It
//! runs as a [`Load`] of batching producers on a temporary topic.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytesize::ByteSize;
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use serde::{Deserialize, Serialize};
use tailwater_client::{Codec, Config, NewTopic};
use tailwater_settings::{ValueError, duration, keyword, number, size};
use tailwater_terminal::{Usage, counted};

use crate::clock::nanos;
use crate::generator::frames::STAMP_BYTES;
use crate::generator::{
    Batching, Load, LoadMode, LoadResult, ReadMode, ReaderPlan, RequestShape, Threads, WaitMode,
};

/// The largest record, and the largest batch.
pub const SIZE_MAX: usize = 16 << 20;
/// The highest rate, in records per second.
pub const RATE_MAX: u64 = 100_000_000;
/// The most producers.
pub const PRODUCERS_MAX: u32 = 1_000;
/// The most partitions.
pub const PARTITIONS_MAX: u32 = 10_000;
/// An upper bound on what a record adds to a batch besides its value.
const RECORD_OVERHEAD_BYTES: usize = 24;

const CONSUMERS_MAX: u32 = 100;
/// The most threads of the generator. More would only take CPUs from a broker on the same host.
const THREADS_MAX: usize = 8;
/// The share of an offered rate that a broker must acknowledge for the rate to count as sustained.
pub const SUSTAINED: f64 = 0.95;
/// The topic's retention, which frees the disk if the topic cannot be deleted.
const RETENTION: Duration = Duration::from_hours(1);

/// The clients and the topic of a benchmark. The fields have the names of their flags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The number of producers, each with a connection to every leader.
    pub producers: u32,
    /// The number of consumers, each of which reads every record.
    pub consumers: u32,
    /// Records per second over all producers, or `None` to send as fast as the broker acknowledges.
    pub rate: Option<u64>,
    /// The size of a record's value in bytes.
    pub size: usize,
    /// The producers' `acks`: 0, 1, or -1 for all.
    pub acks: i16,
    /// The topic's partition count.
    pub partitions: u32,
    /// The size limit of a batch in bytes, before compression. A larger record is sent alone.
    pub batch_size: usize,
    /// How long a batch that is not full waits for more records.
    pub linger: Duration,
    /// The number of a producer's records that are due at the same time.
    pub burst: u32,
    /// The most requests that a producer has in flight.
    pub in_flight: u32,
    /// The name of the batches' codec.
    pub compression: String,
    /// The topic's configuration.
    pub topic_config: BTreeMap<String, String>,
}

/// The phases of one run of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The time under load before the measurement.
    pub warm_up: Duration,
    /// The measured time.
    pub duration: Duration,
}

/// A named workload.
#[derive(Debug)]
pub struct Profile {
    /// The name on the command line.
    pub name: &'static str,
    /// What the profile measures.
    pub purpose: &'static str,
    /// Changes the workload of the profile `latency` into this profile's.
    adjust: fn(&mut Workload),
}

/// All profiles.
pub static PROFILES: [Profile; 4] = [
    Profile {
        name: "latency",
        purpose: "produce latency at a low rate",
        adjust: |_| {},
    },
    Profile {
        name: "throughput",
        purpose: "highest rate with full batches",
        adjust: |workload| {
            workload.producers = 8;
            workload.rate = None;
            workload.partitions = 8;
            workload.in_flight = 1;
        },
    },
    Profile {
        name: "many-producers",
        purpose: "small unbatched records",
        adjust: |workload| {
            workload.producers = 100;
            workload.rate = Some(5_000);
            workload.size = 100;
            workload.partitions = 16;
        },
    },
    Profile {
        name: "end-to-end",
        purpose: "latency from producer to consumer",
        adjust: |workload| {
            workload.partitions = 3;
            workload.consumers = 1;
        },
    },
];

impl Profile {
    /// Returns the profile with this name.
    ///
    /// # Panics
    /// Panics if there is none.
    pub fn named(name: &str) -> &'static Self {
        let found = PROFILES.iter().find(|profile| profile.name == name);
        found.expect("the name is one of a profile")
    }

    /// Returns the profile's workload.
    pub fn workload(&self) -> Workload {
        let mut workload = Workload {
            producers: 1,
            consumers: 0,
            rate: Some(500),
            size: 1024,
            acks: -1,
            partitions: 1,
            // This is well below Kafka's default `max.message.bytes`.
            batch_size: 512 << 10,
            linger: Duration::ZERO,
            burst: 1,
            in_flight: 5,
            compression: Codec::None.name().to_owned(),
            topic_config: BTreeMap::new(),
        };
        (self.adjust)(&mut workload);
        workload
    }
}

impl Workload {
    /// Returns `acks` as it is written on the command line.
    pub fn acks_name(&self) -> &'static str {
        match self.acks {
            0 => "0",
            1 => "1",
            _ => "all",
        }
    }

    /// Checks that the workload can run. The flags check most of this, but a saved workload has not
    /// passed through them.
    pub fn check(&self) -> Result<(), Usage> {
        if self.consumers > 0 && self.size < STAMP_BYTES {
            return Err(Usage(format!(
                "--size must be at least {STAMP_BYTES} to measure end-to-end latency, because each \
                 record carries a time"
            )));
        }

        let is_in_range = (1..=PRODUCERS_MAX).contains(&self.producers)
            && (1..=PARTITIONS_MAX).contains(&self.partitions)
            && self.consumers <= CONSUMERS_MAX
            && self.rate.is_none_or(|rate| (1..=RATE_MAX).contains(&rate))
            && self.size.max(self.batch_size) <= SIZE_MAX
            && self.burst.min(self.in_flight) > 0
            && self.codec().is_some();
        if !is_in_range {
            return Err(Usage(format!("the workload is out of range: {self}")));
        }
        Ok(())
    }

    /// Returns the smallest `batch_size` that holds one burst.
    pub fn burst_bytes(&self) -> usize {
        (self.burst as usize * (self.size + RECORD_OVERHEAD_BYTES)).min(SIZE_MAX)
    }

    fn codec(&self) -> Option<Codec> {
        let mut codecs = Codec::ALL.into_iter();
        codecs.find(|codec| codec.name() == self.compression)
    }

    /// Returns the temporary topic to create, with the cluster's default replication factor.
    pub fn topic(&self, name: &str) -> NewTopic {
        let mut configs = self.topic_config.clone();
        let retention = configs.entry("retention.ms".to_owned());
        retention.or_insert_with(|| RETENTION.as_millis().to_string());
        NewTopic {
            name: name.to_owned(),
            partitions: Some(self.partitions.cast_signed()),
            replicas: None,
            configs: configs.into_iter().collect(),
        }
    }

    /// Returns the load for the new `topic`, once its partitions have leaders. The load waits for
    /// its last records for at most `drain`.
    pub fn load(
        &self,
        client: &Config,
        topic: &str,
        timing: Timing,
        drain: Duration,
    ) -> anyhow::Result<Load> {
        let partitions = self.partitions as usize;
        let reader = ReaderPlan {
            topic: topic.to_owned(),
            partitions,
            reads: ReadMode::Tail,
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);

        let mut load = Load {
            client: client.clone(),
            leaders: Vec::new(),
            topic: topic.to_owned(),
            partitions,
            acks: self.acks,
            shape: RequestShape {
                value_bytes: self.size,
                key_bytes: 0,
                records: (self.batch_size / (self.size + RECORD_OVERHEAD_BYTES)).max(1),
                batches: 1,
            },
            connections: self.producers as usize,
            mode: LoadMode::Batching(Batching {
                rate: self.rate,
                burst: self.burst.into(),
                linger_ns: nanos(self.linger),
                in_flight_max: self.in_flight as usize,
                codec: self.codec().context("unknown compression codec")?,
            }),
            wait: WaitMode::Park,
            readers: vec![reader; self.consumers as usize],
            threads: Threads::Unpinned((cpus / 2).clamp(1, THREADS_MAX)),
            warm_up_ns: nanos(timing.warm_up),
            duration_ns: nanos(timing.duration),
            drain_ns: nanos(drain),
            intervals: 0,
        };
        load.find_leaders()?;
        Ok(load)
    }

    /// Returns whether the broker has kept up with the rate in a run.
    pub fn is_sustained_in(&self, result: &LoadResult) -> bool {
        // Compare with the records that were due rather than with the rate, which a short run of
        // large bursts does not meet exactly.
        let has_kept_up = result.records as f64 >= SUSTAINED * result.completed as f64;
        result.is_complete() && (self.rate.is_none() || has_kept_up)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = self.rate.map(|rate| rate.to_string());
        write!(
            f,
            "{}, {} records/s of {}, acks={}, {}",
            counted(self.producers, "producer"),
            rate.as_deref().unwrap_or("unlimited"),
            ByteSize(self.size as u64),
            self.acks_name(),
            counted(self.partitions, "partition"),
        )?;

        if self.consumers > 0 {
            write!(f, ", {}", counted(self.consumers, "consumer"))?;
        }
        if self.burst > 1 {
            write!(f, ", bursts of {}", self.burst)?;
        }
        if !self.linger.is_zero() {
            write!(f, ", linger {:?}", self.linger)?;
        }
        if self.codec() != Some(Codec::None) {
            write!(f, ", {}", self.compression)?;
        }
        for (key, value) in &self.topic_config {
            write!(f, ", {key}={value}")?;
        }
        Ok(())
    }
}

/// The flags that describe a workload.
#[derive(Debug, Args)]
pub struct WorkloadArgs {
    /// Load profile, which the other flags override
    #[arg(
        value_name = "LOAD",
        value_parser = PossibleValuesParser::new(PROFILES.iter().map(|profile| profile.name))
    )]
    pub load: Option<String>,
    /// Records per second over all producers, or `max` to send as fast as the broker acknowledges
    #[arg(long, value_name = "N|max", value_parser = parse_rate)]
    rate: Option<Rate>,
    /// Size of each record's value, such as 100 or 4KiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<usize>,
    /// Required acknowledgements: all, 1 or 0
    #[arg(long, value_parser = parse_acks, allow_negative_numbers = true)]
    acks: Option<i16>,
    /// Number of producers, each with its own connections
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(PRODUCERS_MAX)))]
    producers: Option<u32>,
    /// Number of consumers, each of which reads every record and measures end-to-end latency
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(..=i64::from(CONSUMERS_MAX)))]
    consumers: Option<u32>,
    /// Partition count of the temporary topic
    #[arg(short, long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(PARTITIONS_MAX)))]
    partitions: Option<u32>,
    /// Size limit of a batch, like batch.size [default: 512KiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    batch_size: Option<usize>,
    /// Time that a batch waits for more records, like linger.ms [default: 0ms]
    #[arg(long, value_name = "TIME", value_parser = parse_linger)]
    linger: Option<Duration>,
    /// Number of a producer's records that are due at the same time [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000_000))]
    burst: Option<u32>,
    /// Requests that each producer may have in flight [default: 5, or 1 for `throughput`]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    in_flight: Option<u32>,
    /// Compression codec. The values are random, so they do not shrink [default: none]
    #[arg(long, value_name = "CODEC", value_parser = PossibleValuesParser::new(Codec::ALL.map(Codec::name)))]
    compression: Option<String>,
    /// Configuration of the temporary topic, such as write.caching=true. Repeatable
    #[arg(short = 'c', long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    topic_config: Vec<(String, String)>,
}

/// The value of `--rate`: records per second, or `None` for no limit.
#[derive(Debug, Clone, Copy)]
struct Rate(Option<u64>);

impl WorkloadArgs {
    /// Returns `base` with the flags applied.
    pub fn apply(&self, base: Workload) -> Result<Workload, Usage> {
        let mut topic_config = base.topic_config;
        topic_config.extend(self.topic_config.iter().cloned());
        let workload = Workload {
            producers: self.producers.unwrap_or(base.producers),
            consumers: self.consumers.unwrap_or(base.consumers),
            rate: self.rate.map_or(base.rate, |Rate(rate)| rate),
            size: self.size.unwrap_or(base.size),
            acks: self.acks.unwrap_or(base.acks),
            partitions: self.partitions.unwrap_or(base.partitions),
            batch_size: self.batch_size.unwrap_or(base.batch_size),
            linger: self.linger.unwrap_or(base.linger),
            burst: self.burst.unwrap_or(base.burst),
            in_flight: self.in_flight.unwrap_or(base.in_flight),
            compression: self.compression.clone().unwrap_or(base.compression),
            topic_config,
        };
        workload.check()?;
        Ok(workload)
    }
}

fn parse_rate(text: &str) -> anyhow::Result<Rate> {
    if text == "max" {
        return Ok(Rate(None));
    }
    let rate = number(text, 1, RATE_MAX).map_err(|expected| anyhow!("{expected}, or max"))?;
    Ok(Rate(Some(rate)))
}

fn parse_size(text: &str) -> anyhow::Result<usize> {
    let bytes = size(text).ok().filter(|bytes| *bytes <= SIZE_MAX as u64);
    let bytes = bytes.context("expected a size such as 100 or 4KiB, at most 16MiB")?;
    Ok(bytes as usize)
}

fn parse_acks(text: &str) -> Result<i16, ValueError> {
    keyword(text, &[("all", -1), ("-1", -1), ("1", 1), ("0", 0)])
}

fn parse_linger(text: &str) -> Result<Duration, ValueError> {
    duration(text, Duration::ZERO, Duration::from_secs(1))
}

fn parse_pair(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
