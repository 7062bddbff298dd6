//! Tests of the decisions, on timelines of ten-second intervals. The baseline is 1 ms of fsync.

use tailwater_shards::{IoResource, Stage};

use super::*;
use crate::history::TimelineInterval;
use crate::host::{Direction, PressureFile};
use crate::shortage::Shortages;
use crate::tests::requests_in;

const INTERVAL: Duration = Duration::from_secs(10);

const WRITE_LIMIT: IoLimit = IoLimit {
    volume: "data",
    direction: Direction::Write,
    resource: IoResource::Operations,
    per_second: 100,
};
const CGROUP_IO: Shortage = Shortage::CgroupIo(WRITE_LIMIT);
const SHARED: Shortage = Shortage::DiskShared("data");
const SLOW_DISK: Shortage = Shortage::DiskSlow("data");
const PREEMPTED: Shortage = Shortage::Preempted(ShardId(0));
const ESTIMATED_LIMIT: Shortage = Shortage::DiskLimit {
    volume: "data",
    resource: IoResource::Operations,
    is_configured: false,
};

/// Returns an interval with 100 requests, in all of which the shortages had a level of 0.2.
fn interval(stage: Stage, millis: u64, present: &[Shortage]) -> TimelineInterval {
    let mut shortages = Shortages::default();
    for shortage in present {
        shortages.add_at_level(*shortage, INTERVAL, 0.2);
    }
    TimelineInterval {
        ago: Duration::ZERO,
        lasted: INTERVAL,
        requests: requests_in(stage, millis, 100).packed(),
        shortages,
    }
}

fn healthy(present: &[Shortage]) -> TimelineInterval {
    interval(Stage::WalFsync, 1, present)
}

fn without_requests(present: &[Shortage]) -> TimelineInterval {
    TimelineInterval {
        requests: Default::default(),
        ..healthy(present)
    }
}

fn evidence(intervals: impl IntoIterator<Item = TimelineInterval>) -> Evidence {
    let mut intervals = Vec::from_iter(intervals);
    for (count, interval) in (1..).zip(intervals.iter_mut().rev()) {
        interval.ago = INTERVAL * count;
    }
    Evidence {
        api: ApiKey::Produce,
        percentile: 99.0,
        shards: vec![ShardId(0), ShardId(1)],
        timeline: Timeline {
            intervals,
            baseline: Some(requests_in(Stage::WalFsync, 1, 100)),
            raised_for: None,
        },
        slow: Vec::new(),
        log_shards: 1,
        io_limits: Vec::new(),
        gaps: Vec::new(),
    }
}

fn causes_of(evidence: &Evidence) -> Vec<&'static str> {
    let findings = causes::diagnose(evidence).findings;
    findings.iter().map(|finding| finding.cause).collect()
}

fn first_summary(evidence: &Evidence) -> String {
    causes::diagnose(evidence).findings.remove(0).summary
}

fn change_of(evidence: &Evidence) -> Value {
    let change = causes::diagnose(evidence).change;
    json!(change.as_ref().map(Change::to_json))
}

