//! Decides which causes the evidence supports. There is no I/O here.
//!
//! The *delay* to explain is the growth of each stage if the latency has changed, and otherwise the
//! whole latency. A shortage is named if it passes the same tests as every other:
//!
//! 1. It lasted long enough to affect the percentile, in the intervals of the change.
//! 2. Its [`Resource`] can hold up the stages that have the delay.
//! 3. Its [`Strength`] is enough for a delay of that size.
//! 4. It is not just [an effect](is_effect_of) of another shortage that is named.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use tailwater_shards::Stage;
use tailwater_wire::ApiKey;

use super::change::{Breakdown, Change, Span, rounded};
use super::finding::{self, Finding};
use super::{Diagnosis, Dominant, Evidence, dominant};
use crate::baseline::{SLOW_FROM, latency_of};
use crate::host::PressureFile;
use crate::pressure::PAUSE_MIN;
use crate::shortage::{Extent, Shortage, Shortages};

/// The shortest shortage that counts as a cause. It is longer than the time for which preparing the
/// WAL saturates a disk at startup.
const SHORTAGE_MIN: Duration = Duration::from_millis(1_500);

/// The fraction of the checks that must find the process stopped. Any timer is late now and then.
const SHORT_PAUSES_SHARE_MIN: f64 = 0.05;

/// A shard that loses a fraction of its time delays a request by at most that fraction of this
/// duration, such as 40 ms for a tenth. From [`QUEUE_BUILDS_FROM`], a queue can cause any delay.
const LOST_TIME_DELAY_MAX: Duration = Duration::from_millis(400);
const QUEUE_BUILDS_FROM: f64 = 0.5;

/// The same for the fraction of the checks that find the process stopped. It is lower, because the
/// checks miss the shortest pauses, and the period may have begun before the pauses.
const PAUSED_QUEUE_BUILDS_FROM: f64 = 0.2;

/// A latency from this value needs an explanation even if it is the baseline, because a broker can
/// be slow from its startup.
const NEVER_NORMAL_FROM: Duration = Duration::from_millis(100);

/// The minimum share of the delay that makes a group of stages its main part.
const MAIN_SHARE_MIN: f64 = 0.5;

/// The minimum share of the delay that the stages of a shortage must have.
const NOTABLE_SHARE_MIN: f64 = 0.25;

/// A request counts as a long poll if it spends at least this share of its latency in
/// [`Stage::Handle`].
const LONG_POLL_SHARE_MIN: f64 = 0.9;

/// A follower is named as slow if it causes at least this share of all replication waits.
const SLOW_FOLLOWER_SHARE_MIN: f64 = 0.8;

/// What a shortage keeps requests from getting.
#[derive(Clone, Copy, PartialEq)]
enum Resource {
    Disk,
    /// Time to run, which is also lost while waiting for memory.
    Cpu,
}

impl Resource {
    /// Returns whether a lack of the resource can lengthen `stage`.
    fn can_hold_up(self, stage: Stage) -> bool {
        match stage {
            Stage::Append | Stage::WalQueue | Stage::WalWrite | Stage::WalFsync => true,
            // A request can wait here behind earlier requests that wait for the disk.
            Stage::RequestQueue | Stage::Wakeup | Stage::Handle => true,
            Stage::SocketQueue
            | Stage::Read
            | Stage::Validate
            | Stage::CrossShard
            | Stage::ResponseSend => self == Self::Cpu,
            Stage::Throttle | Stage::Replication | Stage::Journal => false,
        }
    }
}

/// When a shortage is worth naming.
#[derive(Clone, Copy, PartialEq)]
enum Strength {
    /// It harms clients in a way that the latencies do not show, so it is named whenever it
    /// occurred in the period.
    Unmeasured,
    /// The broker was at a limit of the resource.
    Limit(Resource),
    /// This happens on healthy hosts too, so it is named only if requests are slow.
    Contention(Resource),
    /// It says too little to be a cause, and is mentioned only if the cause is unknown.
    Hint,
}

