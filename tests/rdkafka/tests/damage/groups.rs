//! Bit flips in a group coordinator snapshot. They may slow down loading but must never change a
//! committed offset.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use tailwater_client::Frame;

use crate::common::clients::Admin;
use crate::common::{self, Broker, Options, disk, eventually, raw};
use crate::{Flip, FlipCounts, flip};

const TOPIC: &str = "t";
const PARTITIONS: i32 = 4;
const GROUPS: usize = 40;
/// The number of offset commits: enough to trigger a group snapshot, with some commits after the
/// snapshot.
const COMMITS: usize = 90;
/// The size of each committed offset's metadata, just below the broker's limit of 4,096 bytes.
const METADATA_BYTES: usize = 4_000;

const OFFSET_COMMIT: i16 = 8;
const OFFSET_FETCH: i16 = 9;
const FIND_COORDINATOR: i16 = 10;

fn options(data: &Path) -> Options {
    Options::new(data)
        .flag("--shards", "1")
        .set("offsets.topic.num.partitions", "1")
}

fn group(number: usize) -> String {
    format!("group-{number}")
}

/// Returns the last committed offset of each of a group's partitions.
fn committed(number: usize) -> Vec<i64> {
    let last = (0..COMMITS).rev().find(|commit| commit % GROUPS == number);
    let last = last.expect("each group has one") as i64;
    (0..i64::from(PARTITIONS))
        .map(|partition| 10 * last + partition)
        .collect()
}

/// Fills a data directory with a group snapshot followed by more offset commits, then kills the
/// broker. Returns the snapshot's path.
pub(crate) fn fill(data: &Path) -> PathBuf {
    let broker = options(data).start();
    Admin::new(&broker.bootstrap()).create(TOPIC, PARTITIONS, &[]);
    let mut stream = broker.connect();
    let key = Frame::bare().text("group").end();
    eventually("a coordinator", || {
        let find = raw::request(FIND_COORDINATOR, 0, 1, &key);
        let response = raw::call(&mut stream, &find).expect("a response");
        (raw::i16_at(&response, 4) == 0).then_some(())
    });
    for number in 0..COMMITS {
        let request = commit(number);
        // Retry while the coordinator is still loading.
        eventually("a commit", || {
            let response = raw::call(&mut stream, &request).expect("a response");
            let errors =
                (0..4).map(|index| raw::i16_at(&response, 4 + 4 + 2 + 1 + 4 + 6 * index + 4));
            errors.clone().all(|error| error == 0).then_some(())
        });
    }
    let snapshot = eventually("a snapshot", || {
        let files = disk::files(data).into_iter();
        files.into_iter().find(|file| file.ends_with("snapshot"))
    });
    broker.kill();
    snapshot
}

/// Builds an OffsetCommit v2 request for all partitions of one group.
fn commit(number: usize) -> Vec<u8> {
    let body = Frame::bare().text(&group(number % GROUPS)).i32(-1);
    let body = body.text("").i64(-1).count(1).text(TOPIC).i32(PARTITIONS);
    let body = (0..PARTITIONS).fold(body, |body, partition| {
        let offset = 10 * number as i64 + i64::from(partition);
        let body = body.i32(partition).i64(offset);
        body.text(&"m".repeat(METADATA_BYTES))
    });
    raw::request(OFFSET_COMMIT, 2, 1, &body.end())
}

/// Fetches a group's offsets with OffsetFetch v1. Returns `None` while the coordinator is loading.
fn fetch(stream: &mut TcpStream, number: usize) -> Option<Vec<i64>> {
    let body = Frame::bare().text(&group(number)).count(1).text(TOPIC);
    let body = (0..PARTITIONS).fold(body.i32(PARTITIONS), Frame::i32).end();
    let request = raw::request(OFFSET_FETCH, 1, 1, &body);
    let response = raw::call(stream, &request).expect("a response");
    let mut at = 4 + 4 + 2 + TOPIC.len() + 4;
    let mut offsets = Vec::new();
    for _ in 0..PARTITIONS {
        let offset = i64::from_be_bytes(*response[at + 4..].first_chunk().expect("an offset"));
        let length = usize::try_from(raw::i16_at(&response, at + 12)).expect("metadata");
        at += 4 + 8 + 2 + length;
        if raw::i16_at(&response, at) != 0 {
            return None;
        }
        at += 2;
        offsets.push(offset);
    }
    Some(offsets)
}

/// Returns the committed offsets of all groups.
fn served(broker: &Broker) -> Vec<Vec<i64>> {
    let mut stream = broker.connect();
    let of_group = |number| eventually("offsets", || fetch(&mut stream, number));
    (0..GROUPS).map(of_group).collect()
}

/// Starts a broker on `data`. Returns the committed offsets of all groups and the broker's log.
fn start(data: &Path) -> (Vec<Vec<i64>>, String) {
    let log = data.with_extension("said");
    let broker = options(data)
        .log(&log, "warn,tailwater_broker=info")
        .start();
    let served = served(&broker);
    broker.kill();
    (served, fs::read_to_string(&log).expect("a log"))
}

fn all() -> Vec<Vec<i64>> {
    (0..GROUPS).map(committed).collect()
}

/// Asserts that the intact snapshot is loaded and all offsets are correct.
pub(crate) fn expect_all(copy: &Path) {
    common::verify(copy);
    let (served, said) = start(copy);
    assert_eq!(served, all());
    let read = said.contains("snapshot_bytes=") && !said.contains("snapshot_bytes=0");
    assert!(read, "no snapshot was read: {said}");
}

/// Flips one bit of the snapshot. Checks that the corruption is reported and no offset changes.
pub(crate) fn check_flip(at: &Flip, copy: &Path, tally: &mut FlipCounts) -> Result<(), String> {
    let damaged = copy.join(at.relative);
    flip(&damaged, at.position, at.mask);
    tally.flips += 1;
    let (status, verified) = common::run_verify(copy);
    let (served, said) = start(copy);
    let output = format!("verify: {verified}\nstart: {said}");
    if served != all() {
        return Err(format!(
            "fetched offsets differ from the committed ones: {output}"
        ));
    }
    let left_aside = said.contains("ignoring invalid snapshot");
    if status.success() && !left_aside {
        tally.not_live += 1;
        return if at.aimed {
            Err(format!("the corruption was not detected: {output}"))
        } else {
            Ok(())
        };
    }
    tally.detected += 1;
    let names = |output: &str| at.is_reported(output, &damaged, u64::MAX);
    if !names(&verified) || !names(&said) {
        return Err(format!("the report lacks the file and position: {output}"));
    }
    tally.named += 1;
    tally.contained += 1;
    Ok(())
}