#[test]
fn increase_is_explained_by_the_shortages_that_fit_it() {
    use Stage::{Append, Read, Replication, SocketQueue, Throttle, Validate, WalFsync, WalWrite};
    let quota = Shortage::CpuQuota(500);
    let memory = Shortage::Stall(PressureFile::Memory);
    let io_pressure = Shortage::Stall(PressureFile::Io);

    let cases: &[(Stage, u64, &[Shortage], &[&str])] = &[
        (WalWrite, 1_500, &[CGROUP_IO], &["cgroup_io_limit"]),
        (WalFsync, 261, &[SHARED], &["disk_shared"]),
        (WalFsync, 50, &[SLOW_DISK], &["disk_slow"]),
        (WalFsync, 50, &[Shortage::Steal], &["cpu_steal"]),
        (WalFsync, 50, &[PREEMPTED], &["shard_preempted"]),
        (Validate, 50, &[memory], &["memory_pressure"]),
        (Throttle, 500, &[Shortage::Quota], &["quota"]),
        (Read, 50, &[], &["network"]),
        (SocketQueue, 500, &[], &["paused"]),
        // Effects are left out.
        (
            WalFsync,
            261,
            &[SHARED, SLOW_DISK, ESTIMATED_LIMIT],
            &["disk_shared"],
        ),
        (
            WalWrite,
            900,
            &[CGROUP_IO, Shortage::WalFull],
            &["cgroup_io_limit"],
        ),
        (
            WalFsync,
            80,
            &[quota, PREEMPTED, Shortage::ShortPauses],
            &["cpu_quota"],
        ),
        (Append, 900, &[Shortage::WalFull, quota], &["cpu_quota"]),
        // A disk stage alone does not blame the disk.
        (WalFsync, 50, &[], &["unknown"]),
        (WalFsync, 50, &[io_pressure], &["unknown"]),
        // The shortage cannot hold up the stage.
        (Validate, 50, &[CGROUP_IO], &["unknown"]),
        (Replication, 50, &[SHARED, PREEMPTED], &["replication"]),
        // The shortage is too small for the delay, or not in it.
        (
            WalFsync,
            2_000,
            &[PREEMPTED],
            &["unknown", "shard_preempted"],
        ),
        (WalFsync, 50, &[Shortage::Quota], &["unknown", "quota"]),
        (Read, 200, &[PREEMPTED], &["network", "shard_preempted"]),
        // Healthy hosts have contention too.
        (WalFsync, 1, &[], &["none"]),
        (WalFsync, 2, &[SHARED, Shortage::Steal, memory], &["none"]),
        (Replication, 2, &[], &["none"]),
        // The latencies do not show these.
        (WalFsync, 1, &[Shortage::DiskFull], &["disk_full"]),
        (WalFsync, 1, &[Shortage::ShortPauses], &["paused"]),
        (WalFsync, 1, &[quota], &["cpu_quota"]),
    ];
    for (stage, millis, present, expected) in cases {
        let evidence = evidence([healthy(&[]), interval(*stage, *millis, present)]);
        assert_eq!(causes_of(&evidence), *expected, "{stage:?} {present:?}");
    }
}

#[test]
fn change_names_the_stage_and_the_time() {
    let fault = || interval(Stage::WalWrite, 200, &[CGROUP_IO]);
    let lasting = evidence([healthy(&[]), fault(), fault()]);
    assert_eq!(
        change_of(&lasting)["summary"],
        "for about the last 20 s, p99 has been 200.0ms against a baseline of 1.0ms; `wal_write` \
         grew most, by 200.0ms"
    );
    assert_eq!(
        first_summary(&lasting),
        "the broker's cgroup limits writes to the data volume to 100 IOPS, and was at that limit \
         for 20.0s"
    );

    let over = evidence([healthy(&[]), fault(), healthy(&[]), healthy(&[])]);
    assert_eq!(change_of(&over)["began_s_ago"], 30);
    assert_eq!(change_of(&over)["ended_s_ago"], 20);

    let mut older_than_the_period = evidence([fault()]);
    older_than_the_period.timeline.raised_for = Some(Duration::from_hours(3));
    assert_eq!(change_of(&older_than_the_period)["began_s_ago"], 3 * 3_600);
}

#[test]
fn lasting_change_is_found_although_the_whole_period_is_normal() {
    let mut intervals: Vec<_> = (0..200).map(|_| healthy(&[])).collect();
    intervals.push(interval(Stage::WalFsync, 50, &[]));
    assert_eq!(causes_of(&evidence(intervals)), ["unknown"]);
}

#[test]
fn shortage_at_another_time_explains_nothing() {
    let earlier_fault = interval(Stage::WalFsync, 900, &[CGROUP_IO]);
    let fault = interval(Stage::WalFsync, 50, &[]);
    let evidence = evidence([earlier_fault, healthy(&[SHARED]), fault]);
    assert_eq!(causes_of(&evidence), ["unknown"]);
}

