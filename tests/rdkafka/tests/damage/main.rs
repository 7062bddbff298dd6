//! Flips bits in every type of file in a real data directory. Each flip must be detected, reported
//! with its file, position and partition, contained to the affected data, and never served.
//!
//! A broker is killed while in use. For each flip, the test corrupts a copy of its data directory,
//! runs `tailwater verify`, starts a broker and reads every partition. Each read must return the
//! original bytes or an error.
//!
//! Flips target live bytes, because corruption elsewhere need not be detected. One extra flip per
//! file type hits a random position: it may have no effect, but any effect must be reported.
//!
//! `cargo test -p tailwater-rdkafka --test damage -- --flips 60` sets the number of flips per file
//! type, and `--seed` selects other positions. The default run is short, to keep `cargo test` fast.
//! The test then runs again with encryption at rest, and a quarter of the flips.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout
)]

mod encryption;
mod groups;
mod live_ranges;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use common::clients::Admin;
use common::raw::{self, Numbers};
use common::{Options, disk, scratch};
use tailwater_rdkafka as common;

const TOPIC: &str = "t";
const PARTITIONS: i32 = 4;
/// The largest value plus the overhead of its record batch and WAL batch.
const UNIT_BYTES_MAX: u64 = 40_000 + 4_096;

/// The outcome counts for the flips in one type of file.
#[derive(Debug, Default)]
struct FlipCounts {
    flips: usize,
    detected: usize,
    named: usize,
    contained: usize,
    not_live: usize,
    failed_startups: usize,
    offline_partitions: usize,
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let value = |name: &str| {
        let at = arguments.iter().position(|a| a == name)?;
        arguments.get(at + 1)?.parse::<u64>().ok()
    };
    if arguments.iter().any(|a| a == "--list") {
        return;
    }
    let flips = value("--flips").unwrap_or(4);
    let seed = value("--seed").unwrap_or(1);
    let dir = scratch();
    let data = dir.path().join("data");
    let closed = fill(&data);
    common::verify(&data);
    let copy = dir.path().join("copy");
    copy_dir(&data, &copy);
    let (expected, _) = start(&copy);
    let expected = expected.expect("the broker starts on the intact directory");
    assert!(expected.values().all(|(b, e)| *e == 0 && !b.is_empty()));
    let mut rounds = TestRun {
        flips,
        numbers: Numbers(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
        failures: Vec::new(),
    };
    println!(
        "seed {seed}: flips, detected, reported, contained, not live; failed startups, offline partitions"
    );
    for (kind, files) in live_ranges::live(&data, &closed) {
        rounds.inject(&data, &copy, kind, &files, |flip, tally| {
            flip.run(&copy, &expected, kind, tally)
        });
    }
    if encryption::is_enabled() {
        rounds.inject(
            &data,
            &copy,
            "key",
            &encryption::key_copies(&data),
            |flip, tally| flip.run(&copy, &expected, "key", tally),
        );
    }
    let data = dir.path().join("groups");
    let snapshot = groups::fill(&data);
    copy_dir(&data, &copy);
    groups::expect_all(&copy);
    let files = vec![live_ranges::snapshot(&snapshot)];
    rounds.inject(&data, &copy, "snapshot", &files, |flip, tally| {
        groups::check_flip(flip, &copy, tally)
    });
    assert!(rounds.failures.is_empty(), "{:#?}", rounds.failures);
    println!("no corrupt data was served, and every flip in live data was reported");
    if !encryption::is_enabled() {
        encryption::run_again(flips.div_ceil(4), seed);
    }
}

/// The state of a test run: flips per file type, the random generator and the failures so far.
struct TestRun {
    flips: u64,
    numbers: Numbers,
    failures: Vec<String>,
}

impl TestRun {
    /// Flips bits in files of one type, each in a fresh copy of the directory, and prints the
    /// outcome counts.
    fn inject(
        &mut self,
        data: &Path,
        copy: &Path,
        kind: &str,
        files: &live_ranges::Live,
        check_flip: impl Fn(&Flip, &mut FlipCounts) -> Result<(), String>,
    ) {
        assert!(!files.is_empty(), "no {kind} file has live data");
        let numbers = &mut self.numbers;
        let mut tally = FlipCounts::default();
        for number in 0..=self.flips {
            let (file, ranges) = pick(files, numbers);
            let aimed = number < self.flips;
            let position = if aimed {
                let range = pick(ranges, numbers);
                range.start + numbers.below(range.end - range.start)
            } else {
                numbers.below(fs::metadata(file).expect("the file exists").len())
            };
            let flip = Flip {
                relative: file
                    .strip_prefix(data)
                    .expect("the path is inside the directory"),
                position,
                mask: 1u8 << numbers.below(8),
                aimed,
            };
            copy_dir(data, copy);
            if let Err(what) = check_flip(&flip, &mut tally) {
                let output = format!("{kind}: {flip:?}: {what}");
                println!("{output}");
                self.failures.push(output);
            }
        }
        println!(
            "{kind}: {}, {}, {}, {}, {}; {}, {}",
            tally.flips,
            tally.detected,
            tally.named,
            tally.contained,
            tally.not_live,
            tally.failed_startups,
            tally.offline_partitions
        );
    }
}

fn pick<'a, T>(of: &'a [T], numbers: &mut Numbers) -> &'a T {
    &of[usize::try_from(numbers.below(of.len() as u64)).expect("value fits")]
}

