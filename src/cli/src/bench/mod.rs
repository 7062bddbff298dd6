//! `bench`: runs a predefined workload against any Kafka-compatible broker, on a temporary topic.
//!
//! [`Bench::run`] creates the topic, starts the threads (`workers`), waits in [`measure`], deletes
//! the topic and prints the results (`report`). A workload with a rate is an *open loop*: each
//! record is due at a fixed time (`schedule`), and its latency counts from that time (`tally`), so
//! a stalled broker cannot hide its delays by slowing the producers down.

mod profiles;
mod report;
mod schedule;
mod tally;
mod workers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use jiff::SignedDuration;
use tailwater_client::security::random_bytes;
use tailwater_client::{Acks, NewTopic, block_on};
use tailwater_settings::client::Target;
use tailwater_settings::{ValueError, keyword, number, size};
use tailwater_terminal::{Progress, Usage, counted, notice};

use super::TOPIC_UNKNOWN;
use super::interrupt::Interrupt;
use super::output::Output;
use crate::unoptimized;
use profiles::{Load, PROFILES};
use report::Measurement;
use workers::{Run, STAMP_BYTES};

const TOPIC_PREFIX: &str = "tailwater-bench-";

/// The topic's retention, which frees the disk if the command is killed before it can delete the
/// topic.
const RETENTION: Duration = Duration::from_hours(1);

/// How long after the measured time the outstanding records may take to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How often signals and the threads' progress are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const RECORD_BYTES_MAX: u64 = 16 << 20;
const RATE_MAX: u64 = 100_000_000;
const TIME_MAX: Duration = Duration::from_hours(24);

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// Load profile to run
    #[arg(
        value_name = "LOAD",
        required_unless_present = "list",
        value_parser = PossibleValuesParser::new(PROFILES.iter().map(|profile| profile.name))
    )]
    load: Option<String>,
    /// List the load profiles with their settings
    #[arg(long, conflicts_with = "load")]
    list: bool,
    /// Measured time, such as 30s or 5m [default: 10s]
    #[arg(short, long, value_name = "TIME", value_parser = parse_time)]
    duration: Option<Duration>,
    /// Time under load before the measurement starts [default: 2s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    warm_up: Option<Duration>,
    /// Records per second over all producers, or `max` to send as fast as the broker acknowledges
    #[arg(long, value_name = "N|max", value_parser = parse_rate)]
    rate: Option<Rate>,
    /// Size of each record's value, such as 100 or 4KiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<usize>,
    /// Required acknowledgements: all, 1 or 0
    #[arg(long, value_parser = parse_acks, allow_negative_numbers = true)]
    acks: Option<Acks>,
    /// Number of producers, each with its own thread and connections
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    producers: Option<u32>,
    /// Partition count of the temporary topic
    #[arg(short, long, value_name = "N", value_parser = value_parser!(i32).range(1..=10_000))]
    partitions: Option<i32>,
    /// Replication factor of the temporary topic [default: the cluster's]
    #[arg(short, long, value_name = "N", value_parser = value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// The value of `--rate`: records per second, or `None` for no limit.
#[derive(Debug, Clone, Copy)]
struct Rate(Option<u64>);

fn parse_rate(text: &str) -> anyhow::Result<Rate> {
    match text {
        "max" => Ok(Rate(None)),
        _ => Ok(Rate(Some(
            number(text, 1, RATE_MAX).map_err(|expected| anyhow::anyhow!("{expected}, or max"))?,
        ))),
    }
}

fn parse_time(text: &str) -> anyhow::Result<Duration> {
    let time = text.parse::<SignedDuration>().ok();
    time.and_then(|time| Duration::try_from(time).ok())
        .filter(|time| *time <= TIME_MAX)
        .context("expected a time such as 500ms, 30s or 5m, at most 24h")
}

fn parse_size(text: &str) -> anyhow::Result<usize> {
    match size(text) {
        Ok(bytes @ ..=RECORD_BYTES_MAX) => Ok(bytes as usize),
        _ => anyhow::bail!("expected a size such as 100 or 4KiB, at most 16MiB"),
    }
}

fn parse_acks(text: &str) -> Result<Acks, ValueError> {
    keyword(
        text,
        &[
            ("all", Acks::All),
            ("-1", Acks::All),
            ("1", Acks::Leader),
            ("0", Acks::None),
        ],
    )
}

impl Bench {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        // `--list` conflicts with the name of a profile, so no profile is found in that case.
        let named = PROFILES
            .iter()
            .find(|profile| Some(profile.name) == self.load.as_deref());
        let Some(profile) = named else {
            return report::print_profiles(&self.output);
        };
        let load = self.with_overrides(profile.load)?;
        if self.output.is_help() {
            return report::print(&self.output, profile.name, &load, &[]);
        }

        let topic = format!("{TOPIC_PREFIX}{:016x}", u64::from_ne_bytes(random_bytes()));
        let run = Arc::new(Run::new(load, self.target.config()?, &topic));
        let mut client = self.target.connect()?;

        // Warn if this program or a broker is a debug build, whose results are not representative.
        unoptimized::warn_of_client_and_brokers(self.target.config()?);
        let interrupt = Interrupt::catch()?;
        notice!(
            "{}: {}, on the temporary topic {topic}",
            profile.name,
            describe(&load)
        );

