//! What a start decides when something on the disk does not hold. The modules in brackets find the facts.
//!
//! | found | verdict | why |
//! |---|---|---|
//! | a commit that nothing says was durable (`scan`) | torn | it was under way when the process ended |
//! | a commit that a later one, a checkpoint, a seal or the witness says was durable (`scan`) | damaged | it was acknowledged |
//! | a checkpoint that no commit names (`doubt`) | torn | the WAL has what it would have said |
//! | a checkpoint that a commit names (`doubt`) | damaged | the WAL has it too, but the disk has failed |
//! | either, and a WAL file or segment is gone that the checkpoint before needs (`doubt`, `replaced`) | refused | nobody can tell what else it said |
//! | a log that lacks records, or the checkpoint of its truncation (`replay`) | damaged: out of service | it must not be served with a hole |
//! | metadata that lack entries (`replay`) | refused | the records of unknown topics would be dropped |
//! | a WAL file without a beginning, not sealed and needed (`open`) | refused | its commits have no place in the stream |
//! | unreadable seals, and something was served after them (`seal`) | refused | commits that were cut off would come back |
//! | files of another node, directory or generation, or no WAL where there was one (`enter`, `open`) | refused | the flags or the mounts are wrong |
//!
//! Two findings leave a choice, and the functions here make it. docs/guarantees.md names the tests.

/// What becomes of something that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It was never whole. It is passed over, and nothing is lost.
    Torn,
    /// It was whole once. It is named, what can be read of it is used, and the start goes on.
    Damaged,
    /// The start ends, and alters nothing.
    Refused,
}

impl Verdict {
    /// Of the commit at `lsn`. All commits were durable that begin below one of the `proofs`: the LSNs that later
    /// commits name, checkpoint or witness, and the seal.
    pub(super) fn of_commit(lsn: u64, proofs: [u64; 3]) -> Self {
        match proofs.iter().any(|durable| *durable > lsn) {
            true => Self::Damaged,
            false => Self::Torn,
        }
    }

    /// Of a checkpoint: whether a commit names it, and whether files are gone that it may have freed.
    pub(super) fn of_checkpoint(is_named: bool, has_freed: bool) -> Self {
        match (is_named, has_freed) {
            (_, true) => Self::Refused,
            (true, false) => Self::Damaged,
            (false, false) => Self::Torn,
        }
    }
}