/// Fills a data directory with closed segments and their indexes, several checkpoints, and an
/// active WAL that has already recycled files. Returns the indexes of the segments that were closed
/// at the last clean shutdown; later data may also be in the WAL.
fn fill(data: &Path) -> Vec<PathBuf> {
    let broker = options(data).start();
    Admin::new(&broker.bootstrap()).create(TOPIC, PARTITIONS, &[("segment.bytes", "1048576")]);
    produce(&broker, 600);
    broker.stop_cleanly();
    let is_index = |file: &PathBuf| file.to_string_lossy().ends_with(".index");
    let whole = disk::files(data).into_iter().filter(is_index).collect();
    let broker = options(data).start();
    produce(&broker, 800);
    broker.kill();
    whole
}

fn produce(broker: &common::Broker, batches: i32) {
    let mut stream = broker.connect();
    let mut numbers = Numbers(7);
    for number in 0..batches {
        let length = 10_000 + numbers.below(30_000);
        let value = numbers.bytes(usize::try_from(length).expect("value fits"));
        let produce = raw::produce(TOPIC, number % PARTITIONS, -1, &raw::batch(&value));
        let response = raw::call(&mut stream, &produce).expect("a response");
        assert_eq!(raw::produce_error(&response, TOPIC), 0);
    }
}

fn options(data: &Path) -> Options {
    Options::new(data)
        .flag("--wal-size", "32MiB")
        // A third of the batches are this large.
        .flag("--wal-bypass-size", "30000")
        .flag("--shards", "1")
}

/// Per partition, the fetched batches and the error code that ended the read.
type Served = BTreeMap<i32, (Vec<u8>, i16)>;

fn served(broker: &common::Broker) -> Served {
    let mut stream = broker.connect();
    let read = |partition| {
        let mut all = Vec::new();
        let mut offset = 0;
        loop {
            let request = raw::fetch(TOPIC, partition, offset, 0);
            let response = raw::call(&mut stream, &request).expect("a response");
            let error = raw::fetch_error(&response, TOPIC);
            // The error code is followed by the high watermark, last stable offset, aborted
            // transactions and records length.
            let at = 4 + 4 + 4 + 2 + TOPIC.len() + 4 + 4 + 2 + 8 + 8 + 4 + 4;
            let records = response.get(at..).unwrap_or_default();
            if error != 0 || records.is_empty() {
                return (partition, (all, error));
            }
            for batch in tailwater_record::batches(records) {
                let batch = batch.expect("a whole batch");
                offset = batch.header.next_offset();
                all.extend_from_slice(&records[batch.range]);
            }
        }
    };
    (0..PARTITIONS).map(read).collect()
}

/// Replaces `to` with an independent copy of `from`, keeping sparse files sparse.
fn copy_dir(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let copied = Command::new("cp")
        .args(["-r", "--sparse=always"])
        .arg(from)
        .arg(to)
        .status();
    assert!(copied.expect("cp runs").success());
}

#[derive(Debug)]
struct Flip<'a> {
    relative: &'a Path,
    position: u64,
    mask: u8,
    /// Whether the flip targets a live byte, whose corruption must be detected.
    aimed: bool,
}

