//! Tests the load generator against a *sink*, a fake broker, that stalls once for 50 ms. The
//! assertions also hold on a busy machine: they compare with the sink's own timestamps, and a
//! response cannot arrive before it is sent.

use super::*;
use crate::clock::SECOND_NS;
use crate::histogram::LatencyHistogram;
use crate::load::LoadResult;
use crate::load::frames::RequestShape;
use crate::load::{self, Load, LoadMode, Threads};
use crate::security::ClientSecurity;

const STALL: Stall = Stall {
    after_ns: SECOND_NS / 2,
    duration_ns: 50_000_000,
};
const RATE: u64 = 1000;

fn measured(mode: LoadMode, acks: i16, wait: WaitMode) -> (LoadResult, SinkLog) {
    let sink = SinkPlan {
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        cpu: None,
        wait: WaitMode::Park,
        stall: Some(STALL),
    };
    let sink = Sink::start(sink).unwrap();
    let load = Load {
        client: ClientSecurity::default().config(sink.addr),
        leaders: Vec::new(),
        topic: "stalled".to_owned(),
        partitions: 1,
        acks,
        shape: RequestShape {
            value_bytes: 100,
            key_bytes: 0,
            records: 1,
            batches: 1,
        },
        connections: if mode == (LoadMode::Closed { depth: 1 }) {
            1
        } else {
            4
        },
        mode,
        wait,
        readers: Vec::new(),
        threads: Threads::Pinned(machine::usable_cpus().unwrap()[..1].to_vec()),
        drain_ns: load::DRAIN_NS,
        intervals: 0,
        warm_up_ns: 0,
        duration_ns: 3 * SECOND_NS / 2,
    };
    let outcome = load::run(&load).unwrap();
    (outcome, sink.stop().unwrap())
}

/// Returns the number of records scheduled during the stall.
fn scheduled_during_stall(log: &SinkLog) -> u64 {
    let (began, ended) = log.stalled.unwrap();
    log.responded
        .iter()
        .filter(|record| (began..ended).contains(&record.stamp_ns))
        .count() as u64
}

#[test]
fn open_loop_reports_injected_stall_at_correct_percentile() {
    let (outcome, log) = measured(LoadMode::Open { rate: RATE }, -1, WaitMode::Spin);
    assert_eq!(
        outcome.latency.len(),
        3 * RATE / 2,
        "every scheduled request must be measured"
    );
    assert_eq!(outcome.outstanding, 0);
    // The schedule continues during the stall: fifty requests were due, one per millisecond.
    assert!(scheduled_during_stall(&log) >= 49);
    // Half of those requests waited at least 25 ms, and all must be recorded.
    assert!(outcome.latency.count_from(25_000_000) >= 24);
    assert!(
        outcome.latency.us(0.99) > 30_000.0,
        "15 of 1500 requests are beyond p99"
    );
    // Compare with the latencies that the sink observed for the same requests.
    let mut truth = LatencyHistogram::default();
    for record in &log.responded {
        truth.record(record.handled_ns - record.stamp_ns);
    }
    for part in [0.5, 0.9, 0.99, 0.999, 1.0] {
        assert!(
            outcome.latency.ns(part) >= truth.ns(part),
            "the client cannot see lower latency than the sink"
        );
    }
}

#[test]
fn closed_loop_hides_injected_stall() {
    let (outcome, log) = measured(LoadMode::Closed { depth: 1 }, -1, WaitMode::Park);
    assert!(
        scheduled_during_stall(&log) <= 1,
        "a closed loop sends nothing during the stall"
    );
    assert!(outcome.latency.max_us() >= 50_000.0);
    assert!(
        outcome.latency.len() > 100,
        "with over 100 requests, one slow request does not affect p99"
    );
}

#[test]
fn keeps_schedule_with_acks_0() {
    let (outcome, log) = measured(LoadMode::Open { rate: RATE }, 0, WaitMode::Park);
    assert_eq!(outcome.send_delay.len(), 3 * RATE / 2);
    assert_eq!(
        log.responded.len() as u64,
        3 * RATE / 2,
        "all requests must be sent with acks=0"
    );
    assert_eq!(outcome.latency.len(), 0);
}

#[test]
fn rejects_closed_loop_with_acks_0() {
    let load = Load {
        client: ClientSecurity::default().config(SocketAddr::from(([127, 0, 0, 1], 1))),
        leaders: Vec::new(),
        topic: String::new(),
        partitions: 1,
        acks: 0,
        shape: RequestShape {
            value_bytes: 100,
            key_bytes: 0,
            records: 1,
            batches: 1,
        },
        connections: 1,
        mode: LoadMode::Closed { depth: 1 },
        wait: WaitMode::Park,
        readers: Vec::new(),
        threads: Threads::Pinned(vec![0]),
        drain_ns: load::DRAIN_NS,
        intervals: 0,
        warm_up_ns: 0,
        duration_ns: 0,
    };
    assert!(load::run(&load).unwrap_err().to_string().contains("acks=0"));
}
