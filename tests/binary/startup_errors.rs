//! Startup errors. Each must print one clear message, exit with a nonzero status and leave all
//! files unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};
use tempfile::TempDir;

use tailwater_kit::disk::{self, assert_unaltered, contents, header};
use tailwater_kit::produce_one;
use tailwater_kit::{Options, eventually, finish, lines_without_cpu_warnings, scratch};

/// A scratch directory containing a data directory from a cleanly stopped broker.
struct UsedDataDir {
    dir: TempDir,
    data: PathBuf,
}

impl UsedDataDir {
    fn new() -> Self {
        Self::with(|options, _| options)
    }

    fn with(change: impl FnOnce(Options, &Path) -> Options) -> Self {
        let dir = scratch();
        let data = dir.path().join("data");
        let broker = change(Options::new(&data), dir.path()).start();
        produce_one(&broker.bootstrap(), "t", "a value");
        broker.stop_cleanly();
        Self { dir, data }
    }

    fn options(&self) -> Options {
        Options::new(&self.data)
    }

    /// Asserts that startup with `options` fails with a message containing all of `says`, and
    /// changes nothing in the scratch directory.
    fn assert_startup_fails(&self, options: &Options, says: &[&str]) {
        assert_startup_fails(self.dir.path(), options.command("127.0.0.1:0"), says);
    }

    /// Asserts that a normal startup still works after the failed ones.
    fn still_serves(&self) {
        let broker = self.options().start();
        assert_eq!(produce_one(&broker.bootstrap(), "t", "another").0, 0);
        broker.stop_cleanly();
    }
}

fn assert_startup_fails(dir: &Path, command: Command, says: &[&str]) {
    let before = contents(dir);
    assert_single_error_line(finish(command), says);
    assert_unaltered(dir, &before);
}

fn assert_single_error_line((status, output): (ExitStatus, String), says: &[&str]) {
    assert!(
        status.code().is_some_and(|code| code > 0),
        "{status}: {output}"
    );
    let own = lines_without_cpu_warnings(&output);
    assert_eq!(own.len(), 1, "{output}");
    assert!(own[0].starts_with("tailwater: "), "{output}");
    for word in says {
        assert!(output.contains(word), "{word:?} is missing in: {output}");
    }
}

#[test]
fn rejects_corrupt_root_file() {
    let used = UsedDataDir::new();
    let root = used.data.join("root");
    let good = fs::read(&root).expect("a root file");
    for position in [0, header::VERSION, 24, 45, 60, 2_000, header::CRC + 3] {
        disk::flip(&root, position);
        used.assert_startup_fails(&used.options(), &["root", "is corrupt"]);
        disk::flip(&root, position);
    }
    for bytes in [&good[..0], &good[..100], &vec![0; good.len()]] {
        fs::write(&root, bytes).expect("written");
        used.assert_startup_fails(&used.options(), &["root", "is corrupt"]);
    }
    fs::write(&root, &good).expect("written");
    used.still_serves();
}

#[test]
fn rejects_root_file_with_newer_format() {
    let used = UsedDataDir::new();
    let root = used.data.join("root");
    let good = fs::read(&root).expect("a root file");
    disk::patch_header(&root, header::INCOMPATIBLE, 0b1000_0000);
    used.assert_startup_fails(&used.options(), &["root", "feature bit 7"]);
    fs::write(&root, &good).expect("written");
    disk::patch_header(&root, header::VERSION, 99);
    used.assert_startup_fails(&used.options(), &["root", "format version 99"]);
    fs::write(&root, &good).expect("written");
    used.still_serves();
}

