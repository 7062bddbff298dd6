//! Runs the broker as a container would: under a seccomp profile and as PID 1.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use seccompiler::{BpfProgram, apply_filter, compile_from_json};
use serde_json::{Value, json};

use tailwater_kit::produce_one;
use tailwater_kit::{Broker, Options, eventually, scratch};

/// A Docker seccomp profile, compiled to equivalent BPF filters.
///
/// Argument conditions are ignored: a syscall allowed with some arguments is allowed with all.
struct Profile {
    /// The filter that allows the listed syscalls and fails all others with `EPERM`.
    allows: BpfProgram,
    /// The filter that fails syscalls with `ENOSYS`, so that callers fall back to older ones.
    lacks: BpfProgram,
}

impl Profile {
    fn read(path: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        let text = fs::read(path).expect("a profile");
        let profile: Value = serde_json::from_slice(&text).expect("a profile is JSON");
        assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
        let rules = profile["syscalls"].as_array().expect("rules");
        let mut allowed = Vec::new();
        let mut lacking = Vec::new();
        // Skip rules that require a capability, because the container's user has none.
        for rule in rules
            .iter()
            .filter(|rule| rule["includes"]["caps"].is_null())
        {
            let names = rule["names"].as_array().expect("names").iter();
            let names = names.map(|name| name.as_str().expect("a name"));
            if rule["action"] == "SCMP_ACT_ALLOW" {
                allowed.extend(names);
            } else {
                assert_eq!(rule["errnoRet"], libc::ENOSYS, "{rule}");
                lacking.extend(names);
            }
        }
        allowed.extend(&lacking);
        Self {
            allows: filter(&allowed, &json!("allow"), &json!({"errno": libc::EPERM})),
            lacks: filter(&lacking, &json!({"errno": libc::ENOSYS}), &json!("allow")),
        }
    }

    /// Starts a broker under this profile.
    fn start(&self, options: &Options) -> Broker {
        // A seccomp filter applies to the calling thread and the processes that it spawns.
        thread::scope(|scope| {
            let bound = scope.spawn(|| {
                apply_filter(&self.lacks).expect("a filter");
                apply_filter(&self.allows).expect("a filter");
                options.start()
            });
            bound.join().expect("the broker starts")
        })
    }
}

/// Compiles a filter with the action `matching` for the named syscalls and `others` for the rest.
/// Like container runtimes, ignores names that do not exist on this architecture.
fn filter(names: &[&str], matching: &Value, others: &Value) -> BpfProgram {
    let compiled = |names: &[&str]| {
        let rules: Vec<_> = names.iter().map(|name| json!({"syscall": name})).collect();
        let filter = json!({"match_action": matching, "mismatch_action": others, "filter": rules});
        let text = json!({"all": filter}).to_string();
        let arch = std::env::consts::ARCH
            .try_into()
            .expect("a supported architecture");
        compile_from_json(text.as_bytes(), arch)
    };
    let known = names
        .iter()
        .copied()
        .filter(|name| compiled(&[name]).is_ok());
    let known: Vec<_> = known.collect();
    assert!(!known.is_empty(), "{names:?}");
    let filters = compiled(&known).expect("each syscall name compiled on its own");
    filters.into_values().next().expect("one filter")
}

/// Starts a broker under `profile`, produces, kills and restarts it, produces again and shuts it
/// down.
fn assert_survives_kill(profile: &Profile, change: impl Fn(Options) -> Options) {
    let dir = scratch();
    let options = change(Options::new(&dir.path().join("data")));
    let broker = profile.start(&options);
    assert_eq!(produce_one(&broker.bootstrap(), "t", "a value"), (0, 0));
    broker.kill();
    let broker = profile.start(&options);
    assert_eq!(produce_one(&broker.bootstrap(), "t", "another"), (0, 1));
    broker.stop_cleanly();
}

#[test]
fn packaged_seccomp_profile_allows_every_engine() {
    let profile = Profile::read("packaging/seccomp.json");
    for engine in ["uring", "glommio", "epoll"] {
        assert_survives_kill(&profile, |options| options.flag("--engine", engine));
    }
}

