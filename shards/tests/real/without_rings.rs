//! Tests of startup when io_uring is blocked or the locked memory limit is too low for it.

use tailwater_shards::{self as shards, BootError, Engine, RunConfig};

use super::support::{ALONE, alone, assert_passed, config, forbid_io_uring};

/// Asserts that automatic engine selection falls back to epoll and reports the expected reason.
fn assert_passed_over(mut config: RunConfig, is_why: fn(&BootError) -> bool) {
    config.engine = None;
    let running = shards::run(config, |_| async {}).unwrap();
    assert_eq!(running.engine(), Engine::Epoll);
    let why = running.passed_over().expect("a fallback reason is reported");
    assert!(is_why(why), "{why}");
    running.join().unwrap();
}

#[test]
fn where_a_filter_refuses_io_uring_shards_start_without_and_say_why() {
    for errno in [libc::EPERM, libc::ENOSYS] {
        let thread = std::thread::spawn(move || {
            forbid_io_uring(errno);
            shards::run(config(2), |_| async {})
                .unwrap()
                .join()
                .unwrap();
            assert_passed_over(config(2), |why| matches!(why, BootError::IoUringForbidden));
        });
        thread.join().unwrap();
    }
}

#[test]
fn too_little_locked_memory_is_no_reason_not_to_start() {
    if std::env::var_os(ALONE).is_some() {
        assert_passed_over(config(1), |why| {
            matches!(why, BootError::LockedMemory { .. })
        });
        return;
    }
    // Inside a user namespace, not even root can raise the hard limit.
    assert_passed(&alone(
        "without_rings::too_little_locked_memory_is_no_reason_not_to_start",
        "",
        "ulimit -l 64 && exec unshare --map-root-user $TEST",
    ));
}