#[test]
fn rejects_foreign_directory() {
    let used = UsedDataDir::new();
    let root = used.data.join("root");
    let good = fs::read(&root).expect("a root file");
    fs::remove_file(&root).expect("removed");
    used.assert_startup_fails(&used.options(), &["no root file", "not empty"]);
    fs::write(&root, &good).expect("written");

    let photos = used.dir.path().join("photos");
    fs::create_dir(&photos).expect("made");
    fs::write(photos.join("cat.jpg"), b"a cat").expect("written");
    used.assert_startup_fails(&Options::new(&photos), &["photos", "cat.jpg"]);
    used.assert_startup_fails(&Options::new(&photos.join("cat.jpg")), &["cat.jpg"]);

    let kafkas = used.dir.path().join("kafka-logs");
    fs::create_dir(&kafkas).expect("made");
    fs::write(kafkas.join(".lock"), b"").expect("written");
    fs::write(kafkas.join("meta.properties"), b"version=1\n").expect("written");
    used.assert_startup_fails(&Options::new(&kafkas), &["kafka-logs", "a Kafka broker"]);
    used.still_serves();
}

#[test]
fn rejects_mismatched_node_id() {
    let used = UsedDataDir::new();
    used.assert_startup_fails(&used.options().flag("--node-id", "7"), &["node", "1", "7"]);
    used.still_serves();
}

#[test]
fn rejects_missing_wal() {
    let used = UsedDataDir::new();
    // Kill the broker, so that some data exists only in the WAL.
    let broker = used.options().start();
    produce_one(
        &broker.bootstrap(),
        "t",
        "a value that was not checkpointed",
    );
    broker.kill();
    let wal = used.data.join("wal");
    let aside = used.dir.path().join("aside");
    fs::rename(&wal, &aside).expect("moved");
    used.assert_startup_fails(&used.options(), &["wal", "missing"]);
    fs::create_dir(&wal).expect("made");
    used.assert_startup_fails(&used.options(), &["wal", "no WAL"]);
    fs::remove_dir(&wal).expect("removed");
    fs::rename(&aside, &wal).expect("moved back");
    let broker = used.options().start();
    assert_eq!(produce_one(&broker.bootstrap(), "t", "another"), (0, 2));
}

#[test]
fn rejects_mismatched_wal_directory() {
    let with_wal = |options: Options, dir: &Path| {
        options.flag("--wal-dir", dir.join("wal").to_str().expect("text"))
    };
    let used = UsedDataDir::with(with_wal);
    let other = UsedDataDir::with(with_wal);
    let wal_dir = |path: &Path| {
        used.options()
            .flag("--wal-dir", path.to_str().expect("text"))
    };
    used.assert_startup_fails(&used.options(), &["wal"]);
    used.assert_startup_fails(&wal_dir(&used.dir.path().join("elsewhere")), &["elsewhere"]);
    let empty = used.dir.path().join("empty");
    fs::create_dir(&empty).expect("made");
    used.assert_startup_fails(&wal_dir(&empty), &["empty"]);
    let others_before = contents(other.dir.path());
    used.assert_startup_fails(&wal_dir(&other.dir.path().join("wal")), &["wal"]);
    assert_unaltered(other.dir.path(), &others_before);
    wal_dir(&used.dir.path().join("wal")).start().stop_cleanly();

    // A data directory with an internal WAL cannot be started with an external one.
    let inside = UsedDataDir::new();
    let outside = inside.dir.path().join("outside");
    let reported = inside
        .options()
        .flag("--wal-dir", outside.to_str().expect("text"));
    inside.assert_startup_fails(&reported, &["outside"]);
    inside.still_serves();
}

#[test]
fn rejects_second_process_on_same_directory() {
    let dir = scratch();
    let data = dir.path().join("data");
    let mut first = Options::new(&data).start();
    produce_one(&first.bootstrap(), "t", "a value");
    // Wait until the first broker has finished preallocating WAL files in the background.
    let written = || {
        let io = fs::read_to_string(format!("/proc/{}/io", first.pid().as_raw_nonzero()));
        let io = io.expect("the broker's I/O statistics");
        let line = io.lines().find(|line| line.starts_with("write_bytes"));
        line.expect("a write_bytes line").to_owned()
    };
    eventually("the first broker stops writing", || {
        let before = written();
        std::thread::park_timeout(std::time::Duration::from_millis(300));
        (written() == before).then_some(())
    });
    assert_startup_fails(
        &data,
        Options::new(&data).command("127.0.0.1:0"),
        &["in use by another process"],
    );
    assert!(first.is_running());
    assert_eq!(produce_one(&first.bootstrap(), "t", "another"), (0, 1));
    first.stop_cleanly();
}

