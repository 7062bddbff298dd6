//! `tailwater tune`: measures the disk and the network, and prints the settings that suit them as TOML, with reasons.

mod disk;
mod host;

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use tailwater_server::ServerConfig;
use tailwater_settings::CommandLine;
use tailwater_shards::{IoResource, shards_for_iops};
use tailwater_terminal::{counted, to_message};

use crate::boot;
use crate::doctor::nearest_existing_dir;
use crate::doctor::system::System;
use crate::report_format::{ReportFormat, print_line, print_output};
use disk::DiskSpeed;

/// The latency of an acknowledgement below which the 25 µs that a sleeping shard needs to wake up matter.
const POLLING_PAYS_BELOW: Duration = Duration::from_micros(250);

const ROUND_TRIPS: usize = 9;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Tune {
    /// Seconds to measure for. Use more on a volume with burst credit, so that it runs out
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Also apply the host settings until the next reboot, after saving the current ones to this new file. Needs root
    #[arg(long, value_name = "FILE")]
    apply_host: Option<PathBuf>,
    /// Only restore the host settings that --apply-host saved
    #[arg(long, value_name = "FILE", conflicts_with = "apply_host")]
    revert_host: Option<PathBuf>,
    #[command(flatten)]
    format: ReportFormat,
}

/// The measurements, from which the settings follow.
struct TuneReport<'a> {
    data: DiskSpeed,
    wal: DiskSpeed,
    /// The ID of each other voter, and the round trip time to its host.
    round_trips: Vec<(i32, std::io::Result<Duration>)>,
    cpu_count: usize,
    host_changes: &'a [host::Change],
}

impl TuneReport<'_> {
    fn slowest_round_trip(&self) -> Duration {
        let times = self.round_trips.iter().flat_map(|(_, time)| time);
        times.max().copied().unwrap_or_default()
    }

    fn print_toml(&self) {
        let (shards, reason) = shards(&self.wal, self.cpu_count);
        print_line!("{}\n# {reason}\nshards = {shards}\n", limits(&self.data));
        for (node, time) in &self.round_trips {
            match time {
                Ok(time) => {
                    print_line!("# A round trip to the host of node {node} takes {time:.1?}.")
                }
                Err(error) => print_line!("# Node {node} is unreachable: {error}."),
            }
        }
        print_line!(
            "{}",
            poll(self.wal.durable_write, self.slowest_round_trip())
        );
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
        let voters = self.round_trips.iter().map(|(node, time)| match time {
            Ok(time) => json!({"node": node, "round_trip_us": time.as_micros()}),
            Err(error) => json!({"node": node, "error": error.to_string()}),
        });
        json!({
            "settings": {
                "disk-iops": self.data.limit(IoResource::Operations),
                "disk-bandwidth": self.data.limit(IoResource::Bytes),
                "shards": shards(&self.wal, self.cpu_count).0,
                "poll": poll_mode(self.wal.durable_write + self.slowest_round_trip()).0,
            },
            "data_disk": disk(&self.data),
            "wal_disk": disk(&self.wal),
            "voters": Vec::from_iter(voters),
            "host_changes": Vec::from_iter(self.host_changes.iter().map(host::Change::to_json)),
        })
    }
}

