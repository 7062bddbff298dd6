//! Tests of idle behaviour and cross-shard wakeups in each poll mode.

use std::sync::Arc;
use std::time::Duration;

use tailwater_shards::{self as shards, PollMode, ShardId, Shutdown};

use super::support::on_polling_shards;

/// Has two shards wake each other alternately. A lost wakeup would hang the test.
fn shards_wake_each_other(poll: PollMode) {
    const ROUNDS: usize = 300;
    let signals: Arc<Vec<Shutdown>> = Arc::new((0..2 * ROUNDS).map(|_| Shutdown::new()).collect());
    on_polling_shards(2, poll, move |id| {
        let signals = Arc::clone(&signals);
        async move {
            for round in 0..ROUNDS {
                let ping = &signals[2 * round];
                let pong = &signals[2 * round + 1];
                if id == ShardId(0) {
                    ping.trigger();
                    pong.triggered().await;
                } else {
                    ping.triggered().await;
                    pong.trigger();
                }
            }
        }
    })
    .unwrap();
}

#[test]
fn wakes_parked_shard() {
    shards_wake_each_other(PollMode::Park);
}

#[test]
fn wakes_adaptive_shard_whether_spinning_or_parked() {
    shards_wake_each_other(PollMode::Adaptive {
        spin: Duration::from_micros(20),
    });
}

#[test]
fn wakes_spinning_shard() {
    shards_wake_each_other(PollMode::Spin);
}

/// Returns this thread's number of voluntary context switches.
fn sleeps() -> u64 {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("voluntary_ctxt"));
    let count = line.unwrap().split_whitespace().last().unwrap();
    count.parse().unwrap()
}

/// Returns how often the shard's thread sleeps while waiting for 20 timers.
async fn sleeps_during_timers() -> u64 {
    let before = sleeps();
    for _ in 0..20 {
        shards::sleep(Duration::from_millis(1)).await;
    }
    sleeps() - before
}

/// Returns how often a shard that starts in the mode `poll` sleeps while it is idle.
fn sleeps_while_idle(poll: PollMode) -> u64 {
    let (reported, hear) = std::sync::mpsc::channel();
    on_polling_shards(1, poll, move |_| {
        let reported = reported.clone();
        async move { reported.send(sleeps_during_timers().await).unwrap() }
    })
    .unwrap();
    hear.recv().unwrap()
}

#[test]
fn running_shard_changes_its_poll_mode() {
    on_polling_shards(1, PollMode::Park, |_| async {
        for poll in [PollMode::Spin, PollMode::Park, PollMode::Spin] {
            shards::set_poll_mode(poll);
            assert_eq!(shards::metrics().poll.mode(), poll);

            let count = sleeps_during_timers().await;
            assert_eq!(count >= 5, poll == PollMode::Park, "{poll:?}: {count}");
        }
    })
    .unwrap();
}

#[test]
fn idle_shard_sleeps_only_in_park_mode() {
    // The bounds are loose: on a busy machine some timers expire before the shard sleeps, and a
    // page fault or kernel lock may put any thread to sleep.
    assert!(sleeps_while_idle(PollMode::Park) >= 5);
    assert!(sleeps_while_idle(PollMode::Spin) < 5);
}