#[test]
fn banner_reports_wait_for_directory_lock() {
    let used = UsedDataDir::new();
    let lock = fs::File::open(used.data.join("lock")).expect("a lock file");
    lock.lock().expect("locked");
    let holder = std::thread::spawn(move || {
        std::thread::park_timeout(std::time::Duration::from_millis(3_000));
        drop(lock);
    });
    let broker = used.options().start();
    holder.join().expect("the thread finishes");
    assert!(broker.block.contains("; waited "), "{}", broker.block);
    broker.stop_cleanly();
}

#[test]
fn unusable_staging_dir_is_reported_and_produce_still_works() {
    let used = UsedDataDir::new();
    let broker = used.options().flag("--staging-dir", "/proc").start();
    let says = "staging   none: acks=1 waits for the WAL write";
    assert!(broker.block.contains(says), "{}", broker.block);
    assert_eq!(produce_one(&broker.bootstrap(), "t", "another"), (0, 1));
    broker.stop_cleanly();
}

#[test]
fn rejects_address_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = taken.local_addr().expect("an address").to_string();
    let used = UsedDataDir::new();
    assert_startup_fails(
        used.dir.path(),
        used.options().command(&address),
        &["cannot listen", &address, "another port"],
    );
    used.still_serves();
    let new = Options::new(&used.dir.path().join("new"));
    assert_startup_fails(
        used.dir.path(),
        new.command(&address),
        &["cannot listen", &address],
    );
}

#[test]
fn rejects_file_system_without_direct_io() {
    let dir = scratch();
    let data = dir.path().join("data");
    let ram = dir.path().join("ram");
    fs::create_dir(&ram).expect("made");
    // The mount disappears with its namespace, so the script lists its contents before exiting.
    let script =
        r#"mount -t ramfs ramfs "$0" && "$@"; status=$?; find "$0" -mindepth 1 >&2; exit $status"#;
    let ram_name = ram.to_str().expect("text");
    let in_namespace = [
        "unshare",
        "--map-root-user",
        "-m",
        "sh",
        "-c",
        script,
        ram_name,
    ];
    let on_ram = Options::new(&ram).wrapped(&in_namespace, "127.0.0.1:0");
    assert_startup_fails(dir.path(), on_ram, &[ram_name, "O_DIRECT"]);
    let wal_on_ram = Options::new(&data).flag("--wal-dir", ram_name);
    assert_startup_fails(
        dir.path(),
        wal_on_ram.wrapped(&in_namespace, "127.0.0.1:0"),
        &[ram_name, "O_DIRECT"],
    );
}

#[test]
fn explicit_uring_engine_fails_when_io_uring_is_blocked() {
    let used = UsedDataDir::new();
    for errno in [libc::ENOSYS, libc::EPERM] {
        let before = contents(used.dir.path());
        let options = used.options().flag("--engine", "uring");
        let command = options.command("127.0.0.1:0");
        // A seccomp filter applies to the calling thread and the processes that it spawns.
        let ended = std::thread::spawn(move || {
            apply_filter(&without_io_uring(errno)).expect("a filter");
            finish(command)
        });
        let says = "a seccomp filter forbids io_uring";
        assert_single_error_line(ended.join().expect("no panic"), &[says]);
        assert_unaltered(used.dir.path(), &before);
    }
    used.still_serves();
}

