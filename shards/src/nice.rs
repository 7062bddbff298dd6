//! Lowers the priority of helper threads relative to the shards.

use std::io;

/// The nice value that gives a thread about a tenth of a shard's scheduler weight.
const NICE: i32 = 10;

/// Lowers the calling thread's priority, so that it gets little time on a CPU that a shard needs.
pub fn give_way_to_shards() -> io::Result<()> {
    // On Linux the nice value is per thread, so this affects only the caller.
    Ok(rustix::process::setpriority_process(None, NICE)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_the_calling_thread_that_gives_way_and_no_other() {
        let of_process = || rustix::process::getpriority_process(None).unwrap();
        let before = of_process();
        let thread = std::thread::spawn(move || {
            give_way_to_shards().unwrap();
            of_process()
        });
        assert_eq!(thread.join().unwrap(), NICE);
        assert_eq!(of_process(), before);
    }
}
