//! Encryption at rest in the real binary: what reaches the disk, the key sources, and
//! `tailwater keys`.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use tempfile::TempDir;

use crate::common::clients::{Admin, Producer, Record, consumer, produce_one, read_partition};
use crate::common::{Options, binary, disk, eventually, scratch};

const MARKER: &str = "confidential-marker";
const RECORDS: usize = 120;

/// Runs a command, and returns whether it succeeded and its output.
fn tailwater(arguments: &[&str]) -> (bool, String) {
    let done = Command::new(binary())
        .args(arguments)
        .output()
        .expect("the binary starts");
    let text = [done.stdout, done.stderr].concat();
    (
        done.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

#[track_caller]
fn assert_outcome(arguments: &[&str], succeeds: bool, message: &str) {
    let (succeeded, output) = tailwater(arguments);
    assert!(
        succeeded == succeeds && output.contains(message),
        "{output}"
    );
}

/// A scratch directory for keys and a data directory.
struct Host(TempDir);

impl Host {
    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn data(&self) -> PathBuf {
        self.path("data").into()
    }

    /// Generates a key file, and returns the value of `--encryption-key` for it.
    fn generate_key(&self, name: &str) -> String {
        assert_outcome(&["keys", "generate", &self.path(name)], true, "wrote");
        format!("file:{}", self.path(name))
    }

    fn options(&self, key: Option<&str>) -> Options {
        let options = Options::new(&self.data()).flag("--wal-size", "32MiB");
        match key {
            Some(key) => options.flag("--encryption-key", key),
            None => options,
        }
    }

    /// Asserts that startup fails with `message` and modifies nothing. Returns the output.
    fn assert_rejected(&self, options: &Options, message: &str) -> String {
        let before = disk::contents(&self.data());
        let (status, output) = options.refused();
        assert!(!status.success() && output.contains(message), "{output}");
        disk::assert_unaltered(&self.data(), &before);
        output
    }
}

/// Runs a program, and returns the kinds of the files whose paths it prints.
fn file_kinds(data: &Path, program: &str, arguments: &[&str]) -> BTreeSet<String> {
    let done = Command::new(program)
        .args(arguments)
        .current_dir(data)
        .output();
    let kind = |path: &str| match path.split('/').collect::<Vec<_>>()[1..] {
        [_, _, name] if name.ends_with(".1.log") => "compacted segment".to_owned(),
        [_, _, name] if name.ends_with(".log") => "segment".to_owned(),
        [first, _, "snapshot"] if first != "cluster" => "snapshot".to_owned(),
        ref parts => parts[0].to_owned(),
    };
    let paths = String::from_utf8(done.expect("the program starts").stdout);
    paths.expect("paths in UTF-8").lines().map(kind).collect()
}

fn record(number: usize) -> Record {
    // Every tenth is large enough to bypass the WAL.
    let repeats = if number.is_multiple_of(10) {
        8_000
    } else {
        200
    };
    Record {
        key: Some(format!("{MARKER}-{}", number % 20).into()),
        value: Some(format!("{number}{}", MARKER.repeat(repeats)).into()),
        headers: vec![(MARKER.to_owned(), None)],
        ..Record::default()
    }
}

/// Puts the marker in a topic name, records, a group name, and enough offset commits to cause a
/// snapshot.
fn write_marker(bootstrap: &str) {
    let configs = [("cleanup.policy", "compact"), ("segment.bytes", "1048576")];
    Admin::new(bootstrap).create(MARKER, 1, &configs);
    let group = consumer(bootstrap, &[("group.id", &MARKER.repeat(1_000))]);
    let mut offsets = TopicPartitionList::new();
    offsets
        .add_partition_offset(MARKER, 0, Offset::Offset(1))
        .expect("a valid offset");
    for _ in 0..80 {
        eventually("a commit", || group.commit(&offsets, CommitMode::Sync).ok());
    }
    // Only acks=1 uses the staging buffer.
    let producer = Producer::new(
        bootstrap,
        &[
            ("acks", "1"),
            ("enable.idempotence", "false"),
            ("batch.num.messages", "1"),
        ],
    );
    producer.send_all(MARKER, 1, &Vec::from_iter((0..RECORDS).map(record)));
}

/// Returns the kinds of files that contain the marker after a kill, or after recovery, compaction
/// and another kill.
fn files_with_marker(is_encrypted: bool, is_cluster_node: bool) -> BTreeSet<String> {
    let host = Host(scratch());
    let key = is_encrypted.then(|| host.generate_key("key"));
    let mut options = host
        .options(key.as_deref())
        .flag("--staging-dir", "data-dir")
        .set("offsets.topic.num.partitions", "1");
    if is_cluster_node {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let address = free.expect("a free port").to_string();
        options = options
            .flag("--node-id", "1")
            .flag("--voters", &format!("1@{address}"))
            .flag("--cluster-listen", &address);
    }
    let search = || file_kinds(&host.data(), "grep", &["-rlF", MARKER, "."]);
    let wait_for = |kind| {
        let kinds = || file_kinds(&host.data(), "find", &["-type", "f", "-size", "+0"]);
        eventually(kind, || {
            std::thread::sleep(std::time::Duration::from_millis(200));
            kinds().contains(kind).then_some(())
        });
    };
    let broker = options.start();
    write_marker(&broker.bootstrap());
    wait_for("snapshot");
    broker.kill();
    let mut found = search();
    let broker = options.start();
    wait_for("compacted segment");
    let from = Offset::Offset(RECORDS as i64 - 20);
    let read = read_partition(&broker.bootstrap(), MARKER, 0, from, 20);
    let expected = (RECORDS - 20..RECORDS).map(|number| record(number).value);
    assert!(
        read.into_iter()
            .map(|(_, record)| record.value)
            .eq(expected)
    );
    broker.kill();
    found.extend(search());
    if let Some(key) = key {
        assert_outcome(
            &["verify", &host.path("data"), "--encryption-key", &key],
            true,
            "no problems",
        );
    }
    found
}

#[test]
fn a_marker_is_in_no_file_after_kills_and_compaction() {
    // The four brokers wait for their log cleaners at the same time.
    let runs = [(true, false), (true, true), (false, false), (false, true)].map(
        |(is_encrypted, is_node)| {
            std::thread::spawn(move || files_with_marker(is_encrypted, is_node))
        },
    );
    let [standalone, node, plain_standalone, plain_node] =
        runs.map(|run| run.join()).map(Result::unwrap);
    assert_eq!(&standalone | &node, BTreeSet::new());
    assert_eq!(
        Vec::from_iter(&plain_standalone | &plain_node),
        [
            "checkpoint",
            "cluster",
            "compacted segment",
            "segment",
            "snapshot",
            "staging",
            "wal"
        ]
    );
}

#[test]
fn needs_the_right_key_before_and_after_rotation() {
    let host = Host(scratch());
    let old = host.generate_key("old");
    let new = host.generate_key("new");
    let data = host.path("data");
    assert_outcome(&["keys", "generate", &host.path("old")], false, "exists");
    let options = |key| {
        host.options(key)
            .flag("--shards", "1")
            .flag("--wal-dir", &host.path("wal"))
    };
    let broker = options(Some(&old)).start();
    let value = MARKER.repeat(10_000);
    produce_one(&broker.bootstrap(), "t", &value);
    broker.kill();
    assert!(file_kinds(host.0.path(), "grep", &["-rlF", MARKER, "."]).is_empty());
    host.assert_rejected(&options(None), "missing encryption key");
    host.assert_rejected(&options(Some(&new)), "wrong encryption key");
    assert_outcome(&["verify", &data], false, "missing encryption key");
    assert_outcome(
        &["doctor", "--data-dir", &data, "--encryption-key", &new],
        false,
        "wrong encryption key",
    );

    let rotate = [
        "keys",
        "rotate",
        "--data-dir",
        &data,
        "--encryption-key",
        &new,
        "--encryption-previous-key",
        &old,
    ];
    assert_outcome(&rotate, true, "rewrapped 2 keys");
    assert_outcome(&rotate, true, "rewrapped 0 keys");
    host.assert_rejected(&options(Some(&old)), "wrong encryption key");
    let command = format!("command:cat '{}' | cat", host.path("new"));
    let broker = options(Some(&command)).start();
    let read = read_partition(&broker.bootstrap(), "t", 0, Offset::Beginning, 1);
    assert!(read[0].1.value == Some(value.into()));
    assert_outcome(&rotate, false, "in use by another process");
}

#[test]
fn wrong_key_for_a_read_only_bucket_is_reported_before_a_data_directory_is_created() {
    let writer = Host(scratch());
    let reader = Host(scratch());
    let right = writer.generate_key("key");
    let wrong = reader.generate_key("key");
    let url = format!("file://{}", writer.path("bucket"));
    let options = writer.options(Some(&right)).flag("--remote-storage", &url);
    let _broker = options.flag("--remote-task-interval", "100ms").start();
    eventually("a metadata backup", || {
        tailwater(&["verify", &url, "--encryption-key", &right])
            .0
            .then_some(())
    });
    let data = reader.path("data");
    for command in ["serve", "doctor"] {
        let arguments = [command, "--read-only", &url, "--data-dir", &data];
        assert_outcome(&arguments, false, "set --encryption-key");
        let with_key = [&arguments[..], &["--encryption-key", &wrong]].concat();
        assert_outcome(&with_key, false, "needs the master key with ID");
    }
    let (_, report) = tailwater(&["doctor", "--read-only", &url, "--encryption-key", &right]);
    assert!(report.contains("can be read"), "{report}");
    reader
        .options(Some(&right))
        .flag("--read-only", &url)
        .start();
}

#[test]
fn invalid_key_source_is_rejected_without_being_shown() {
    let host = Host(scratch());
    for (source, message) in [
        ("hunter2", "expected file:PATH"),
        ("file:hunter2", "cannot read the key file"),
        ("file:/dev/zero", "32 random bytes"),
        ("env:hunter2", "is not set"),
        ("command:echo hunter2", "32 random bytes"),
        ("command:echo hunter2; exit 3", "exit status: 3"),
    ] {
        let output = host.assert_rejected(&host.options(Some(source)), message);
        assert!(!output.contains("hunter2"), "{output}");
    }
}

#[test]
fn secure_keeps_its_files_outside_an_encrypted_directory() {
    let host = Host(scratch());
    let mut options = host.options(Some(&host.generate_key("key")));
    options.flags.push("--secure".to_owned());
    host.assert_rejected(&options, "--secure-dir");
    options
        .flag("--secure-dir", &host.path("secrets"))
        .start()
        .kill();
    assert!(Path::new(&host.path("secrets/admin.password")).exists());
    assert!(!host.data().join("secure").exists());
}

#[test]
fn key_and_cloud_credentials_are_not_logged_or_inherited_by_services() {
    let host = Host(scratch());
    let key = tailwater(&["keys", "generate"]).1.trim().to_owned();
    let mut options = host
        .options(Some("env:MASTER_KEY"))
        .flag("--services", "console")
        .flag("--console", "127.0.0.1:0")
        .log(host.path("log").as_ref(), "debug");
    for name in [
        "MASTER_KEY",
        "AWS_SECRET_ACCESS_KEY",
        "AZURE_STORAGE_ACCOUNT_KEY",
    ] {
        options.environment.push((name.to_owned(), key.clone()));
    }
    let broker = options.start();
    let parent = format!("PPid:\t{}\n", broker.pid().as_raw_nonzero());
    let environment = eventually("the services process", || {
        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let read = |name| fs::read_to_string(process.path().join(name)).ok();
            let is_child =
                read("status")?.contains(&parent) && read("cmdline")?.contains("--supervised");
            read("environ").filter(|text| is_child && !text.is_empty())
        })
    });
    assert!(!environment.contains(&key));
    let log = fs::read_to_string(host.path("log")).expect("a log");
    assert!(log.contains("encryption at rest is enabled") && !log.contains(&key));
}
