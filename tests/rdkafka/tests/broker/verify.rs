//! `tailwater verify` must report the file and position of every flipped bit in data that is still
//! in use, and find no problems after a clean shutdown or a kill.

use std::fs;
use std::path::{Path, PathBuf};

use crate::common::clients::{Admin, Producer, Record};
use crate::common::{self, Options, disk, run_verify, scratch, verify};

/// Fills a data directory with segments, indexes, checkpoints and a WAL that holds the most recent
/// records.
fn filled(data: &Path, killed: bool) {
    let broker = Options::new(data).start();
    let bootstrap = broker.bootstrap();

    // The topic uses both shards, so that both WALs have batches.
    let configs = [("segment.bytes", "1048576"), ("shard.width", "2")];
    Admin::new(&bootstrap).create("t", 4, &configs);
    let producer = Producer::new(&bootstrap, &[("batch.num.messages", "20")]);
    let large = |n: u64| Record {
        value: Some(common::raw::Numbers(n + 1).bytes(8_000)),
        ..Record::default()
    };
    let records: Vec<_> = (0..1_000).map(large).collect();
    producer.send_all("t", 4, &records);
    if killed {
        broker.kill()
    } else {
        broker.stop_cleanly()
    }
}

/// Flips a bit of `file` at `position`, asserts that `verify` reports it, and restores the file.
fn is_found(data: &Path, file: &Path, position: usize) {
    let good = fs::read(file).expect("readable");
    disk::flip(file, position);
    let before = disk::contents(data);
    let (status, output) = run_verify(data);
    disk::assert_unaltered(data, &before);
    fs::write(file, good).expect("written");
    let name = file.display().to_string();
    assert!(
        !status.success(),
        "corruption at byte {position} of {name} was not detected:\n{output}"
    );
    let line = output.lines().find(|line| line.contains(&name));
    let line = line.unwrap_or_else(|| panic!("{name} was not reported:\n{output}"));
    let named: Option<usize> = line.split_once("at byte ").and_then(|(_, rest)| {
        rest.split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse()
            .ok()
    });
    let named = named.unwrap_or_else(|| panic!("no position: {line}"));
    // The reported position is the start of the enclosing header, WAL batch, record batch, or WAL
    // or index entry.
    assert!(
        named <= position,
        "byte {position} was reported at {named}: {line}"
    );
    assert!(!output.contains("panicked"), "{output}");
}

fn with_end(data: &Path, end: &str) -> Vec<PathBuf> {
    let files: Vec<_> = disk::files(data)
        .into_iter()
        .filter(|file| file.to_str().is_some_and(|name| name.ends_with(end)))
        .collect();
    assert!(!files.is_empty(), "no {end} in {:?}", disk::files(data));
    files
}

#[test]
fn a_directory_that_was_stopped_or_killed_is_clean() {
    for killed in [false, true] {
        let dir = scratch();
        filled(dir.path(), killed);
        let before = disk::contents(dir.path());
        verify(dir.path());
        disk::assert_unaltered(dir.path(), &before);
        // Verify again after another startup.
        Options::new(dir.path()).start().kill();
        verify(dir.path());
    }
}

#[test]
fn reports_bit_flips_in_root_segments_and_indexes() {
    let dir = scratch();
    filled(dir.path(), false);
    let data = dir.path();
    verify(data);
    is_found(data, &data.join("root"), 30);
    for segment in with_end(data, ".log").iter().take(2) {
        let length = length(segment);
        for position in [20, 61, length / 2, length - 1] {
            is_found(data, segment, position);
        }
    }
    let index = with_end(data, "index").remove(0);
    for position in [30, 4_096] {
        is_found(data, &index, position);
    }
    verify(data);
}

#[test]
fn reports_bit_flips_in_wal_after_kill() {
    let dir = scratch();
    filled(dir.path(), true);
    let data = dir.path();
    verify(data);
    for log in with_end(data, "1.wal") {
        // Corrupt the file header and the first WAL batches, which later batches prove durable.
        for position in [20, 4_096, 4_200] {
            is_found(data, &log, position);
        }
    }
    verify(data);
}