fn without_io_uring(errno: i32) -> BpfProgram {
    let calls = [
        libc::SYS_io_uring_setup,
        libc::SYS_io_uring_enter,
        libc::SYS_io_uring_register,
    ];
    let rules: BTreeMap<_, _> = calls.map(|call| (call, Vec::new())).into();
    let errno = SeccompAction::Errno(u32::try_from(errno).expect("positive"));
    let arch = std::env::consts::ARCH
        .try_into()
        .expect("a supported architecture");
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, errno, arch).expect("a filter");
    filter.try_into().expect("a program")
}

#[test]
fn explicit_engine_fails_with_low_memlock_limit() {
    let used = UsedDataDir::new();
    let limited = [
        "prlimit",
        "--memlock=65536:65536",
        "setpriv",
        "--bounding-set=-ipc_lock,-sys_resource",
        "--inh-caps=-ipc_lock,-sys_resource",
    ];
    let options = used.options().flag("--engine", "glommio");
    let command = options.wrapped(&limited, "127.0.0.1:0");
    assert_startup_fails(
        used.dir.path(),
        command,
        &["locked memory", "65536", "RLIMIT_MEMLOCK"],
    );
    used.still_serves();
}

#[test]
fn rejects_unavailable_cpus() {
    let used = UsedDataDir::new();
    used.assert_startup_fails(
        &used.options().flag("--cpus", "4000"),
        &["cpus", "CPU 4000"],
    );
    used.assert_startup_fails(
        &used.options().flag("--cpus", "0,0"),
        &["cpus", "at most once"],
    );
    let none = ["taskset", "-c", "0"];
    let command = used
        .options()
        .flag("--cpus", "1")
        .wrapped(&none, "127.0.0.1:0");
    assert_startup_fails(used.dir.path(), command, &["CPU 1"]);
}

#[test]
fn rejects_spinning_shards_sharing_a_cpu() {
    let used = UsedDataDir::new();
    let spins = |cpus: Option<&str>, shards: &str| {
        let options = used.options().flag("--poll", "spin");
        let options = match cpus {
            Some(cpus) => options.flag("--cpus", cpus),
            None => options,
        };
        options.flag("--shards", shards)
    };
    let says = ["shards", "poll spin", "its own CPU"];
    used.assert_startup_fails(&spins(None, "256"), &says);
    used.assert_startup_fails(&spins(Some("0"), "2"), &says);
    // Shards that park when idle may share a CPU.
    let broker = used
        .options()
        .flag("--cpus", "0")
        .flag("--shards", "2")
        .start();
    broker.stop_cleanly();
    used.still_serves();
}

#[test]
fn rejects_insufficient_open_file_limit() {
    let used = UsedDataDir::new();
    let limited = |files: &str, options: &Options| {
        let nofile = format!("--nofile={files}:{files}");
        options.wrapped(&["prlimit", &nofile], "127.0.0.1:0")
    };
    assert_startup_fails(
        used.dir.path(),
        limited("200", &used.options()),
        &["max.connections", "open file limit of 200", "too low"],
    );
    used.still_serves();
}

#[test]
fn rejects_unknown_keys() {
    let used = UsedDataDir::new();
    used.assert_startup_fails(
        &used.options().set("num.partition", "3"),
        &["num.partition`", "--set", "`num.partitions`"],
    );
    used.assert_startup_fails(
        &used.options().set("nonsense", "3"),
        &["unknown key `nonsense`"],
    );
    used.assert_startup_fails(
        &used.options().flag("--set", "num.partitions"),
        &["KEY=VALUE"],
    );
    let mut options = used.options();
    options
        .environment
        .push(("TAILWATER_DATA_DIRR".to_owned(), "x".to_owned()));
    used.assert_startup_fails(&options, &["TAILWATER_DATA_DIRR", "`data-dir`"]);

    let file = used.dir.path().join("file.toml");
    let with_file = used
        .options()
        .flag("--config", file.to_str().expect("text"));
    used.assert_startup_fails(&with_file, &["file.toml"]);
    for (text, says) in [
        ("node_id = 3", "`node-id`"),
        ("num.partition = 3", "`num.partitions`"),
        ("listen = ", "TOML"),
        ("cpus = [0]", "cpus"),
    ] {
        fs::write(&file, text).expect("written");
        used.assert_startup_fails(&with_file, &["file.toml", says]);
    }
}

