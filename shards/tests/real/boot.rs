//! Tests of startup checks and their error messages.

use std::path::Path;

use tailwater_shards::{self as shards, BootError, Engine, RunConfig};

use super::support::{
    CHILD_ENV, assert_passed, config, is_empty, on_shards_with_files, run_in_child, scratch,
};

fn boot_error(config: RunConfig) -> BootError {
    shards::run(config, |_| async {}).unwrap_err()
}

#[test]
fn rejects_zero_shards_and_sim_engine() {
    assert!(matches!(
        boot_error(RunConfig::new(vec![])),
        BootError::ShardCount(0)
    ));
    let mut simulated = config(1);
    simulated.engine = Some(Engine::Sim);
    assert!(matches!(boot_error(simulated), BootError::SimEngine));
}

#[test]
fn error_names_unavailable_cpu() {
    let mut elsewhere = config(1);
    elsewhere.cpus = vec![0, 1000];
    let message = boot_error(elsewhere).to_string();
    assert!(message.contains("CPU 1000"), "{message}");
}

#[test]
fn error_names_missing_directory_and_leaves_others_untouched() {
    let scratch = scratch();
    let missing = scratch.path().join("missing");
    let mut config = config(1);
    config.probe_dirs = vec![scratch.path().to_owned(), missing.clone()];
    let message = boot_error(config).to_string();
    assert!(message.contains(missing.to_str().unwrap()), "{message}");
    assert!(is_empty(scratch.path()));
}

#[test]
fn startup_leaves_no_probe_files() {
    let scratch = scratch();
    on_shards_with_files(2, scratch.path(), |_| async {}).unwrap();
    assert!(is_empty(scratch.path()));
}

#[test]
fn rejects_file_system_without_direct_io() {
    if let Ok(dir) = std::env::var(CHILD_ENV) {
        let mut config = config(1);
        config.probe_dirs = vec![dir.clone().into()];
        let message = boot_error(config).to_string();
        assert!(
            message.contains("O_DIRECT") && message.contains(&dir),
            "{message}"
        );
        assert!(is_empty(Path::new(&dir)));
        return;
    }
    let scratch = scratch();
    let dir = scratch.path().to_str().unwrap();
    // Use private user and mount namespaces, so that mounting needs no privileges.
    assert_passed(&run_in_child(
        "boot::rejects_file_system_without_direct_io",
        dir,
        &format!(
            "unshare --map-root-user --mount sh -c \"mount -t ramfs none '{dir}' && exec $TEST\""
        ),
    ));
}

#[test]
fn fatal_prints_reason_and_exits_with_code_74() {
    if std::env::var_os(CHILD_ENV).is_some() {
        let main = |_| async { shards::fatal("the log cannot be written") };
        shards::run(config(2), main).unwrap().join().unwrap();
        unreachable!("fatal exits the process");
    }
    let name = "fatal_prints_reason_and_exits_with_code_74";
    let output = run_in_child(&format!("boot::{name}"), "", "exec $TEST");
    assert_eq!(output.status.code(), Some(74));
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("the log cannot be written"), "{message}");
}

#[test]
fn two_idle_shards_use_less_than_30_mb() {
    if std::env::var_os(CHILD_ENV).is_some() {
        let scratch = scratch();
        on_shards_with_files(2, scratch.path(), |_| async {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = status
                .lines()
                .find(|line| line.starts_with("VmRSS"))
                .unwrap();
            let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
            eprintln!("{line}");
            assert!(kib < 30_000, "{line}");
        })
        .unwrap();
        return;
    }
    let name = "two_idle_shards_use_less_than_30_mb";
    assert_passed(&run_in_child(&format!("boot::{name}"), "", "exec $TEST"));
}
