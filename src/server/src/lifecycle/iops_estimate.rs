//! Stores the estimated IOPS limit of the WAL's device, from which the next startup chooses the
//! number of [log shards](crate::LogShards).
//!
//! The I/O scheduler sets and drops its estimate often, so the estimate is stored only once it has
//! throttled the broker for several seconds. A stored estimate is removed if the device turns out
//! to be much faster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::{
    BLOCK_BYTES, DmaBuf, File, IoClass, IoResource, OpenOptions, ResourceUsage, Shutdown, dir,
    metrics, shards_for_iops, timeout,
};

use crate::config::ESTIMATED_IOPS_FILE_NAME;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How much of a check interval the device must have spent at an estimated limit to confirm it.
const EXHAUSTED_MIN: Duration = Duration::from_secs(5);

/// A stored estimate is removed once the device sustains this multiple of it.
const EXCEEDED_FACTOR: u64 = 2;

/// The stored estimate, and what this run has seen of the device.
struct StoredEstimate {
    iops: Option<u64>,
    /// Whether this run has confirmed `iops`. A higher peak then only shows burst credit.
    is_confirmed: bool,
    /// [`ResourceUsage::exhausted`] at the previous check.
    exhausted_before: Duration,
}

impl StoredEstimate {
    fn new(iops: Option<u64>) -> Self {
        Self {
            iops,
            is_confirmed: false,
            exhausted_before: Duration::ZERO,
        }
    }

    /// Takes the device's IOPS usage at one check. Returns whether `iops` has changed.
    fn observe(&mut self, usage: ResourceUsage) -> bool {
        let exhausted = usage.exhausted.saturating_sub(self.exhausted_before);
        self.exhausted_before = usage.exhausted;

        if let Some(limit) = usage.limit
            && exhausted >= EXHAUSTED_MIN
        {
            self.is_confirmed = true;

            // Ignore changes that give the same number of log shards.
            if self.iops.map(shards_for_iops) == Some(shards_for_iops(limit)) {
                return false;
            }
            self.iops = Some(limit);
            return true;
        }

        // Forget the estimate of an earlier run if the device has proved much faster.
        let is_exceeded = |iops: &mut u64| usage.peak / EXCEEDED_FACTOR >= *iops;
        !self.is_confirmed && self.iops.take_if(is_exceeded).is_some()
    }
}

/// Keeps the estimate in `data_dir` up to date until `stopping` is triggered. `stored_iops` is the
/// estimate that was there at startup. Runs on shard 0.
pub(super) async fn maintain(data_dir: PathBuf, stored_iops: Option<u64>, stopping: Shutdown) {
    let path = data_dir.join(ESTIMATED_IOPS_FILE_NAME);
    let devices = metrics().io_devices;
    let mut stored = StoredEstimate::new(stored_iops);

    while timeout(CHECK_INTERVAL, stopping.triggered()).await.is_err() {
        if !stored.observe(devices.of_wal().usage(IoResource::Operations)) {
            continue;
        }

        if let Err(error) = store(&path, stored.iops).await {
            let path = path.display();
            tracing::warn!(%error, %path, "failed to store the estimated IOPS limit");
        } else if let Some(iops) = stored.iops {
            tracing::info!(
                iops,
                log_shards_max = shards_for_iops(iops),
                "stored the WAL volume's estimated IOPS limit for the next startup"
            );
        } else {
            tracing::info!(
                "the WAL volume exceeded its estimated IOPS limit; the next startup will use all \
                 shards as log shards"
            );
        }
    }
}

/// Replaces the file, or removes it if there is no estimate. A crash can leave a file that holds no
/// number, which counts as no estimate.
async fn store(path: &Path, iops: Option<u64>) -> io::Result<()> {
    if let Err(error) = dir::remove_file(path).await
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    if let Some(iops) = iops {
        let text = format!("{iops}\n");
        let block = DmaBuf::gathered(BLOCK_BYTES, 0, [text.as_bytes()]).freeze();
        let file = File::open_unencrypted(path, OpenOptions::CREATE).await?;
        file.write(IoClass::Maintenance, 0, &block).await?;
        file.truncate(text.len() as u64).await?;
        file.sync(IoClass::Maintenance).await?;
        file.close().await;
    }
    dir::sync(path.parent().unwrap_or(path)).await
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::{Simulation, VolumeLimits};
    use tailwater_shards::{sleep, spawn};

    use super::*;

    fn usage(limit: Option<u64>, exhausted_s: u64, peak: u64) -> ResourceUsage {
        ResourceUsage {
            limit,
            is_configured: false,
            exhausted: Duration::from_secs(exhausted_s),
            peak,
        }
    }

    #[test]
    fn stores_only_an_estimate_that_has_limited_the_broker() {
        let mut stored = StoredEstimate::new(None);
        for exhausted_s in 1..20 {
            assert!(
                !stored.observe(usage(Some(900), exhausted_s, 900)),
                "a brief limit"
            );
        }
        assert!(stored.observe(usage(Some(3_000), 28, 9_000)));
        assert!(
            !stored.observe(usage(Some(3_050), 37, 9_000)),
            "as many log shards"
        );
        assert!(!stored.observe(usage(None, 37, 9_000)), "burst credit");
        assert_eq!(stored.iops, Some(3_000));
    }

    #[test]
    fn forgets_an_earlier_estimate_that_the_device_exceeds() {
        let mut stored = StoredEstimate::new(Some(3_000));
        assert!(!stored.observe(usage(None, 0, 3_500)));
        assert!(stored.observe(usage(None, 0, 6_000)));
        assert_eq!(stored.iops, None);
    }

    /// Keeps eight writes in flight for 25 s, and returns the file's text afterwards.
    fn stored_after_load(sim: &mut Simulation, stored_iops: Option<u64>) -> Option<String> {
        let process = sim.boot(1, move |_| async move {
            let file = File::open_or_create(Path::new("/load")).await.unwrap();
            let block = DmaBuf::zeroed(BLOCK_BYTES).freeze();
            let write_forever = async move || {
                loop {
                    file.write(IoClass::Wal, 0, &block).await.unwrap();
                    sleep(Duration::from_millis(2)).await;
                }
            };
            let _writers: Vec<_> = (0..8)
                .map(|_| write_forever.clone())
                .map(|writer| spawn("load", async move { writer().await }))
                .collect();

            let maintained = maintain("/".into(), stored_iops, Shutdown::new());
            assert!(timeout(Duration::from_secs(25), maintained).await.is_err());
        });
        sim.run_until_ended(process);
        sim.power_cut();

        let bytes = sim.read_file(&Path::new("/").join(ESTIMATED_IOPS_FILE_NAME));
        Some(String::from_utf8(bytes.ok()?).unwrap())
    }

    #[test]
    fn file_follows_the_limit_of_the_volume() {
        let mut sim = Simulation::new(1);
        sim.faults().volume_limits(Some(VolumeLimits {
            iops: 800,
            ..VolumeLimits::GP3
        }));
        let text = stored_after_load(&mut sim, None).expect("an estimate");
        let iops: u64 = text.trim().parse().unwrap();
        assert!((720..880).contains(&iops), "{iops}");

        sim.faults().volume_limits(None);
        assert_eq!(stored_after_load(&mut sim, Some(iops)), None);
    }
}
