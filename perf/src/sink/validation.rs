//! Tests the load generator against a sink that stalls once for 50 ms. The assertions also hold on a busy machine: they
//! compare with the sink's own timestamps, and a response cannot arrive before it is sent.

use super::*;
use crate::clock::SECOND_NS;
use crate::entrance::Entrance;
use crate::frames::Shape;
use crate::load::{self, Load, Pace};
use crate::tally::Outcome;
use crate::times::Times;

const STALL: Stall = Stall {
    after_ns: SECOND_NS / 2,
    lasting_ns: 50_000_000,
};
const RATE: u64 = 1000;

fn measured(pace: Pace, acks: i16, wait: Wait) -> (Outcome, Witness) {
    let sink = SinkPlan {
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        cpu: None,
        wait: Wait::Park,
        stall: Some(STALL),
    };
    let sink = Sink::start(sink).unwrap();
    let load = Load {
        addr: sink.addr,
        entrance: Entrance::default(),
        topic: "stalled".to_owned(),
        partitions: 1,
        acks,
        shape: Shape {
            value_bytes: 100,
            key_bytes: 0,
            records: 1,
            batches: 1,
        },
        connections: if pace == (Pace::Closed { depth: 1 }) {
            1
        } else {
            4
        },
        pace,
        wait,
        readers: Vec::new(),
        cpus: machine::usable_cpus().unwrap()[..1].to_vec(),
        warm_up_ns: 0,
        lasting_ns: 3 * SECOND_NS / 2,
    };
    let outcome = load::run(&load).unwrap();
    (outcome, sink.stop().unwrap())
}

/// Returns the number of records scheduled during the stall.
fn meant_during_the_stall(witness: &Witness) -> u64 {
    let (began, ended) = witness.stalled.unwrap();
    witness
        .answered
        .iter()
        .filter(|(stamp, _)| (began..ended).contains(stamp))
        .count() as u64
}

#[test]
fn an_open_loop_reports_a_planted_stall_at_its_true_percentile() {
    let (outcome, witness) = measured(Pace::Open { rate: RATE }, -1, Wait::Spin);
    assert_eq!(
        outcome.latency.len(),
        3 * RATE / 2,
        "every scheduled request must be measured"
    );
    assert_eq!(outcome.unanswered, 0);
    // The schedule continues during the stall: fifty requests were due, one per millisecond.
    assert!(meant_during_the_stall(&witness) >= 49);
    // Half of those requests waited at least 25 ms, and all must be recorded.
    assert!(outcome.latency.count_from(25_000_000) >= 24);
    assert!(
        outcome.latency.us(0.99) > 30_000.0,
        "15 of 1500 requests are beyond p99"
    );
    // Compare with the latencies that the sink observed for the same requests.
    let mut truth = Times::default();
    witness
        .answered
        .iter()
        .for_each(|(stamp, answered)| truth.record(answered - stamp));
    for part in [0.5, 0.9, 0.99, 0.999, 1.0] {
        assert!(
            outcome.latency.ns(part) >= truth.ns(part),
            "the client cannot see lower latency than the sink"
        );
    }
}

#[test]
fn a_closed_loop_would_have_hidden_it() {
    let (outcome, witness) = measured(Pace::Closed { depth: 1 }, -1, Wait::Park);
    assert!(
        meant_during_the_stall(&witness) <= 1,
        "a closed loop sends nothing during the stall"
    );
    assert!(outcome.latency.max_us() >= 50_000.0);
    assert!(
        outcome.latency.len() > 100,
        "with over 100 requests, one slow request does not affect p99"
    );
}

#[test]
fn a_schedule_is_kept_when_nothing_is_answered() {
    let (outcome, witness) = measured(Pace::Open { rate: RATE }, 0, Wait::Park);
    assert_eq!(outcome.send_delay.len(), 3 * RATE / 2);
    assert_eq!(
        witness.answered.len() as u64,
        3 * RATE / 2,
        "all requests must be sent with acks=0"
    );
    assert_eq!(outcome.latency.len(), 0);
}

#[test]
fn a_closed_loop_without_answers_is_refused() {
    let load = Load {
        addr: SocketAddr::from(([127, 0, 0, 1], 1)),
        entrance: Entrance::default(),
        topic: String::new(),
        partitions: 1,
        acks: 0,
        shape: Shape {
            value_bytes: 100,
            key_bytes: 0,
            records: 1,
            batches: 1,
        },
        connections: 1,
        pace: Pace::Closed { depth: 1 },
        wait: Wait::Park,
        readers: Vec::new(),
        cpus: vec![0],
        warm_up_ns: 0,
        lasting_ns: 0,
    };
    assert!(load::run(&load).unwrap_err().to_string().contains("acks=0"));
}
