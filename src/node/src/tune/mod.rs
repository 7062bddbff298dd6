//! `tailwater tune`: measures the disk and the network, and prints the settings that suit them as
//! TOML, with reasons.
//!
//! [`Tune::run`] collects the measurements in a [`TuneReport`], which recommends these settings:
//!
//! - `disk-iops` and `disk-bandwidth`, if the disk shows a provisioned limit, as a cloud volume
//!   does.
//! - `shards`, the number of broker threads.
//! - `log-shards`, if the WAL's disk has too few IOPS for a write-ahead log (WAL) on every shard.
//! - `poll`, which says whether an idle shard sleeps or busy-polls. It depends on the time that an
//!   acknowledgement takes: a durable write and a round trip to another node.
//!
//! [`host`] adds the kernel settings, which do not depend on the measurements.

mod disk;
mod host;

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use clap::Args;
use serde_json::{Value, json};
use tailwater_server::ServerConfig;
use tailwater_settings::CommandLine;
use tailwater_shards::{IoResource, shards_for_iops};
use tailwater_terminal::{counted, notice};

use crate::boot;
use crate::doctor::nearest_existing_dir;
use crate::doctor::system::System;
use crate::report_format::{ReportFormat, print_line, print_output};
use disk::DiskSpeed;

/// Busy-polling is recommended if an acknowledgement takes less than this. A sleeping shard needs
/// 25 µs to wake up, which is not noticeable in a slower acknowledgement.
const POLLING_PAYS_BELOW: Duration = Duration::from_micros(250);

/// The number of round trips to each voter, of which the median is reported.
const ROUND_TRIPS: usize = 9;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Tune {
    /// Seconds to measure each disk for. On a volume with burst credit, measure long enough to use
    /// the credit up
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Also apply the host settings until the next reboot, after saving the current ones to this
    /// new file. Needs root
    #[arg(long, value_name = "FILE")]
    apply_host: Option<PathBuf>,
    /// Restore the host settings that --apply-host saved to this file, without measuring anything
    #[arg(long, value_name = "FILE", conflicts_with = "apply_host")]
    revert_host: Option<PathBuf>,
    #[command(flatten)]
    format: ReportFormat,
}

/// The measurements, from which the settings follow.
struct TuneReport<'a> {
    data: DiskSpeed,
    wal: DiskSpeed,
    /// The round trip to each other voter.
    round_trips: Vec<RoundTrip>,
    /// The number of CPUs that the shards use with the current settings.
    cpu_count: usize,
    host_changes: &'a [host::Change],
}

/// The measured round trip time to another voter's host.
struct RoundTrip {
    node_id: i32,
    time: std::io::Result<Duration>,
}

/// A recommended value of a setting.
struct Recommendation<T> {
    value: T,
    /// The explanation for the user, in full sentences.
    reason: String,
}

impl TuneReport<'_> {
    fn slowest_round_trip(&self) -> Duration {
        let times = self
            .round_trips
            .iter()
            .flat_map(|round_trip| &round_trip.time);
        times.max().copied().unwrap_or_default()
    }

    fn shards(&self) -> Recommendation<usize> {
        let reason = format!(
            "One shard per CPU serves connections. This assumes that the broker uses {}; to plan \
             for another number, run tune again with --shards or --cpus.",
            counted(self.cpu_count, "CPU")
        );
        Recommendation {
            value: self.cpu_count,
            reason,
        }
    }

    fn log_shards(&self) -> Option<Recommendation<usize>> {
        recommend_log_shards(&self.wal, self.cpu_count)
    }

    fn poll(&self) -> Recommendation<&'static str> {
        recommend_poll(self.wal.durable_write, self.slowest_round_trip())
    }

    fn print_toml(&self) {
        print_line!("{}", limits(&self.data));

        let shards = self.shards();
        print_line!("# {}\nshards = {}\n", shards.reason, shards.value);
        if let Some(Recommendation { value, reason }) = self.log_shards() {
            print_line!("# {reason}\nlog-shards = {value}\n");
        }

        for RoundTrip { node_id, time } in &self.round_trips {
            match time {
                Ok(time) => {
                    print_line!("# A round trip to the host of node {node_id} takes {time:.1?}.")
                }
                Err(error) => print_line!("# Node {node_id} is unreachable: {error}."),
            }
        }
        let poll = self.poll();
        print_line!("# {}\npoll = \"{}\"\n", poll.reason, poll.value);

        print_output(&host::describe(self.host_changes));
    }

    fn to_json(&self) -> Value {
        let disk = |disk: &DiskSpeed| {
            json!({
                "write_iops": disk.writes.operations,
                "write_bytes_per_s": disk.writes.bytes,
                "read_iops": disk.reads.operations,
                "read_bytes_per_s": disk.reads.bytes,
                "durable_write_us": disk.durable_write.as_micros(),
            })
        };
        let voters = self
            .round_trips
            .iter()
            .map(|RoundTrip { node_id, time }| match time {
                Ok(time) => json!({"node": node_id, "round_trip_us": time.as_micros()}),
                Err(error) => json!({"node": node_id, "error": error.to_string()}),
            });

        json!({
            "settings": {
                "disk-iops": self.data.limit(IoResource::Operations),
                "disk-bandwidth": self.data.limit(IoResource::Bytes),
                "shards": self.shards().value,
                "log-shards": self.log_shards().map(|log_shards| log_shards.value),
                "poll": self.poll().value,
            },
            "data_disk": disk(&self.data),
            "wal_disk": disk(&self.wal),
            "voters": Vec::from_iter(voters),
            "host_changes": Vec::from_iter(self.host_changes.iter().map(host::Change::to_json)),
        })
    }
}