fn strength_of(shortage: Shortage) -> Strength {
    match shortage {
        Shortage::DiskFull | Shortage::Quota | Shortage::Paused | Shortage::ShortPauses => {
            Strength::Unmeasured
        }
        Shortage::CgroupIo(_) | Shortage::DiskLimit { .. } => Strength::Limit(Resource::Disk),
        Shortage::CpuQuota(_) | Shortage::Overloaded(_) | Shortage::Preempted(_) => {
            Strength::Limit(Resource::Cpu)
        }
        Shortage::DiskShared(_) | Shortage::DiskSlow(_) | Shortage::WalFull => {
            Strength::Contention(Resource::Disk)
        }
        Shortage::Steal
        | Shortage::MajorFaults
        | Shortage::MemoryBudget
        | Shortage::Stall(PressureFile::Memory) => Strength::Contention(Resource::Cpu),
        Shortage::Stall(PressureFile::Cpu | PressureFile::Io) => Strength::Hint,
    }
}

/// Returns whether a shortage keeps the whole process from running, including the tasks that empty
/// the WAL and free memory.
fn stops_the_process(shortage: Shortage) -> bool {
    matches!(
        shortage,
        Shortage::CpuQuota(_) | Shortage::Paused | Shortage::ShortPauses
    )
}

/// Returns whether `cause` also produces the signs of `effect`.
fn is_effect_of(effect: Shortage, cause: Shortage) -> bool {
    use Shortage::{
        CgroupIo, CpuQuota, DiskLimit, DiskShared, DiskSlow, MajorFaults, MemoryBudget, Overloaded,
        Paused, Preempted, ShortPauses, Stall, Steal, WalFull,
    };
    match effect {
        // The I/O scheduler cannot tell why the volume seems to have a limit.
        DiskLimit { is_configured, .. } => {
            !is_configured
                && (matches!(cause, CgroupIo(_) | DiskShared(_)) || stops_the_process(cause))
        }
        DiskSlow(_) => matches!(cause, CgroupIo(_) | DiskShared(_) | DiskLimit { .. }),
        WalFull | MemoryBudget => {
            matches!(
                cause,
                CgroupIo(_) | DiskShared(_) | DiskLimit { .. } | DiskSlow(_)
            ) || stops_the_process(cause)
        }
        Overloaded(_) | Preempted(_) => matches!(cause, CpuQuota(_)),
        MajorFaults => cause == Stall(PressureFile::Memory),
        ShortPauses => matches!(cause, CpuQuota(_) | Steal | MajorFaults | Paused),
        _ => false,
    }
}

/// The requests and shortages under diagnosis: those of the change, or else of the whole period.
struct Inquiry<'a> {
    evidence: &'a Evidence,
    whole: &'a Span,
    change: Option<&'a Change>,
    /// The time to explain, or `None` if there were no requests.
    delay: Option<Breakdown>,
}

/// Diagnoses the period.
pub(super) fn diagnose(evidence: &Evidence) -> Diagnosis {
    let whole = Span::of(&evidence.timeline.intervals);
    let bucket = whole.requests.at_percentile(evidence.percentile);
    let latency = bucket.map(|bucket| Breakdown(bucket.stages_ns));

    // A longer wait for records or members is no change for the worse.
    let mut change = Change::find(&evidence.timeline, &whole, evidence.percentile);
    let long_poll = long_poll(
        evidence.api,
        change.as_ref().map(Change::growth).or(latency),
    );
    if long_poll.is_some() {
        change = None;
    }

    let inquiry = Inquiry {
        evidence,
        whole: &whole,
        change: change.as_ref(),
        delay: change.as_ref().map(Change::growth).or(latency),
    };
    let findings = inquiry.findings(long_poll);
    Diagnosis { change, findings }
}

/// Explains the latency of an API whose requests wait by design.
fn long_poll(api: ApiKey, delay: Option<Breakdown>) -> Option<Finding> {
    let (event, setting) = match api {
        ApiKey::Fetch | ApiKey::ShareFetch => (
            "new records",
            "the consumers' fetch.max.wait.ms and fetch.min.bytes",
        ),
        ApiKey::JoinGroup | ApiKey::SyncGroup => (
            "the other members",
            "group.initial.rebalance.delay.ms and the consumers' max.poll.interval.ms",
        ),
        _ => return None,
    };

    (delay?.share(&[Stage::Handle]) >= LONG_POLL_SHARE_MIN).then(|| {
        Finding::new(
            "long_poll",
            format!("nearly all the time is in `handle`, which includes waiting for {event}"),
            format!("such waits are normal, and depend on {setting}"),
        )
    })
}

