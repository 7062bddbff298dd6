//! Aborts the broker process on any panic.

use std::backtrace::Backtrace;
use std::io::Write;

/// Makes every later panic, on any thread, print its message and a backtrace and then abort the
/// process.
///
/// A panic can leave a shard's state half changed, so the broker must not go on. A hook does this
/// instead of `panic = "abort"` so that all profiles behave alike, and so that code outside the
/// broker can still unwind.
pub(crate) fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let backtrace = Backtrace::force_capture();
        // Nothing can be done about a closed standard error.
        let _ = writeln!(
            std::io::stderr(),
            "thread '{name}' {panic}\n{backtrace}This is a bug in Tailwater. Aborting; \
             acknowledged records are recovered at restart."
        );
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use signal_hook::consts::SIGABRT;

    /// The environment variable that tells this test that it is running as the child process.
    const IS_CHILD: &str = "PANIC_HOOK_TEST_CHILD";

    #[test]
    fn panic_aborts_even_where_it_would_be_caught() {
        if std::env::var_os(IS_CHILD).is_some() {
            super::abort_on_panic();
            let _caught = std::panic::catch_unwind(|| panic!("broken invariant"));
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let child = Command::new(std::env::current_exe().unwrap())
            .arg("panic_aborts_even_where_it_would_be_caught")
            .env(IS_CHILD, "1")
            // Run in a temporary directory, because the abort may write a core file to the working
            // directory.
            .current_dir(directory.path())
            .output()
            .unwrap();
        assert_eq!(child.status.signal(), Some(SIGABRT));
        let stderr = String::from_utf8_lossy(&child.stderr);
        assert!(stderr.contains("broken invariant"), "{stderr}");
        assert!(
            stderr.contains("panic_hook::tests"),
            "no backtrace: {stderr}"
        );
    }
}
