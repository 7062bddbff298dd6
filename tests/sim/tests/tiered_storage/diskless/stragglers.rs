//! Producers while a few requests to the bucket are slow.

use std::time::Duration;

use tailwater_shards::Counter;
use tailwater_shards::sim::ObjectFaults;

use super::*;

/// Writes records one after the other, and returns the longest time that one took.
fn slowest_write(tiered: &mut Tiered, count: usize) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..count {
        let started = tiered.elapsed();
        tiered.send(BROKER, -1, "record").unwrap();
        slowest = slowest.max(tiered.elapsed() - started);
    }
    slowest
}

#[test]
fn slow_and_unanswered_requests_hardly_delay_acknowledgements() {
    let (mut tiered, _store) = standalone();
    tiered.store().set_latency(ms(40)..ms(60));
    slowest_write(&mut tiered, 20);
    let hedges_before = tiered.counter(BROKER, Counter::RemoteHedgedRequests);
    let usual = slowest_write(&mut tiered, 50);
    assert_eq!(
        tiered.counter(BROKER, Counter::RemoteHedgedRequests),
        hedges_before
    );

    tiered.store().set_faults(ObjectFaults {
        stragglers_per_1000: 10,
        straggler_delay: ms(2_500),
        unanswered_per_1000: 5,
        ..ObjectFaults::default()
    });
    let slowest = slowest_write(&mut tiered, 300);
    assert!(
        usual < slowest && slowest < ms(700),
        "{usual:?} {slowest:?}"
    );
    assert_eq!(tiered.counter(BROKER, Counter::RemoteErrorsUnavailable), 0);
}