#[test]
fn reports_bit_flips_in_non_final_checkpoint() {
    let dir = scratch();
    let data = dir.path();
    let broker = Options::new(data)
        .flag("--wal-size", "32MiB")
        .flag("--wal-bypass-size", "1GiB")
        .start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create("t", 4, &[]);
    let producer = Producer::new(&bootstrap, &[("batch.num.messages", "100")]);
    let record = Record {
        value: Some(common::raw::Numbers(1).bytes(10_000)),
        ..Record::default()
    };
    // Write several times the WAL size, which forces checkpoints.
    for _ in 0..8 {
        producer.send_all("t", 4, &vec![record.clone(); 2_000]);
    }
    broker.stop_cleanly();
    verify(data);
    let files = with_end(&data.join("checkpoint"), "");
    let long = files.iter().filter(|file| length(file) > 12_288);
    let long: Vec<_> = long.collect();
    assert!(!long.is_empty(), "several checkpoints in a file");
    for checkpoint in long {
        // Corrupt the first checkpoint's header and body. Corruption in the last checkpoint would
        // look like a torn write.
        is_found(data, checkpoint, 4_100);
        is_found(data, checkpoint, 4_200);
    }
    verify(data);
}

fn length(file: &Path) -> usize {
    usize::try_from(fs::metadata(file).expect("the file exists").len()).expect("value fits")
}

#[test]
fn rejects_non_data_directory() {
    let dir = scratch();
    let (status, output) = run_verify(dir.path());
    assert!(!status.success());
    assert!(output.contains("is not a data directory"), "{output}");
    let (status, output) = run_verify(&dir.path().join("nowhere"));
    assert!(!status.success());
    assert!(output.contains("nowhere"), "{output}");
}

#[test]
fn reports_missing_objects_orphans_and_an_absent_backup_in_a_bucket() {
    let bucket = scratch();
    let url = PathBuf::from(format!("file://{}", bucket.path().display()));
    let assert_fails_with = |expected: &[&str]| {
        let (status, output) = run_verify(&url);
        assert_eq!(status.code(), Some(1), "{output}");
        assert!(
            expected.iter().all(|text| output.contains(text)),
            "{output}"
        );
    };
    assert_fails_with(&["check the URL"]);

    // The segments of this bucket are intact, but its backup is left out.
    for line in include_str!("../../../../src/tiered/tests/tiered/golden_unencrypted.txt").lines() {
        let (name, hex) = line.split_once(' ').unwrap();
        if name.contains("/metadata/") {
            continue;
        }
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let path = bucket.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(
            path,
            (0..hex.len()).step_by(2).map(byte).collect::<Vec<_>>(),
        )
        .unwrap();
    }
    assert_fails_with(&[
        "3 segments with 6 record batches",
        "0 orphaned",
        "1 problem found",
    ]);

    let piece = with_end(bucket.path(), "0.log").remove(0);
    fs::rename(&piece, piece.ancestors().nth(3).unwrap().join("stray")).unwrap();
    assert_fails_with(&["0.log is missing", "1 orphaned object", "2 problems found"]);
}

#[test]
fn lists_partitions_without_objects_in_a_bucket() {
    let dir = scratch();
    let bucket = scratch();
    let url = format!("file://{}", bucket.path().display());
    let broker = Options::new(dir.path())
        .flag("--remote-storage", &url)
        .flag("--remote-task-interval", "100ms")
        .start();
    let admin = Admin::new(&broker.bootstrap());
    admin.create("local", 1, &[]);
    admin.create("table", 2, &[("cleanup.policy", "compact")]);
    // Repeats until the metadata backup names the topics.
    let mut results = std::iter::repeat_with(|| run_verify(&PathBuf::from(&url))).take(1_000);
    let (status, output) = results
        .find(|(_, output)| output.contains("topic table has no objects for 2 partitions: 0, 1"))
        .expect("the partitions are listed");
    assert!(status.success(), "{output}");
    assert!(!output.contains("topic local"), "{output}");
}
