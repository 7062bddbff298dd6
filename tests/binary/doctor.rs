//! Runs the built `tailwater doctor` on the current machine.

use std::process::{Command, Output};

use tailwater_kit::{disk, scratch};

fn doctor(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tailwater"));
    let output = command.arg("doctor").args(arguments).output();
    output.expect("the command runs")
}

#[test]
fn doctor_reports_problems_without_changing_files() {
    let dir = scratch();
    std::fs::write(dir.path().join("something"), "of somebody").expect("written");
    let before = disk::contents(dir.path());
    let data = dir.path().to_str().expect("a path").to_owned();
    // No disk can satisfy this reserve, so the check fails on any machine.
    let output = doctor(&["--data-dir", &data, "--disk-reserve", "1000000TiB"]);
    let said = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{said}");
    let space = said.lines().find(|line| line.contains("free space"));
    assert!(
        space.is_some_and(|line| line.starts_with("problem")),
        "{said}"
    );
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("found"), "{message}");
    disk::assert_unaltered(dir.path(), &before);
}

#[test]
fn doctor_rejects_a_file_as_data_directory() {
    let dir = scratch();
    let file = dir.path().join("file");
    std::fs::write(&file, "").expect("written");
    let expected = format!("{} is not a directory", file.display());

    for data_dir in [file.clone(), file.join("data")] {
        let output = doctor(&["--data-dir", data_dir.to_str().expect("a path")]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains(&expected), "{message}");
    }
}

#[test]
fn json_output_lists_all_checks_and_matches_exit_code() {
    let dir = scratch();
    // `doctor` does not create a missing data directory; it checks the location where the directory
    // would be.
    let missing = dir.path().join("not/there");
    let missing = missing.to_str().expect("a path");
    let output = doctor(&["--json", "--data-dir", missing, "--shards", "1"]);
    let said = String::from_utf8_lossy(&output.stdout);
    let all: Vec<serde_json::Value> = serde_json::from_str(&said).expect("JSON");
    let verdict = |one: &serde_json::Value| one["status"].as_str().map(str::to_owned);
    let verdicts: Vec<String> = all.iter().filter_map(verdict).collect();
    assert!(
        verdicts.len() >= 15 && verdicts.len() == all.len(),
        "{said}"
    );
    let has_problem = verdicts.iter().any(|word| word == "problem");
    assert_eq!(output.status.code(), Some(i32::from(has_problem)), "{said}");
    // io_uring must be available, because other tests need it too.
    let rings = all.iter().find(|one| one["check"] == "io_uring");
    assert!(rings.is_some_and(|one| one["status"] == "ok"), "{said}");
    assert!(!dir.path().join("not").exists());
}
