//! Lowers the priority of helper threads relative to the shards.

use std::io;

/// The nice value that gives a thread about a tenth of a shard's scheduler weight.
const NICE: i32 = 10;

/// Lowers the calling thread's priority, so that it gets little time on a CPU that a shard needs. A
/// priority that is already lower stays as it is.
pub fn lower_thread_priority() -> io::Result<()> {
    if rustix::process::getpriority_process(None)? >= NICE {
        return Ok(());
    }
    // On Linux the nice value is per thread, so this affects only the caller.
    Ok(rustix::process::setpriority_process(None, NICE)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "the priority is that of a real thread"
    )]
    fn lowers_priority_of_calling_thread_only() {
        let of_process = || rustix::process::getpriority_process(None).unwrap();
        let before = of_process();
        let thread = std::thread::spawn(move || {
            lower_thread_priority().unwrap();
            of_process()
        });
        assert_eq!(thread.join().unwrap(), before.max(NICE));
        assert_eq!(of_process(), before);
    }
}