#[test]
fn packaged_seccomp_profile_allows_every_poll_mode_and_staging() {
    let profile = Profile::read("packaging/seccomp.json");
    let rings = tempfile::tempdir_in("/dev/shm").expect("a tmpfs");
    let rings = rings.path().to_str().expect("text");
    for poll in ["adaptive", "spin"] {
        assert_survives_kill(&profile, |options| {
            let options = options.flag("--poll", poll).flag("--shards", "1");
            options.flag("--staging-dir", rings)
        });
    }
}

#[test]
fn packaged_seccomp_profile_allows_the_services_process() {
    let dir = scratch();
    let log = dir.path().join("log");
    let options = Options::new(&dir.path().join("data"))
        .flag("--services", "console")
        .flag("--console", "127.0.0.1:0")
        .log(&log, "warn");
    let broker = Profile::read("packaging/seccomp.json").start(&options);
    let mut words = broker.block.split_whitespace();
    let address = words.find_map(|word| word.strip_prefix("http://"));
    let mut console = TcpStream::connect(address.expect("the banner has the URL")).unwrap();
    console
        .set_read_timeout(Some(Duration::from_mins(1)))
        .unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    console.write_all(request).unwrap();
    let response = std::io::read_to_string(console).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    broker.stop_cleanly();
    let log = fs::read_to_string(log).unwrap();
    assert!(!log.contains("service"), "{log}");
}

/// The profile is Docker's default, from github.com/moby/profiles, seccomp/v0.3.0 (Apache-2.0). It
/// blocks io_uring.
#[test]
fn runs_under_docker_default_seccomp_profile() {
    let profile = Profile::read("tests/seccomp/docker-default.json");
    assert_survives_kill(&profile, |options| options);
}

/// Returns the only child of `parent` once that child has installed its signal handlers.
fn child_that_catches_signals(parent: u32) -> Option<Pid> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).ok()?;
    let child: i32 = children.trim().parse().ok()?;
    let status = fs::read_to_string(format!("/proc/{child}/status")).ok()?;
    let caught = status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))?;
    let caught = u64::from_str_radix(caught.trim(), 16).ok()?;
    let last_to_be_caught = 1 << (libc::SIGUSR1 - 1);
    Pid::from_raw(child).filter(|_| caught & last_to_be_caught != 0)
}

#[test]
fn pid_1_handles_sigterm_during_startup() {
    let dir = scratch();
    let options = Options::new(&dir.path().join("data"));
    options.start().stop_cleanly();
    // Hold the directory lock, so that the broker stays in startup waiting for it.
    let lock = fs::File::open(dir.path().join("data/lock")).expect("a lock file");
    lock.lock().expect("locked");
    let mut command = options.wrapped(
        &["unshare", "--map-root-user", "--pid", "--fork"],
        "127.0.0.1:0",
    );
    let mut runner = command
        .stdout(Stdio::null())
        .spawn()
        .expect("the broker starts");
    let broker = eventually("the broker installs its signal handlers", || {
        child_that_catches_signals(runner.id())
    });
    kill_process(broker, Signal::TERM).expect("the broker is running");
    let status = runner.wait().expect("the broker exits");
    assert_eq!(status.code(), Some(128 + libc::SIGTERM));
}

#[test]
fn warns_when_wildcard_listener_advertises_localhost() {
    let dir = scratch();
    let options = Options::new(&dir.path().join("data"));
    let reported = |listen, advertise| {
        let broker = options
            .clone()
            .flag("--advertise", advertise)
            .start_on(listen);
        let block = broker.block.clone();
        broker.stop_cleanly();
        block.contains("on this machine only")
    };
    assert!(reported("0.0.0.0:0", "localhost:9092"));
    assert!(!reported("0.0.0.0:0", "broker.example.com:9092"));
    assert!(!reported("127.0.0.1:0", "localhost:9092"));
}