#[test]
fn pause_explains_the_requests_of_an_adjacent_interval() {
    let delayed = || interval(Stage::WalFsync, 900, &[]);
    let paused = || healthy(&[Shortage::Paused]);
    assert_eq!(causes_of(&evidence([delayed(), paused()])), ["paused"]);

    let long_ago = evidence([paused(), healthy(&[]), delayed()]);
    assert_eq!(causes_of(&long_ago), ["unknown", "paused"]);
}

#[test]
fn raised_median_is_a_change_at_any_percentile() {
    let change = change_of(&evidence([interval(Stage::WalFsync, 4, &[])]));
    assert_eq!(change["percentile"], 50.0);
}

#[test]
fn broker_that_is_slow_from_startup_is_not_healthy() {
    let with_own_baseline = |present| {
        let mut evidence = evidence([interval(Stage::WalFsync, 261, present)]);
        evidence.timeline.baseline = Some(requests_in(Stage::WalFsync, 261, 100));
        causes_of(&evidence)
    };
    assert_eq!(with_own_baseline(&[SHARED]), ["disk_shared"]);
    assert_eq!(with_own_baseline(&[]), ["unknown"]);
}

#[test]
fn unknown_cause_lists_hints_and_missing_evidence() {
    let io_pressure = Shortage::Stall(PressureFile::Io);
    let mut evidence = evidence([interval(Stage::WalFsync, 51, &[io_pressure])]);
    evidence.io_limits = vec![WRITE_LIMIT];
    evidence.gaps = vec!["steal time"];

    let summary = first_summary(&evidence);
    for part in ["lose 50.0ms", "I/O for 20%", "100 IOPS", "read steal time"] {
        assert!(summary.contains(part), "{summary}");
    }
}

#[test]
fn broker_without_requests_reports_its_shortages() {
    assert!(causes_of(&evidence([without_requests(&[])])).is_empty());
    let follower = evidence([without_requests(&[SHARED])]);
    assert_eq!(causes_of(&follower), ["disk_shared"]);

    let stalled = evidence([healthy(&[]), without_requests(&[]), without_requests(&[])]);
    assert!(first_summary(&stalled).ends_with("no request has completed in the last 20 s"));
}

#[test]
fn only_the_worst_selected_shard_is_named() {
    let others = [1, 2].map(|shard| Shortage::Preempted(ShardId(shard)));
    let evidence = evidence([
        healthy(&others),
        healthy(&[PREEMPTED, others[0], others[1]]),
    ]);
    assert_eq!(causes_of(&evidence), ["shard_preempted"]);
    assert!(first_summary(&evidence).starts_with("shard 1 "));
}

#[test]
fn follower_is_named_from_the_slow_requests_of_the_change() {
    let waited_for = |follower, millis: u64, seconds_ago| {
        let mut times = StageTimes::default();
        times.add(Stage::Replication, millis * 1_000_000);
        times.set_slowest_node(follower);
        let ago = Duration::from_secs(seconds_ago);
        SlowEnded { ago, times }
    };
    let mut evidence = evidence([healthy(&[]), interval(Stage::Replication, 50, &[])]);
    evidence.slow = vec![waited_for(2, 900, 15), waited_for(3, 50, 5)];
    assert!(first_summary(&evidence).ends_with("mostly for broker 3"));
}

#[test]
fn longer_long_poll_is_no_change() {
    let mut evidence = evidence([interval(Stage::Handle, 500, &[])]);
    evidence.api = ApiKey::Fetch;
    assert_eq!(causes_of(&evidence), ["long_poll"]);
    assert!(change_of(&evidence).is_null());
}

#[test]
fn remedy_that_weakens_durability_says_so_and_is_not_first() {
    let evidence = evidence([interval(Stage::WalFsync, 50, &[SLOW_DISK])]);
    let remedy = causes::diagnose(&evidence).findings.remove(0).remedy;
    let (first, weakening) = remedy.split_once("write.caching").unwrap();
    assert!(first.contains("--wal-dir") && weakening.contains("weakens durability"));
}