impl Tune {
    /// Runs the command.
    pub(crate) fn run(&self, line: &CommandLine) -> anyhow::Result<()> {
        let system = System::this();
        if let Some(saved) = &self.revert_host {
            notice!(
                "restored {}",
                counted(host::revert(&system, saved)?, "host setting")
            );
            return Ok(());
        }

        let settings = boot::settings(line)?;
        let config = boot::server_config(&settings)?;
        if is_in_use(&config.data_dir) {
            bail!(
                "a broker is using {}; stop it first, because the measurement saturates its disk",
                config.data_dir.display()
            );
        }

        let measure = |dir| {
            let dir = nearest_existing_dir(dir);
            notice!(
                "saturating the disk of {} for {} s",
                dir.display(),
                self.seconds
            );
            DiskSpeed::measure(&dir, Duration::from_secs(self.seconds))
                .map_err(|error| anyhow!("cannot measure the disk of {}: {error}", dir.display()))
        };
        let data = measure(&config.data_dir)?;
        let wal = match config.wal_dir.as_deref() {
            Some(wal_dir) => measure(wal_dir)?,
            None => data,
        };

        let changes = host::plan(&system, &config.cpus);
        let report = TuneReport {
            data,
            wal,
            round_trips: round_trips(&config),
            cpu_count: BTreeSet::from_iter(&config.cpus).len(),
            host_changes: &changes,
        };
        if self.format.is_json() {
            print_line!("{:#}", report.to_json())
        } else {
            report.print_toml()
        }

        if !config.is_pinned && !changes.is_empty() {
            notice!(
                "warning: the host settings are meant for pinned shards; remove --no-cpu-pinning \
                 to benefit from them"
            );
        }
        if let Some(saved) = &self.apply_host {
            host::apply(&system, &changes, saved)?;
            notice!(
                "applied {}; undo with `tailwater tune --revert-host {}`",
                counted(changes.len(), "host setting"),
                saved.display()
            );
        }
        Ok(())
    }
}

/// Returns whether a process holds the lock of a data directory.
fn is_in_use(data_dir: &Path) -> bool {
    std::fs::File::open(data_dir.join(tailwater_storage::LOCK_NAME))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn round_trips(config: &ServerConfig) -> Vec<RoundTrip> {
    let voters = config.cluster.iter().flat_map(|cluster| &cluster.voters);
    voters
        .filter(|voter| voter.node_id != config.node_id)
        .map(|voter| RoundTrip {
            node_id: voter.node_id,
            time: round_trip(&voter.address.to_string()),
        })
        .collect()
}

/// Returns the median time of a TCP handshake. A refused connection also takes one round trip, so
/// the other node need not be running.
#[expect(clippy::disallowed_types, reason = "this runs outside the shards")]
fn round_trip(address: &str) -> std::io::Result<Duration> {
    let address = address
        .to_socket_addrs()?
        .next()
        .ok_or(std::io::ErrorKind::NotFound)?;

    let mut times = Vec::new();
    for _ in 0..ROUND_TRIPS {
        let began = Instant::now();
        match std::net::TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Err(error) if error.kind() != std::io::ErrorKind::ConnectionRefused => {
                return Err(error);
            }
            _ => times.push(began.elapsed()),
        }
    }

    times.sort_unstable();
    Ok(times[ROUND_TRIPS / 2])
}

