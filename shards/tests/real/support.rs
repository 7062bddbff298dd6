//! Helpers that start shards for tests.

use std::future::Future;
use std::path::Path;
use std::process::{Command, Output};

use tailwater_shards::{self as shards, DmaBuf, PollMode, RunConfig, ShardId, ShardPanicked};
use tempfile::TempDir;

/// Returns a configuration with `count` shards, spread over the available CPUs.
pub(crate) fn config(count: usize) -> RunConfig {
    let usable = shards::usable_cpus().unwrap();
    let mut config = RunConfig::new(usable.into_iter().cycle().take(count).collect());
    config.engine = Some(super::ENGINE);
    config
}

/// Runs `main` to completion on each of `count` parking shards.
pub(crate) fn on_shards<F, Fut>(count: usize, main: F) -> Result<(), ShardPanicked>
where
    F: Fn(ShardId) -> Fut + Send + Sync + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    shards::run(config(count), main).unwrap().join()
}

/// Like [`on_shards`], with `dir` as a probe directory.
pub(crate) fn on_shards_with_files<F, Fut>(
    count: usize,
    dir: &Path,
    main: F,
) -> Result<(), ShardPanicked>
where
    F: Fn(ShardId) -> Fut + Send + Sync + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let mut config = config(count);
    config.probe_dirs = vec![dir.to_owned()];
    shards::run(config, main).unwrap().join()
}

/// Like [`on_shards`], with the given poll mode.
pub(crate) fn on_polling_shards<F, Fut>(
    count: usize,
    poll: PollMode,
    main: F,
) -> Result<(), ShardPanicked>
where
    F: Fn(ShardId) -> Fut + Send + Sync + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let mut config = config(count);
    config.poll = poll;
    shards::run(config, main).unwrap().join()
}

/// Creates a temporary directory on the build's disk, which supports direct I/O.
pub(crate) fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Returns a buffer of `len` bytes that differ from block to block.
pub(crate) fn filled(len: usize, seed: u8) -> DmaBuf {
    let mut buf = DmaBuf::zeroed(len);
    for (index, byte) in buf.iter_mut().enumerate() {
        *byte = seed
            .wrapping_add((index % 251) as u8)
            .wrapping_add((index >> 12) as u8);
    }
    buf
}

/// Returns whether the directory is empty.
pub(crate) fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

/// Makes `io_uring_setup` fail with `errno` on this thread and its children, as a container's
/// seccomp profile does.
pub(crate) fn forbid_io_uring(errno: i32) {
    forbid(libc::SYS_io_uring_setup, None, errno);
}

/// Makes system call `call` fail with `errno`. If `second` is given, only calls with that second
/// argument fail.
pub(crate) fn forbid(call: libc::c_long, second: Option<u32>, errno: i32) {
    // The offset of the second argument's low 32 bits in `seccomp_data`.
    const SECOND_AT: u32 = 24;
    let statement = |code: u32, value: u32| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: value,
    };
    let load = |at| statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, at);
    let skip_unless = |value, jf| libc::sock_filter {
        jf,
        ..statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value)
    };
    let mut program = [
        load(0),
        skip_unless(call as u32, 3),
        load(SECOND_AT),
        skip_unless(second.unwrap_or(0), second.is_some().into()),
        statement(
            libc::BPF_RET | libc::BPF_K,
            libc::SECCOMP_RET_ERRNO | errno as u32,
        ),
        statement(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    // SAFETY: the call takes no pointers.
    let done = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
    assert_eq!(done, 0);
    // SAFETY: `program` points at the statements above, which the call copies.
    let done = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) };
    assert_eq!(done, 0);
}

/// The environment variable that is set when a test reruns itself in a child process. Its value is
/// the argument.
pub(crate) const CHILD_ENV: &str = "TAILWATER_TEST_CHILD";

/// Reruns the test `name` (including its module) in a child process, using the shell command
/// `script`, in which `$TEST` stands for the test's command line.
pub(crate) fn run_in_child(name: &str, argument: &str, script: &str) -> Output {
    let test = std::env::current_exe().unwrap();
    let test = format!("'{}' --exact real::{name} --nocapture", test.display());
    Command::new("sh")
        .args(["-c", &script.replace("$TEST", &test)])
        .env(CHILD_ENV, argument)
        .output()
        .unwrap()
}

/// Asserts that the child process ran one test and that it passed.
#[track_caller]
pub(crate) fn assert_passed(output: &Output) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("1 passed"), "{stdout}{stderr}");
}
