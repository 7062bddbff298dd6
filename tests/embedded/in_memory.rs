//! The size limit and the cleanup of in-memory data.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tailwater::client::{ConfigChange, block_on};
use tailwater::{Broker, Engine};
use tailwater_kit::{binary, eventually, scratch};

use crate::process::memory_dirs;
use crate::support::{create_topic, in_memory, produce, produce_with, try_produce, values};

/// The size limit: a WAL of 32 MiB, a reserve of 4 MiB and 12 MiB for records.
const LIMIT_BYTES: u64 = 48 << 20;
const VALUE: &[u8] = &[b'x'; 500_000];

fn size_of(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |found| found.blocks() * 512),
    }
}

/// Produces until the broker rejects a record, and returns the bytes that it accepted.
fn fill(broker: &Broker, topic: &str) -> u64 {
    let mut accepted = 0;
    loop {
        match try_produce(broker, topic, 0, VALUE) {
            Ok(()) => accepted += VALUE.len() as u64,
            Err(error) => {
                let expected = "in-memory storage is full (the limit is 48 MiB)";
                assert!(error.to_string().contains(expected), "{error}");
                return accepted;
            }
        }
        assert!(accepted < LIMIT_BYTES, "the limit has no effect");
    }
}

pub(crate) fn limit_rejects_produce_until_space_is_freed(engine: Engine) {
    let builder = in_memory(engine).shards(1).in_memory_bytes(LIMIT_BYTES);
    let broker = builder.start().unwrap();
    let [dir] = <[PathBuf; 1]>::try_from(memory_dirs()).unwrap();
    let mut client = broker.client().unwrap();
    for topic in ["kept", "deleted", "expired"] {
        create_topic(&broker, topic);
    }
    produce(&broker, "kept", 0, "value");

    assert!(fill(&broker, "deleted") > 8 << 20);
    assert!(size_of(&dir) <= LIMIT_BYTES);
    assert_eq!(values(&broker, "kept", 0), ["value"]);
    block_on(client.delete_topic("deleted")).unwrap();
    produce_with(broker.client_config(), "expired", 0, VALUE).unwrap();

    fill(&broker, "expired");
    assert!(size_of(&dir) <= LIMIT_BYTES);
    let retention = ConfigChange::Set("retention.ms".to_owned(), "1".to_owned());
    block_on(client.alter_configs("expired", &[retention], false)).unwrap();
    // More than could have been left when the broker was full.
    for _ in 0..4 {
        produce_with(broker.client_config(), "kept", 1, VALUE).unwrap();
    }

    drop(broker);
    assert!(!dir.exists());
}

/// A `serve --in-memory` process, killed on drop.
struct Served {
    child: Child,
    data_dir: PathBuf,
}

impl Served {
    fn start(working_dir: &Path) -> Self {
        let mut command = Command::new(binary());
        command.args(["serve", "--in-memory", "--listen", "127.0.0.1:0"]);
        let command = command.current_dir(working_dir).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let banner = BufReader::new(child.stdout.take().unwrap()).lines();
        let data_dir = banner.map(Result::unwrap).find_map(|line| {
            let (path, _) = line.strip_prefix("  data")?.split_once(", in memory")?;
            Some(PathBuf::from(path.trim()))
        });
        let data_dir = data_dir.unwrap();
        Self { child, data_dir }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _status = self.child.wait();
    }
}

pub(crate) fn next_start_removes_data_of_killed_broker() {
    let working_dir = scratch();
    let mut running = Served::start(working_dir.path());
    let killed = Served::start(working_dir.path());
    let stale = killed.data_dir.clone();
    assert!(stale.join("root").exists());
    drop(killed);

    // The kernel may release the lock slightly after the process has exited.
    eventually("the stale directory is removed", || {
        drop(Broker::builder().in_memory().start().unwrap());
        (!stale.exists()).then_some(())
    });
    assert!(running.data_dir.join("root").exists());

    kill_process(Pid::from_child(&running.child), Signal::TERM).unwrap();
    assert!(running.child.wait().unwrap().success());
    assert!(!running.data_dir.exists());
    assert_eq!(std::fs::read_dir(working_dir.path()).unwrap().count(), 0);
}
