//! Tests of the errors that io_uring engines report when io_uring is unavailable.

use tailwater_shards::{self as shards, BootError, RunConfig};

use super::support::{ALONE, alone, assert_passed, config, forbid_io_uring, is_empty, scratch};

fn refusal(config: RunConfig) -> BootError {
    shards::run(config, |_| async {}).unwrap_err()
}

#[test]
fn a_seccomp_filter_is_named_whatever_it_answers_and_nothing_is_altered() {
    for errno in [libc::EPERM, libc::ENOSYS] {
        let scratch = scratch();
        let mut config = config(1);
        config.probe_dirs = vec![scratch.path().to_owned()];
        let thread = std::thread::spawn(move || {
            forbid_io_uring(errno);
            refusal(config).to_string()
        });
        let said = thread.join().unwrap();
        assert!(said.contains("a seccomp filter forbids io_uring"), "{said}");
        assert!(is_empty(scratch.path()));
    }
}

#[test]
fn too_little_locked_memory_is_refused_in_bytes() {
    if std::env::var_os(ALONE).is_some() {
        let said = refusal(config(1)).to_string();
        assert!(
            said.contains("65536") && said.contains("RLIMIT_MEMLOCK"),
            "{said}"
        );
        return;
    }
    // Inside a user namespace, not even root can raise the hard limit.
    assert_passed(&alone(
        "rings::too_little_locked_memory_is_refused_in_bytes",
        "",
        "ulimit -l 64 && exec unshare --map-root-user $TEST",
    ));
}

#[test]
fn a_soft_limit_of_locked_memory_is_raised_as_needed() {
    if std::env::var_os(ALONE).is_some() {
        shards::run(config(1), |_| async {})
            .unwrap()
            .join()
            .unwrap();
        return;
    }
    assert_passed(&alone(
        "rings::a_soft_limit_of_locked_memory_is_raised_as_needed",
        "",
        "ulimit -S -l 64 && exec unshare --map-root-user $TEST",
    ));
}
