//! Starting shards for a test.

use std::future::Future;
use std::path::Path;
use std::process::{Command, Output};

use tailwater_shards::{self as shards, DmaBuf, Poll, RunConfig, ShardId, ShardPanicked};
use tempfile::TempDir;

/// `count` shards, on as many processors as there are.
pub(crate) fn config(count: usize) -> RunConfig {
    let usable = shards::usable_cpus().unwrap();
    let mut config = RunConfig::new(usable.into_iter().cycle().take(count).collect());
    config.engine = Some(super::ENGINE);
    config
}

/// Runs `main` on each of `count` parked shards, to its end.
pub(crate) fn on_shards<F, Fut>(count: usize, main: F) -> Result<(), ShardPanicked>
where
    F: Fn(ShardId) -> Fut + Send + Sync + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    shards::run(config(count), main).unwrap().join()
}

/// As [`on_shards`], with files in `dir`.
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

/// As [`on_shards`], polling as told.
pub(crate) fn on_polling_shards<F, Fut>(
    count: usize,
    poll: Poll,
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

/// A directory on the disk that the build is on: it has direct I/O.
pub(crate) fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// `len` bytes that differ from block to block.
pub(crate) fn filled(len: usize, seed: u8) -> DmaBuf {
    let mut buf = DmaBuf::zeroed(len);
    for (index, byte) in buf.iter_mut().enumerate() {
        *byte = seed
            .wrapping_add((index % 251) as u8)
            .wrapping_add((index >> 12) as u8);
    }
    buf
}

/// Whether there is nothing in the directory.
pub(crate) fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

/// Answers io_uring_setup with `errno` on this thread and those it starts, as a container's
/// seccomp profile does.
pub(crate) fn forbid_io_uring(errno: i32) {
    forbid(libc::SYS_io_uring_setup, None, errno);
}

/// The same for any system call, or only where it has that second argument.
pub(crate) fn forbid(call: libc::c_long, second: Option<u32>, errno: i32) {
    // Where the kernel shows a filter the lower half of it.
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
    // SAFETY: takes no pointer.
    let done = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
    assert_eq!(done, 0);
    // SAFETY: `program` points at the statements above, which the call copies.
    let done = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) };
    assert_eq!(done, 0);
}

/// Set for a copy of a test that runs in a process of its own: its argument.
pub(crate) const ALONE: &str = "TAILWATER_TEST_ALONE";

/// Runs the test `name`, which says its module, again, alone, by the shell line `script`, in which `$TEST` stands for it.
pub(crate) fn alone(name: &str, argument: &str, script: &str) -> Output {
    let test = std::env::current_exe().unwrap();
    let test = format!("'{}' --exact real::{name} --nocapture", test.display());
    Command::new("sh")
        .args(["-c", &script.replace("$TEST", &test)])
        .env(ALONE, argument)
        .output()
        .unwrap()
}

/// That the copy ran, and passed.
#[track_caller]
pub(crate) fn assert_passed(output: &Output) {
    let said = String::from_utf8_lossy(&output.stdout);
    let also = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}{also}");
    assert!(said.contains("1 passed"), "{said}{also}");
}
