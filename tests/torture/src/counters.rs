//! The broker's metrics that show whether a run has exercised moves and DSYNC writes.

use std::fmt;
use std::net::SocketAddr;
use std::ops::AddAssign;
use std::time::Duration;

use crate::failure::{Failure, fail};

/// Timeout of a scrape, reached only if the broker hangs.
const SCRAPE_MAX: Duration = Duration::from_secs(120);

/// Counts since the startup of a broker, summed over its shards.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counters {
    /// Partitions that were moved to another shard.
    pub(crate) moves: u64,
    /// WAL commits, by fdatasync or by a DSYNC write.
    pub(crate) wal_commits: u64,
    pub(crate) dsync_writes: u64,
}

impl Counters {
    /// Reads the counters from the broker's admin API.
    pub(crate) fn scrape(admin_address: SocketAddr) -> Result<Self, Failure> {
        let request = ureq::get(format!("http://{admin_address}/metrics"))
            .config()
            .proxy(None)
            .timeout_global(Some(SCRAPE_MAX))
            .build();
        let response = request.call();
        let metrics = match response.and_then(|response| response.into_body().read_to_string()) {
            Ok(metrics) => metrics,
            Err(error) => return fail(format!("cannot read the broker's metrics: {error}")),
        };

        Ok(Self {
            moves: total(&metrics, "tailwater_partition_moves_total"),
            wal_commits: total(&metrics, "tailwater_wal_fsyncs_total"),
            dsync_writes: total(&metrics, "tailwater_wal_dsync_writes_total"),
        })
    }
}

/// Returns the sum of all series of the counter `name` in Prometheus's text format.
fn total(metrics: &str, name: &str) -> u64 {
    metrics
        .lines()
        .filter(|line| line.split(['{', ' ']).next() == Some(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

impl AddAssign for Counters {
    fn add_assign(&mut self, other: Self) {
        self.moves += other.moves;
        self.wal_commits += other.wal_commits;
        self.dsync_writes += other.dsync_writes;
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} partition moves, {} WAL commits, {} of them DSYNC writes",
            self.moves, self.wal_commits, self.dsync_writes
        )
    }
}