#[test]
fn rejects_invalid_values() {
    let used = UsedDataDir::new();
    for (flag, value, says) in [
        ("--wal-size", "1MiB", "at least 32 MiB"),
        ("--wal-size", "much", "256MiB"),
        ("--wal-batch-size", "1KiB", "from 16KiB to 512KiB"),
        ("--wal-max-in-flight", "0", "from 1 to 4"),
        ("--wal-bypass-size", "4KiB", "at least 8KiB"),
        ("--memory", "1KiB", "at least 32 MiB"),
        ("--disk-reserve", "-1", "size"),
        ("--node-id", "x", "whole number"),
        ("--node-id", "-1", "whole number"),
        ("--shards", "0", "from 1 to 256"),
        ("--shards", "1000", "from 1 to 256"),
        ("--poll", "fast", "park, adaptive, spin"),
        ("--spin-us", "0", "whole number"),
        ("--engine", "tokio", "glommio, uring, epoll"),
        ("--advertise", "here", "HOST:PORT"),
        ("--advertise", "SSL://h:9092", "no listener is named SSL"),
        ("--advertise", "0.0.0.0:9092", "no client can connect"),
        (
            "--advertise",
            "broker one:9092",
            "`broker one` contains ` `",
        ),
        ("--advertise", "::1", "`[::1]:9092`"),
        ("--advertise", "h:99999", "from 0 to 65535"),
        ("--admin", "nowhere.invalid:9644", "cannot be resolved"),
        ("--admin", ":9644", "0.0.0.0"),
    ] {
        // Use `--flag=value`, so that the value can start with a dash.
        let mut options = used.options().flag(flag, value);
        options.flags.truncate(options.flags.len() - 2);
        options.flags.push(format!("{flag}={value}"));
        used.assert_startup_fails(&options, &[&flag[2..], says]);
    }
    assert_startup_fails(
        used.dir.path(),
        used.options().command("nowhere"),
        &["listen", "HOST:PORT"],
    );
    assert_startup_fails(
        used.dir.path(),
        used.options().command("nowhere.invalid:9092"),
        &["listen", "host `nowhere.invalid` cannot be resolved"],
    );
    for (key, value) in [
        ("num.partitions", "0"),
        ("num.partitions", "many"),
        ("min.insync.replicas", "0"),
        ("min.insync.replicas", "3"),
        ("default.replication.factor", "3"),
        ("offsets.topic.replication.factor", "3"),
        ("transaction.state.log.min.isr", "2"),
        ("transaction.state.log.replication.factor", "3"),
        ("allow.everyone.if.no.acl.found", "false"),
        ("ssl.client.auth", "required"),
        ("tls-client-ca", "ca.pem"),
        ("tls-key", "key.pem"),
        ("log.cleanup.policy", "shrink"),
        ("log.cleaner.enable", "false"),
        ("socket.request.max.bytes", "0"),
        ("auto.create.topics.enable", "maybe"),
    ] {
        used.assert_startup_fails(&used.options().set(key, value), &[key]);
    }
    let mut options = used.options();
    options
        .environment
        .push(("TAILWATER_LOG".to_owned(), "a=b=c".to_owned()));
    used.assert_startup_fails(&options, &["TAILWATER_LOG", "a=b=c"]);
    used.still_serves();
}

#[test]
fn failed_startup_does_not_create_data_directory() {
    let dir = scratch();
    let new = Options::new(&dir.path().join("a/b/new"));
    assert_startup_fails(
        dir.path(),
        new.clone().flag("--poll", "fast").command("127.0.0.1:0"),
        &["poll"],
    );
    assert_startup_fails(
        dir.path(),
        new.set("num.partitions", "0").command("127.0.0.1:0"),
        &["num.partitions"],
    );
}