        // Create the topic and run the workload.
        let new_topic = NewTopic {
            name: topic.clone(),
            partitions: Some(load.partitions),
            replicas: self.replication_factor,
            configs: vec![("retention.ms".to_owned(), RETENTION.as_millis().to_string())],
        };
        let measured = match block_on(client.create_topic(&new_topic, false)) {
            // Only an error response proves that there is no topic to delete.
            Err(error) if error.code().is_some() && !error.is_retriable() => {
                return Err(error.into());
            }
            Err(error) => Err(error.into()),
            Ok(()) => measure(&run, &interrupt),
        };

        // Delete the topic before printing anything, because a closed terminal makes printing fail.
        run.is_stopped.store(true, Ordering::SeqCst);
        let deleted = self.delete_topic(&topic);
        if let Err(error) = &deleted {
            notice!("warning: cannot delete the temporary topic: {error:#}");
            notice!("  delete it with `tailwater topics delete {topic} --execute`");
        }

        interrupt.terminate_if_raised();
        let measurements = measured?;
        report::print(&self.output, profile.name, &load, &measurements)?;
        report::check(&measurements)?;
        ensure!(deleted.is_ok(), "the topic {topic} was left behind");
        Ok(())
    }

    fn with_overrides(&self, profile: Load) -> Result<Load, Usage> {
        let load = Load {
            producers: self.producers.unwrap_or(profile.producers),
            rate: self.rate.map_or(profile.rate, |Rate(rate)| rate),
            record_bytes: self.size.unwrap_or(profile.record_bytes),
            acks: self.acks.unwrap_or(profile.acks),
            partitions: self.partitions.unwrap_or(profile.partitions),
            consumes: profile.consumes,
            warm_up: self.warm_up.unwrap_or(profile.warm_up),
            duration: self.duration.unwrap_or(profile.duration),
        };

        if load.duration.is_zero() {
            return Err(Usage("--duration must be greater than 0".to_owned()));
        }
        if load.consumes && load.record_bytes < STAMP_BYTES {
            return Err(Usage(format!(
                "--size must be at least {STAMP_BYTES} to measure end-to-end latency, because \
                 each record carries a time"
            )));
        }
        Ok(load)
    }

    /// Deletes the topic over a new connection, because the idle connection may have been closed
    /// during a long benchmark.
    fn delete_topic(&self, topic: &str) -> anyhow::Result<()> {
        let _progress = Progress::waiting("deleting the temporary topic");
        match block_on(self.target.connect()?.delete_topic(topic)) {
            Err(error) if error.code() != Some(TOPIC_UNKNOWN) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn describe(load: &Load) -> String {
    let rate = load
        .rate
        .map_or("unlimited".to_owned(), |rate| rate.to_string());
    format!(
        "{}, {rate} records/s of {}, acks={}, {}, {:?} after a {:?} warm-up",
        counted(load.producers, "producer"),
        ByteSize(load.record_bytes as u64),
        report::acks_name(load.acks),
        counted(load.partitions, "partition"),
        load.duration,
        load.warm_up,
    )
}

/// Runs the workload until its records have completed, the drain timeout has passed, or a signal
/// arrives.
///
/// The threads are not joined, because one may be blocked on a broker that does not respond.
fn measure(run: &Arc<Run>, interrupt: &Interrupt) -> anyhow::Result<Vec<Measurement>> {
    let producers = start_threads(run, interrupt).context("cannot start the benchmark")?;

    // Setting the start time releases all threads at once.
    run.start.get_or_init(Instant::now);

    // `run.window` is the measured time, in nanoseconds since the start of the warm-up.
    let progress = Progress::steps("bench", run.window.end);
    let deadline_ns = run.window.end + DRAIN_TIMEOUT.as_nanos() as u64;

    while !interrupt.is_raised() && run.now_ns() < deadline_ns {
        // Check the producers first, so that the counts below are final if the producers are done.
        let are_producers_done = producers.iter().all(JoinHandle::is_finished);
        let (acknowledged, errors) = {
            let produced = run.produced();
            (produced.latencies.len(), produced.errors)
        };
        let is_consumed = !run.load.consumes || run.consumed().latencies.len() >= acknowledged;
        if are_producers_done && is_consumed {
            break;
        }

        let now_ns = run.now_ns();
        progress.set_position(now_ns.min(run.window.end));
        let status = if now_ns < run.window.start {
            "warming up".to_owned()
        } else if now_ns >= run.window.end {
            "waiting for the last records".to_owned()
        } else {
            format!(
                "{}, {}",
                counted(acknowledged, "record"),
                counted(errors, "error")
            )
        };
        progress.set_status(&status);
        sleep(POLL_INTERVAL);
    }
    Ok(Measurement::all(run))
}

/// Starts the producers and consumers, and waits until all have connected or a signal arrives.
/// Returns the producers.
fn start_threads(run: &Arc<Run>, interrupt: &Interrupt) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let progress = Progress::waiting("connecting");
    let mut threads = run.load.producers as usize;

    // Start one consumer for each broker that leads a partition.
    if run.load.consumes {
        let leaders = run.leaders()?;
        for leader in BTreeSet::from_iter(leaders.clone()) {
            let leaders = leaders.clone();
            run.spawn(move |run| run.consume(&leaders, leader))?;
            threads += 1;
        }
    }

    let producers = (0..run.load.producers).map(|index| run.spawn(move |run| run.produce(index)));
    let producers = producers.collect::<Result<_, _>>()?;

    // Wait until every thread has connected.
    loop {
        if let Some(error) = run.take_setup_error() {
            return Err(error);
        }
        let ready = run.ready.load(Ordering::SeqCst);
        if ready == threads || interrupt.is_raised() {
            return Ok(producers);
        }
        progress.set_status(&format!("{ready} of {threads} clients"));
        sleep(POLL_INTERVAL);
    }
}