impl Inquiry<'_> {
    /// Returns the causes that explain the delay, followed by lesser findings. If the delay needs
    /// an explanation and has none, the first finding says so.
    fn findings(&self, long_poll: Option<Finding>) -> Vec<Finding> {
        // Look for waits that the stages show directly.
        let mut causes = Vec::from_iter(long_poll);
        causes.extend(self.throttling());
        causes.extend(self.replication_wait());
        causes.extend(self.journal_wait());

        // Look for resources that were short.
        let mut lesser = Vec::new();
        let is_throttled = self.share(&[Stage::Throttle]) >= NOTABLE_SHARE_MIN;
        let socket_wait = self.longest_socket_wait();
        for (shortage, extent) in self.named_shortages().iter() {
            let finding = match shortage {
                Shortage::Quota if is_throttled => continue,
                // A request that waited is the better evidence of a pause.
                Shortage::Paused if socket_wait >= PAUSE_MIN => finding::socket_wait(socket_wait),
                _ => finding::of_shortage(shortage, extent, self.evidence.log_shards),
            };
            if self.is_large_enough(shortage, extent) {
                causes.push(finding);
            } else {
                lesser.push(finding);
            }
        }

        // A shard can stall without the whole process.
        let has_pause = causes
            .iter()
            .chain(&lesser)
            .any(|found| found.cause == "paused");
        if socket_wait >= PAUSE_MIN && !has_pause {
            lesser.push(finding::socket_wait(socket_wait));
        }

        if let Some(delay) = &self.delay
            && causes.is_empty()
        {
            if self.needs_explanation() {
                causes.push(self.unexplained(delay));
            } else if lesser.is_empty() {
                causes.push(self.nothing_found(delay));
            }
        }
        lesser.retain(|found| causes.iter().all(|cause| cause.summary != found.summary));
        causes.extend(lesser);
        causes
    }

    fn span(&self) -> &Span {
        self.change.map_or(self.whole, |change| &change.span)
    }

    fn percentile(&self) -> f64 {
        let of_change = self.change.map(|change| change.increase.percentile);
        of_change.unwrap_or(self.evidence.percentile)
    }

    /// Returns the fraction of the delay that is in `stages`.
    fn share(&self, stages: &[Stage]) -> f64 {
        self.delay.map_or(0.0, |delay| delay.share(stages))
    }

    fn total_delay(&self) -> Duration {
        self.delay.map_or(Duration::ZERO, |delay| delay.total())
    }

    fn is_slow(&self) -> bool {
        self.change.is_some() || self.total_delay() >= SLOW_FROM
    }

    fn needs_explanation(&self) -> bool {
        self.change.is_some() || self.total_delay() >= NEVER_NORMAL_FROM
    }

    /// Returns the shortages that pass the tests of the module's description. Of a kind that
    /// several shards had, only the longest is returned.
    fn named_shortages(&self) -> Shortages {
        let mut candidates = self.span().shortages.clone();
        candidates.retain(|shortage, extent| self.is_relevant(shortage, extent));

        let mut unmeasured = self.whole.shortages.clone();
        unmeasured.retain(|shortage, extent| match shortage {
            Shortage::ShortPauses => {
                let share_min = self.span().lasted.mul_f64(SHORT_PAUSES_SHARE_MIN);
                extent.duration >= share_min.max(SHORTAGE_MIN)
            }
            _ => strength_of(shortage) == Strength::Unmeasured,
        });
        candidates.merge(&unmeasured);

        let mut named = candidates.clone();
        named.retain(|shortage, extent| {
            !candidates.iter().any(|(other, other_extent)| {
                let is_cause =
                    is_effect_of(shortage, other) && 2 * other_extent.duration >= extent.duration;
                let is_worse_shard = shortage.shard().is_some()
                    && discriminant(&other) == discriminant(&shortage)
                    && (other_extent.duration, shortage) > (extent.duration, other);
                is_cause || is_worse_shard
            })
        });
        named
    }

    /// Returns whether a shortage of a resource can have caused the delay.
    ///
    /// Without requests, any lasting shortage is relevant. The broker may be a follower that holds
    /// up its leaders, or too slow to complete a request.
    fn is_relevant(&self, shortage: Shortage, extent: Extent) -> bool {
        let resource = match strength_of(shortage) {
            Strength::Limit(resource) => resource,
            Strength::Contention(resource) if self.is_slow() || self.delay.is_none() => resource,
            _ => return false,
        };

        let mut stages = Stage::ALL.to_vec();
        stages.retain(|stage| resource.can_hold_up(*stage));
        let is_selected = |shard| self.evidence.shards.contains(&shard);

        self.has_lasted(extent)
            && shortage.shard().is_none_or(is_selected)
            && (self.delay.is_none() || self.share(&stages) >= NOTABLE_SHARE_MIN)
    }

    /// Returns whether a shortage lasted long enough to affect the percentile. At p99, 1% of the
    /// requests are slower, so it must last for a quarter of 1% of the time. That is 9 s of an
    /// hour.
    fn has_lasted(&self, extent: Extent) -> bool {
        let share_min = (100.0 - self.percentile()) / 400.0;
        extent.duration >= self.span().lasted.mul_f64(share_min).max(SHORTAGE_MIN)
    }

    /// Returns whether a shortage can account for a delay of this size. For example, a shard that
    /// waits for its CPU for a tenth of each second does not delay a write by two seconds.
    fn is_large_enough(&self, shortage: Shortage, extent: Extent) -> bool {
        let delay = self.total_delay();
        match shortage {
            // The requests of a throttled or rejected client are fast.
            Shortage::Quota | Shortage::DiskFull => !self.needs_explanation(),
            Shortage::Paused => 2 * self.paused_around_change() >= delay,
            // A request can meet several pauses, and a check sees only the end of one.
            Shortage::ShortPauses => {
                let Some(in_span) = self.span().shortages.get(shortage) else {
                    return false;
                };
                let lost = in_span.duration.div_duration_f64(self.span().lasted);
                lost >= PAUSED_QUEUE_BUILDS_FROM || 10.0 * extent.level() >= delay.as_secs_f64()
            }
            Shortage::Preempted(_) | Shortage::Steal | Shortage::Stall(_) => {
                let lost = extent.level();
                lost >= QUEUE_BUILDS_FROM || LOST_TIME_DELAY_MAX.mul_f64(lost) >= delay
            }
            _ => true,
        }
    }

    /// Returns for how long the process was paused during the change, or else in the period. The
    /// adjacent intervals count too, because an interval often ends with a pause, and the pause and
    /// its requests can then fall on different sides.
    fn paused_around_change(&self) -> Duration {
        let mut paused = Duration::ZERO;
        for interval in &self.evidence.timeline.intervals {
            let ended_ago = interval.ago.saturating_sub(interval.lasted);
            let is_near = self.change.is_none_or(|change| {
                ended_ago <= change.began_ago && interval.ago >= change.ended_ago
            });
            if is_near && let Some(extent) = interval.shortages.get(Shortage::Paused) {
                paused += extent.duration;
            }
        }
        paused
    }

    /// Returns the longest time that a request of the period waited in its socket.
    fn longest_socket_wait(&self) -> Duration {
        let slow = self.evidence.slow.iter();
        let waits_ns = slow.filter_map(|slow| slow.times.of(Stage::SocketQueue));
        let typical_ns = self
            .delay
            .map_or(0, |delay| delay.0[Stage::SocketQueue as usize]);
        Duration::from_nanos(waits_ns.fold(typical_ns, u64::max))
    }

    /// Describes the part of the delay that is in `stage`, if its share is at least `share_min`.
    fn part_if_at_least(&self, stage: Stage, share_min: f64) -> Option<String> {
        let share = self.share(&[stage]);
        let whole = if self.change.is_some() {
            "increase"
        } else {
            "time"
        };
        (share >= share_min).then(|| format!("{:.0}% of the {whole}", 100.0 * share))
    }

    /// Reports requests that the broker held back for a quota.
    fn throttling(&self) -> Option<Finding> {
        let part = self.part_if_at_least(Stage::Throttle, NOTABLE_SHARE_MIN)?;
        Some(finding::quota(format!(
            "{part} is spent throttling clients that exceed a quota"
        )))
    }

    /// Reports waits of *diskless* topics, which acknowledge records only once they are in object
    /// storage. The objects with the newest records are called the *journal*.
    fn journal_wait(&self) -> Option<Finding> {
        let part = self.part_if_at_least(Stage::Journal, MAIN_SHARE_MIN)?;
        Some(Finding::new(
            "journal",
            format!("{part} is spent waiting for the journal of diskless topics"),
            "such waits depend on --remote-journal-interval and the bucket's latency",
        ))
    }

    /// Reports slow replication, and names the follower if mostly the same one is last.
    fn replication_wait(&self) -> Option<Finding> {
        let part = self.part_if_at_least(Stage::Replication, MAIN_SHARE_MIN)?;

        // Add up how long each follower was waited for. Merely counting the waits would mislead,
        // because some follower is last even when all are fast.
        let began_ago = self.change.map_or(Duration::MAX, |change| change.began_ago);
        let mut waits_ns: BTreeMap<i32, u64> = BTreeMap::new();
        for slow in &self.evidence.slow {
            if slow.ago <= began_ago
                && let Some(follower) = slow.times.slowest_node()
                && let Some(wait_ns) = slow.times.of(Stage::Replication)
            {
                *waits_ns.entry(follower).or_default() += wait_ns;
            }
        }

        let summary = format!("{part} is spent waiting for followers");
        match dominant(waits_ns, SLOW_FOLLOWER_SHARE_MIN) {
            Some(Dominant { key: id, .. }) if self.is_slow() => Some(Finding::new(
                "slow_follower",
                format!("{summary}, mostly for broker {id}"),
                format!("check the diagnosis of broker {id}, and the network to it"),
            )),
            _ if self.needs_explanation() => Some(Finding::new(
                "replication",
                summary,
                "check the diagnoses of the followers, and the network to them",
            )),
            _ => None,
        }
    }

    /// Reports a delay that no shortage explains.
    fn unexplained(&self, delay: &Breakdown) -> Finding {
        // In these stages the broker does nothing but wait for the socket.
        if delay.share(&[Stage::SocketQueue]) >= MAIN_SHARE_MIN {
            return finding::socket_wait(self.longest_socket_wait());
        }
        if delay.share(&[Stage::Read, Stage::ResponseSend]) >= MAIN_SHARE_MIN {
            return Finding::new(
                "network",
                "requests were slow to arrive, or their responses were slow to be taken",
                "check the network, and the message sizes of the clients that `tailwater latency --slow` lists",
            );
        }

        let mut summary = format!(
            "the cause is unknown: requests lose {:.1?}, mostly in `{}`, and no shortage that the \
             broker can measure explains that",
            delay.total(),
            delay.longest_stage().name()
        );
        for (shortage, extent) in self.span().shortages.iter() {
            if strength_of(shortage) == Strength::Hint && self.has_lasted(extent) {
                let hint = finding::of_shortage(shortage, extent, self.evidence.log_shards);
                summary += &format!("; meanwhile, {}", hint.summary);
            }
        }
        for limit in &self.evidence.io_limits {
            summary += &format!("; {}, which a burst may exceed", finding::io_limit(limit));
        }
        if !self.evidence.gaps.is_empty() {
            summary += &format!("; cannot read {}", self.evidence.gaps.join(", "));
        }

        Finding::new(
            "unknown",
            summary,
            "check what changed in the load or on the host; `tailwater latency --slow` lists the \
             slowest requests, and `tailwater doctor` checks the host",
        )
    }

    /// Says where the time goes when the latency is usual and nothing was short.
    fn nothing_found(&self, latency: &Breakdown) -> Finding {
        let percentile = self.percentile();
        let timeline = &self.evidence.timeline;
        let usual = timeline.baseline.as_ref();
        let baseline = match usual.and_then(|usual| usual.at_percentile(percentile)) {
            Some(usual) => format!("against a baseline of {:.1?}", latency_of(&usual)),
            None => "and has no baseline yet".to_owned(),
        };
        let mut summary = format!(
            "no cause of delay was found in the last {}: p{percentile} is {:.1?} {baseline}, with \
             `{}` as its longest stage",
            rounded(timeline.length()),
            latency.total(),
            latency.longest_stage().name()
        );

        if let Some(slowest) = self.whole.requests.at_percentile(100.0) {
            summary += &format!("; the slowest request took {:.1?}", latency_of(&slowest));
        }

        // A request that never completes has no latency.
        let newest_first = timeline.intervals.iter().rev();
        let empty = newest_first.take_while(|interval| interval.requests.bytes() == 0);
        if let Some(earliest) = empty.last() {
            let silence = rounded(earliest.ago);
            summary += &format!("; no request has completed in the last {silence}");
        }

        Finding::new(
            "none",
            summary,
            "if clients see more, try `tailwater latency --probe`: these latencies do not include \
             the network",
        )
    }
}