/// Formats the disk's measured rates as TOML, with a setting for each provisioned limit.
fn limits(disk: &DiskSpeed) -> String {
    IoResource::ALL
        .map(|resource| describe_limit(disk, resource))
        .concat()
}

fn describe_limit(disk: &DiskSpeed, resource: IoResource) -> String {
    let (unit, divisor) = match resource {
        IoResource::Operations => ("IOPS", 1),
        IoResource::Bytes => ("MiB/s", 1 << 20),
    };
    let measured = format!(
        "# The disk writes at {} and reads at {} {unit}",
        disk.writes[resource] / divisor,
        disk.reads[resource] / divisor
    );

    let Some(limit) = disk.limit(resource) else {
        return format!(
            "{measured}. This does not indicate a provisioned limit, so no setting is needed: the \
             broker estimates the speed itself.\n"
        );
    };
    let setting = match resource {
        IoResource::Operations => format!("disk-iops = {limit}"),
        IoResource::Bytes => format!("disk-bandwidth = \"{}MiB\"", limit / divisor),
    };
    format!("{measured}, which indicates a provisioned limit.\n{setting}\n")
}

/// Recommends a number of log shards, if the WAL's disk cannot serve a WAL on each of `shards`.
fn recommend_log_shards(wal: &DiskSpeed, shards: usize) -> Option<Recommendation<usize>> {
    let iops = wal.writes.operations;
    let value = shards_for_iops(iops);
    if value >= shards {
        return None;
    }

    let reason =
        format!("The disk's {iops} IOPS are too few for a WAL on each of the {shards} shards.");
    Some(Recommendation { value, reason })
}

/// Recommends a poll mode for acknowledgements that wait for a durable write and a round trip.
fn recommend_poll(durable_write: Duration, round_trip: Duration) -> Recommendation<&'static str> {
    let (value, verdict) = if durable_write + round_trip < POLLING_PAYS_BELOW {
        ("adaptive", "are noticeable")
    } else {
        ("park", "are not worth its CPU time")
    };
    let reason = format!(
        "A durable write takes {durable_write:.1?}. The 25µs that busy-polling saves {verdict}."
    );
    Recommendation { value, reason }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::PerResource;

    use super::*;

    fn disk(writes: (u64, u64), reads: (u64, u64), durable_write_us: u64) -> DiskSpeed {
        let rates = |(operations, mib): (u64, u64)| PerResource {
            operations,
            bytes: mib << 20,
        };
        DiskSpeed {
            writes: rates(writes),
            reads: rates(reads),
            durable_write: Duration::from_micros(durable_write_us),
        }
    }

    #[test]
    fn cloud_volume_gets_limits_and_few_log_shards() {
        let volume = disk((3_000, 125), (3_010, 126), 800);
        let text = limits(&volume);
        assert!(
            text.contains("\ndisk-iops = 3000\n")
                && text.contains("\ndisk-bandwidth = \"125MiB\"\n"),
            "{text}"
        );
        assert_eq!(
            [2, 16].map(|shards| Some(recommend_log_shards(&volume, shards)?.value)),
            [None, Some(4)]
        );
        assert_eq!(
            recommend_poll(volume.durable_write, Duration::ZERO).value,
            "park"
        );
    }

    #[test]
    fn local_ssd_gets_no_limits_and_polls_unless_followers_are_distant() {
        let ssd = disk((130_000, 600), (270_000, 1_200), 40);
        assert!(limits(&ssd).lines().all(|line| line.starts_with('#')));
        assert!(recommend_log_shards(&ssd, 16).is_none());
        assert_eq!(
            recommend_poll(ssd.durable_write, Duration::ZERO).value,
            "adaptive"
        );
        assert_eq!(
            recommend_poll(ssd.durable_write, Duration::from_millis(1)).value,
            "park"
        );
    }
}
