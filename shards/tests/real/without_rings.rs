//! Tests of startup when io_uring is blocked or the locked memory limit is too low for it.

use tailwater_shards::{self as shards, BootError, Engine, RunConfig};

use super::support::{CHILD_ENV, assert_passed, config, forbid_io_uring, run_in_child};

/// Asserts that automatic engine selection falls back to epoll and reports the expected reason.
fn assert_falls_back_to_epoll(mut config: RunConfig, is_expected: fn(&BootError) -> bool) {
    config.engine = None;
    let running = shards::run(config, |_| async {}).unwrap();
    assert_eq!(running.engine(), Engine::Epoll);
    let skipped = running.skipped_engines();
    let engines: Vec<Engine> = skipped.iter().map(|skipped| skipped.engine).collect();
    assert_eq!(engines, [Engine::Glommio, Engine::Uring]);
    for skipped in skipped {
        assert!(is_expected(&skipped.reason), "{}", skipped.reason);
    }
    running.join().unwrap();
}

#[test]
fn falls_back_to_epoll_when_seccomp_blocks_io_uring() {
    for errno in [libc::EPERM, libc::ENOSYS] {
        let thread = std::thread::spawn(move || {
            forbid_io_uring(errno);
            shards::run(config(2), |_| async {})
                .unwrap()
                .join()
                .unwrap();
            assert_falls_back_to_epoll(config(2), |reason| {
                matches!(reason, BootError::IoUringForbidden)
            });
        });
        thread.join().unwrap();
    }
}

#[test]
fn falls_back_to_epoll_when_memlock_is_too_low() {
    if std::env::var_os(CHILD_ENV).is_some() {
        assert_falls_back_to_epoll(config(1), |reason| {
            matches!(reason, BootError::LockedMemory { .. })
        });
        return;
    }
    // Inside a user namespace, not even root can raise the hard limit.
    assert_passed(&run_in_child(
        "without_rings::falls_back_to_epoll_when_memlock_is_too_low",
        "",
        "ulimit -l 32 && exec unshare --map-root-user $TEST",
    ));
}