impl Tune {
    /// Runs the command. The error is a message for the user.
    pub(crate) fn run(&self, line: &CommandLine) -> Result<(), String> {
        let system = System::this();
        if let Some(saved) = &self.revert_host {
            eprintln!(
                "restored {}",
                counted(host::revert(&system, saved)?, "host setting")
            );
            return Ok(());
        }
        let settings = boot::settings(line).map_err(to_message)?;
        let config = boot::server_config(&settings).map_err(to_message)?;
        if is_in_use(&config.data_dir) {
            return Err(format!(
                "a broker is using {}; stop it first, because the measurement saturates its disk",
                config.data_dir.display()
            ));
        }
        let measure = |dir| {
            let dir = nearest_existing_dir(dir);
            eprintln!(
                "saturating the disk of {} for {} s",
                dir.display(),
                self.seconds
            );
            DiskSpeed::measure(&dir, Duration::from_secs(self.seconds))
                .map_err(|error| format!("cannot measure the disk of {}: {error}", dir.display()))
        };
        let data = measure(&config.data_dir)?;
        let wal = config
            .wal_dir
            .as_deref()
            .map(measure)
            .transpose()?
            .unwrap_or(data);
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
            eprintln!("warning: the host settings are meant for pinned shards");
        }
        if let Some(saved) = &self.apply_host {
            host::apply(&system, &changes, saved)?;
            eprintln!(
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

fn round_trips(config: &ServerConfig) -> Vec<(i32, std::io::Result<Duration>)> {
    let voters = config.cluster.iter().flat_map(|cluster| &cluster.voters);
    voters
        .filter(|voter| voter.node_id != config.node_id)
        .map(|voter| (voter.node_id, round_trip(&voter.address.to_string())))
        .collect()
}

/// Returns the median time of a TCP handshake. A refusal takes as long, so the other node need not be running.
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

fn limits(disk: &DiskSpeed) -> String {
    let describe = |resource| {
        let (unit, shift) = match resource {
            IoResource::Operations => ("IOPS", 0),
            IoResource::Bytes => ("MiB/s", 20),
        };
        let measured = format!(
            "# The disk writes at {} and reads at {} {unit}",
            disk.writes[resource] >> shift,
            disk.reads[resource] >> shift
        );
        let setting = match (disk.limit(resource), resource) {
            (None, _) => {
                return format!(
                    "{measured}. That is no fixed limit, so leave it to the broker's estimate.\n"
                );
            }
            (Some(limit), IoResource::Operations) => format!("disk-iops = {limit}"),
            (Some(limit), IoResource::Bytes) => {
                format!("disk-bandwidth = \"{}MiB\"", limit >> shift)
            }
        };
        format!("{measured}, which indicates a provisioned limit.\n{setting}\n")
    };
    IoResource::ALL.map(describe).concat()
}

fn shards(wal: &DiskSpeed, cpus: usize) -> (usize, String) {
    let iops = wal.writes.operations;
    match shards_for_iops(iops) {
        shards if shards < cpus => (
            shards,
            format!(
                "Each shard writes its own WAL. With all {cpus} CPUs, they would queue for {iops} IOPS."
            ),
        ),
        _ => (
            cpus,
            format!(
                "The disk has enough IOPS for one shard per CPU. The given or default --cpus, --shards and --poll use {}.",
                counted(cpus, "CPU")
            ),
        ),
    }
}

/// Returns the poll mode for acknowledgements that take this long, and the verdict on what polling saves.
fn poll_mode(latency: Duration) -> (&'static str, &'static str) {
    if latency < POLLING_PAYS_BELOW {
        ("adaptive", "are noticeable")
    } else {
        ("park", "are not worth its CPU time")
    }
}

fn poll(durable_write: Duration, round_trip: Duration) -> String {
    let (mode, effect) = poll_mode(durable_write + round_trip);
    format!(
        "# A durable write takes {durable_write:.1?}. The 25µs that busy-polling saves {effect}.\npoll = \"{mode}\"\n"
    )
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
    fn cloud_volume_gets_limits_and_few_shards() {
        let volume = disk((3_000, 125), (3_010, 126), 800);
        let text = limits(&volume);
        assert!(
            text.contains("\ndisk-iops = 3000\n")
                && text.contains("\ndisk-bandwidth = \"125MiB\"\n"),
            "{text}"
        );
        assert_eq!([2, 16].map(|cpus| shards(&volume, cpus).0), [2, 4]);
        assert!(poll(volume.durable_write, Duration::ZERO).contains("park"));
    }

    #[test]
    fn local_ssd_gets_no_limits_and_polls_unless_followers_are_distant() {
        let ssd = disk((130_000, 600), (270_000, 1_200), 40);
        assert!(limits(&ssd).lines().all(|line| line.starts_with('#')));
        assert_eq!(shards(&ssd, 16).0, 16);
        assert!(poll(ssd.durable_write, Duration::ZERO).contains("adaptive"));
        assert!(poll(ssd.durable_write, Duration::from_millis(1)).contains("park"));
    }
}
