//! Tests of the errors that io_uring engines report when io_uring is unavailable.

use tailwater_shards::{self as shards, BootError, RunConfig};

use super::support::{
    CHILD_ENV, assert_passed, config, forbid_io_uring, is_empty, run_in_child, scratch,
};

fn boot_error(config: RunConfig) -> BootError {
    shards::run(config, |_| async {}).unwrap_err()
}

#[test]
fn reports_seccomp_filter_for_eperm_and_enosys() {
    for errno in [libc::EPERM, libc::ENOSYS] {
        let scratch = scratch();
        let mut config = config(1);
        config.probe_dirs = vec![scratch.path().to_owned()];
        let thread = std::thread::spawn(move || {
            forbid_io_uring(errno);
            boot_error(config).to_string()
        });
        let message = thread.join().unwrap();
        assert!(
            message.contains("a seccomp filter forbids io_uring"),
            "{message}"
        );
        assert!(is_empty(scratch.path()));
    }
}

#[test]
fn low_memlock_error_reports_limit_in_bytes() {
    if std::env::var_os(CHILD_ENV).is_some() {
        let message = boot_error(config(1)).to_string();
        assert!(
            message.contains("32768") && message.contains("RLIMIT_MEMLOCK"),
            "{message}"
        );
        return;
    }
    // Inside a user namespace, not even root can raise the hard limit.
    assert_passed(&run_in_child(
        "rings::low_memlock_error_reports_limit_in_bytes",
        "",
        "ulimit -l 32 && exec unshare --map-root-user $TEST",
    ));
}

#[test]
fn raises_soft_memlock_limit() {
    if std::env::var_os(CHILD_ENV).is_some() {
        shards::run(config(1), |_| async {})
            .unwrap()
            .join()
            .unwrap();
        return;
    }
    assert_passed(&run_in_child(
        "rings::raises_soft_memlock_limit",
        "",
        "ulimit -S -l 32 && exec unshare --map-root-user $TEST",
    ));
}
