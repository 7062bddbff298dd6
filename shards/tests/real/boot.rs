//! Tests of startup checks and their error messages.

use std::path::Path;

use tailwater_shards::{self as shards, BootError, Engine, RunConfig};

use super::support::{
    ALONE, alone, assert_passed, config, is_empty, on_shards_with_files, scratch,
};

fn refusal(config: RunConfig) -> BootError {
    shards::run(config, |_| async {}).unwrap_err()
}

#[test]
fn no_shards_and_the_simulated_engine_are_refused() {
    assert!(matches!(
        refusal(RunConfig::new(vec![])),
        BootError::ShardCount(0)
    ));
    let mut simulated = config(1);
    simulated.engine = Some(Engine::Sim);
    assert!(matches!(refusal(simulated), BootError::SimEngine));
}

#[test]
fn a_processor_that_is_not_ours_is_named() {
    let mut elsewhere = config(1);
    elsewhere.cpus = vec![0, 1000];
    let said = refusal(elsewhere).to_string();
    assert!(said.contains("CPU 1000"), "{said}");
}

#[test]
fn a_missing_directory_is_named_and_the_others_left_alone() {
    let scratch = scratch();
    let missing = scratch.path().join("missing");
    let mut config = config(1);
    config.probe_dirs = vec![scratch.path().to_owned(), missing.clone()];
    let said = refusal(config).to_string();
    assert!(said.contains(missing.to_str().unwrap()), "{said}");
    assert!(is_empty(scratch.path()));
}

#[test]
fn a_start_leaves_nothing_in_the_directories_it_probes() {
    let scratch = scratch();
    on_shards_with_files(2, scratch.path(), |_| async {}).unwrap();
    assert!(is_empty(scratch.path()));
}

#[test]
fn a_file_system_without_direct_io_is_refused_and_nothing_is_left_on_it() {
    if let Ok(dir) = std::env::var(ALONE) {
        let mut config = config(1);
        config.probe_dirs = vec![dir.clone().into()];
        let said = refusal(config).to_string();
        assert!(said.contains("O_DIRECT") && said.contains(&dir), "{said}");
        assert!(is_empty(Path::new(&dir)));
        return;
    }
    let scratch = scratch();
    let dir = scratch.path().to_str().unwrap();
    // Use private user and mount namespaces, so that mounting needs no privileges.
    assert_passed(&alone(
        "boot::a_file_system_without_direct_io_is_refused_and_nothing_is_left_on_it",
        dir,
        &format!(
            "unshare --map-root-user --mount sh -c \"mount -t ramfs none '{dir}' && exec $TEST\""
        ),
    ));
}

#[test]
fn fatal_says_why_and_ends_the_process_with_a_code_of_its_own() {
    if std::env::var_os(ALONE).is_some() {
        let main = |_| async { shards::fatal("the log cannot be written") };
        shards::run(config(2), main).unwrap().join().unwrap();
        unreachable!("fatal exits the process");
    }
    let name = "fatal_says_why_and_ends_the_process_with_a_code_of_its_own";
    let output = alone(&format!("boot::{name}"), "", "exec $TEST");
    assert_eq!(output.status.code(), Some(74));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("the log cannot be written"), "{said}");
}

#[test]
fn two_idle_shards_are_resident_in_less_than_30_mb() {
    if std::env::var_os(ALONE).is_some() {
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
    let name = "two_idle_shards_are_resident_in_less_than_30_mb";
    assert_passed(&alone(&format!("boot::{name}"), "", "exec $TEST"));
}