impl Flip<'_> {
    fn run(
        &self,
        copy: &Path,
        expected: &Served,
        kind: &str,
        tally: &mut FlipCounts,
    ) -> Result<(), String> {
        let damaged = copy.join(self.relative);
        flip(&damaged, self.position, self.mask);
        tally.flips += 1;
        let (status, said) = common::run_verify(copy);
        let (served, log) = start(copy);
        let output = format!("verify: {said}\nstart: {log}");
        if output.contains("panicked") {
            return Err(format!("the broker or verify panicked: {output}"));
        }
        let mut touched = Vec::new();
        match &served {
            None => tally.failed_startups += 1,
            Some(served) => {
                for (partition, (bytes, error)) in served {
                    let (whole, _) = &expected[partition];
                    if !whole.starts_with(bytes) {
                        return Err(format!(
                            "partition {partition} served data that was never produced"
                        ));
                    }
                    if bytes.len() < whole.len() {
                        touched.push((*partition, *error));
                    }
                }
            }
        }
        let out_of_service = touched.iter().filter(|(_, error)| *error != 0);
        tally.offline_partitions += out_of_service.count();
        let costs = served.is_none() || !touched.is_empty();
        if status.success() && !costs {
            tally.not_live += 1;
            return if self.aimed {
                Err(format!("the corruption was not detected: {output}"))
            } else {
                Ok(())
            };
        }
        tally.detected += 1;
        let reach = match kind {
            "root" | "checkpoint" => u64::MAX,
            _ => UNIT_BYTES_MAX,
        };
        if !self.is_reported(&output, &damaged, reach) {
            return Err(format!("the report lacks the file and position: {output}"));
        }
        for (partition, error) in &touched {
            let names = [format!("-{partition} "), format!("/{partition}/")];
            if *error == 0 || !names.iter().any(|name| output.contains(name)) {
                return Err(format!(
                    "partition {partition} ends early with error {error} but was not reported: {output}"
                ));
            }
        }
        tally.named += 1;
        // Each produce had its own WAL batch, so corruption of a record batch, a WAL batch or an
        // entry in a WAL batch affects at most one partition.
        let most = match kind {
            "root" | "checkpoint" => usize::try_from(PARTITIONS).expect("value fits"),
            "index" | "key" => 0,
            _ => 1,
        };
        if touched.len() > most || (served.is_none() && !matches!(kind, "root" | "checkpoint")) {
            return Err(format!(
                "the corruption was not contained: {touched:?} {output}"
            ));
        }
        tally.contained += 1;
        Ok(())
    }

    /// Returns whether the output names the corrupted file and a position that is at or before the
    /// flip and less than `reach` bytes from it. That position is the start of the enclosing WAL
    /// batch, record batch, WAL or index entry, or checkpoint record.
    fn is_reported(&self, output: &str, damaged: &Path, reach: u64) -> bool {
        let name = format!("{} is corrupt at byte ", damaged.display());
        output.match_indices(&name).any(|(at, name)| {
            let digits = output[at + name.len()..].split(|c: char| !c.is_ascii_digit());
            let named = digits
                .into_iter()
                .next()
                .and_then(|d| d.parse::<u64>().ok());
            let before = named.and_then(|named| self.position.checked_sub(named));
            before.is_some_and(|before| before < reach)
        })
    }
}

fn flip(file: &Path, position: u64, mask: u8) {
    let file = File::options()
        .read(true)
        .write(true)
        .open(file)
        .expect("writable");
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).expect("a byte");
    file.write_all_at(&[byte[0] ^ mask], position)
        .expect("flipped");
}

/// Starts a broker, reads everything and kills it. Returns the fetched data (`None` if startup
/// failed) and the broker's output.
fn start(data: &Path) -> (Option<Served>, String) {
    let log: PathBuf = data.with_extension("said");
    let options = options(data).log(&log, "warn");
    let said = || fs::read_to_string(&log).expect("a log");
    // A failed startup is expected here, so suppress the panic output.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let broker = std::panic::catch_unwind(|| options.start());
    std::panic::set_hook(hook);
    let Ok(broker) = broker else {
        return (None, said());
    };
    let served = served(&broker);
    let block = broker.block.clone();
    broker.kill();
    (Some(served), block + &said())
}
