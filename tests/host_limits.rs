//! Tests of the engine choice and of many shards under the resource limits that hosts usually have.
//!
//! Locked memory is counted for all processes of a user. So these tests are an executable of their
//! own, and run one at a time.
#![allow(
    clippy::disallowed_types,
    reason = "these tests run outside the simulator"
)]

use std::sync::Mutex;

use tailwater_kit::{Options, produce_one, scratch};

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The wrapper of an unprivileged process with 8 MiB of locked memory and 20,000 descriptors. In a
/// user namespace, not even root is exempt from the limits or can raise them.
const USUAL_LIMITS: &[&str] = &[
    "prlimit",
    "--memlock=8388608:8388608",
    "--nofile=20000:20000",
    "unshare",
    "--map-root-user",
];

/// Returns options for `shards` small shards under the usual limits, without a configured engine.
fn limited(data_dir: &std::path::Path, shards: u16) -> Options {
    let mut options = Options::plain(data_dir)
        .flag("--shards", &shards.to_string())
        .flag("--memory", &format!("{}MiB", 32 * shards))
        .flag("--wal-size", "32MiB")
        .flag("--disk-reserve", "64MiB");
    // With many shards on few CPUs, the log would be full of stall warnings.
    options
        .environment
        .push(("TAILWATER_LOG".to_owned(), "error".to_owned()));
    options.runner = USUAL_LIMITS;
    options
}

#[test]
fn default_engine_is_glommio() {
    let _alone = ONE_AT_A_TIME.lock();
    let dir = scratch();
    let broker = Options::plain(dir.path()).flag("--shards", "1").start();
    assert!(
        broker.block.contains("engine    glommio,"),
        "{}",
        broker.block
    );
    assert!(!broker.block.contains("not used"), "{}", broker.block);
}

#[test]
fn many_shards_stay_on_io_uring_and_name_the_limit_to_raise() {
    let _alone = ONE_AT_A_TIME.lock();
    let dir = scratch();
    let broker = limited(dir.path(), 64).start();
    for expected in ["engine    uring,", "not used  glommio:", "ulimit -l 16384"] {
        assert!(broker.block.contains(expected), "{}", broker.block);
    }
    assert_eq!(produce_one(&broker.bootstrap(), "t", "a value"), (0, 0));
}

#[test]
fn stays_on_io_uring_when_another_broker_has_most_of_the_locked_memory() {
    let _alone = ONE_AT_A_TIME.lock();
    let dir = scratch();
    let _first = limited(&dir.path().join("first"), 20).start();
    let second = limited(&dir.path().join("second"), 20).start();
    // Some kernels do not count the rings, and glommio then starts without registered memory.
    assert!(
        !second.block.contains("engine    epoll"),
        "{}",
        second.block
    );
}

#[test]
fn cluster_node_with_many_shards_starts() {
    let _alone = ONE_AT_A_TIME.lock();
    let dir = scratch();
    // No other test uses this address.
    let broker = limited(dir.path(), 16)
        .flag("--node-id", "1")
        .flag("--voters", "1@127.0.90.2:19093")
        .flag("--cluster-listen", "127.0.90.2:19093")
        .start();
    assert_eq!(produce_one(&broker.bootstrap(), "t", "a value"), (0, 0));
}
