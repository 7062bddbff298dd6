//! Makes sure at startup that RLIMIT_MEMLOCK is high enough for glommio and io_uring, and raises
//! the limit if it can.
//!
//! Registered memory counts against the limit, summed over all of the user's processes. So do the
//! rings themselves, on kernels before 5.12 and again on recent ones.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::boot::{BootError, Engine};

/// The lowest RLIMIT_MEMLOCK with which glommio starts. It checks this even for root, to whom the
/// limit does not apply.
const GLOMMIO_FLOOR_BYTES: u64 = 512 * 1024;

/// Locked memory per `glommio` shard: three rings of 128 entries, each with 64 KiB of registered
/// memory.
const GLOMMIO_SHARD_BYTES: u64 = 256 * 1024;

/// Locked memory per `uring` shard, in pages of 4 KiB: 16 KiB of submission entries, 36 KiB for the
/// queues and one page for the provided buffers, rounded up.
const URING_SHARD_BYTES: u64 = 64 * 1024;

/// Returns the limit that `engine` requires for `shards` shards.
pub(crate) fn needed_bytes(engine: Engine, shards: usize) -> u64 {
    let shards = shards as u64;
    match engine {
        Engine::Glommio => GLOMMIO_FLOOR_BYTES.max(GLOMMIO_SHARD_BYTES.saturating_mul(shards)),
        Engine::Uring => URING_SHARD_BYTES.saturating_mul(shards),
        Engine::Epoll | Engine::Sim => 0,
    }
}

/// Raises RLIMIT_MEMLOCK if it is below `needed_bytes`. Fails if it cannot be raised far enough.
pub(crate) fn ensure(needed_bytes: u64) -> Result<(), BootError> {
    ensure_with(needed_bytes, getrlimit(Resource::Memlock), |limit| {
        setrlimit(Resource::Memlock, limit).is_ok()
    })
}

/// Like [`ensure`], but never changes the limit.
pub(crate) fn check(needed_bytes: u64) -> Result<(), BootError> {
    let current = getrlimit(Resource::Memlock).current;

    // Treat the soft limit as the hard limit, and let every attempt to raise it fail.
    let maximum = current;
    ensure_with(needed_bytes, Rlimit { current, maximum }, |_| false)
}

/// Like [`ensure`], but calls `set` to try a new limit.
fn ensure_with(
    needed_bytes: u64,
    limit: Rlimit,
    set: impl Fn(Rlimit) -> bool,
) -> Result<(), BootError> {
    // `None` means unlimited.
    if limit.current.is_none_or(|soft| soft >= needed_bytes) {
        return Ok(());
    }

    // Try to raise the soft limit to the hard limit, which needs no privilege.
    let to_hard = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if limit.maximum.is_none_or(|hard| hard >= needed_bytes) && set(to_hard) {
        return Ok(());
    }

    // Try to raise the hard limit too, which requires CAP_SYS_RESOURCE.
    let above_hard = Rlimit {
        current: Some(needed_bytes),
        maximum: limit.maximum.map(|hard| hard.max(needed_bytes)),
    };
    if set(above_hard) {
        return Ok(());
    }

    Err(BootError::LockedMemory {
        hard_bytes: limit.maximum.unwrap_or(u64::MAX),
        needed_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn limit(current: u64, maximum: u64) -> Rlimit {
        Rlimit {
            current: Some(current),
            maximum: Some(maximum),
        }
    }

    #[test]
    fn sufficient_limit_is_unchanged() {
        let result = ensure_with(
            needed_bytes(Engine::Glommio, 2),
            limit(GLOMMIO_FLOOR_BYTES, GLOMMIO_FLOOR_BYTES),
            |_| panic!("set"),
        );
        assert!(result.is_ok());
    }

    #[test]
    fn raises_soft_limit_to_hard_limit() {
        let set_to = Cell::new(None);
        let result = ensure_with(
            needed_bytes(Engine::Glommio, 1),
            limit(65536, 8 << 20),
            |limit| {
                set_to.set(limit.current);
                true
            },
        );
        assert!(result.is_ok());
        assert_eq!(set_to.get(), Some(8 << 20));
    }

    #[test]
    fn reports_hard_limit_that_cannot_be_raised() {
        let error = ensure_with(
            needed_bytes(Engine::Glommio, 1),
            limit(65536, 65536),
            |_| false,
        )
        .unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("65536") && message.contains("524288"),
            "{message}"
        );
    }

    #[test]
    fn required_limit_grows_with_shard_count() {
        let error = ensure_with(
            needed_bytes(Engine::Glommio, 64),
            limit(8 << 20, 8 << 20),
            |_| false,
        )
        .unwrap_err();
        let message = error.to_string();
        assert!(message.contains("16777216"), "{message}");
    }
}
