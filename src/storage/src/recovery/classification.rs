//! Lists how recovery handles each kind of invalid data on disk. The result depends mainly on
//! whether something proves that the data was once durable.
//!
//! - Data is *torn* if the crash interrupted its write.
//! - Data is *corrupt* if it was durable and was damaged later.
//!
//! The modules in parentheses detect each case.
//!
//! | finding | result | reason |
//! |---|---|---|
//! | invalid WAL batch that is not proven durable (`scan`) | torn | it was in flight when the process stopped |
//! | invalid WAL batch proven durable by a later batch, a checkpoint, a seal or the end marker (`scan`) | corrupt | it was acknowledged |
//! | invalid checkpoint that no WAL batch references (`checkpoint_validation`) | torn | the WAL has its contents |
//! | invalid checkpoint that a WAL batch references (`checkpoint_validation`) | corrupt | the WAL has its contents, but the disk has failed |
//! | invalid checkpoint, and a WAL file or segment that the previous checkpoint needs is missing (`checkpoint_validation`, `missing_segments`) | fatal | its other contents cannot be reconstructed |
//! | log that is missing records or the checkpoint of its truncation (`replay`) | corrupt: partition offline | a log with a hole must not be served |
//! | missing metadata entries (`replay`) | fatal | records of unknown topics would be deleted |
//! | needed, unsealed WAL file with an unreadable start (`open`) | fatal | its batches cannot be placed in the LSN sequence |
//! | unreadable seals of a generation that served requests (`seal`) | fatal | discarded WAL batches would reappear |
//! | files of another node, directory or generation, or a missing WAL (`dir_lock`, `open`) | fatal | the flags or mounts are wrong |
//!
//! The terms in the table are:
//!
//! - *WAL batch*: one write to a shard's write-ahead log (WAL), with the appends of many logs.
//! - *LSN*: a byte position in a shard's WAL.
//! - *Generation*: one run of the broker.
//! - *Seal*: a later generation's record of the LSN at which an earlier generation's WAL ends.
//! - *End marker*: a small file beside a WAL that records how far the WAL and each log were
//!   durable.
//!
//! The functions in this module decide the two cases that have more than one result.
//! The tests are in `src/storage/tests/storage/`.

/// Recovery's classification of invalid data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Classification {
    /// The write never completed. It is skipped, and nothing is lost.
    Torn,
    /// The data was once valid. Recovery reports it, uses what is readable, and continues.
    Corrupt,
    /// Startup fails without modifying anything.
    Fatal,
}

impl Classification {
    /// Classifies the invalid WAL batch at `lsn`. `durable_lsns` are three LSNs, and every batch
    /// that starts below any of them was durable. They come from later batches, from the checkpoint
    /// or end marker, and from the seal record that ends this WAL.
    pub(super) fn for_wal_batch(lsn: u64, durable_lsns: [u64; 3]) -> Self {
        if durable_lsns.iter().any(|durable| *durable > lsn) {
            Self::Corrupt
        } else {
            Self::Torn
        }
    }

    /// Classifies an invalid checkpoint. `is_referenced` says that a WAL batch's header names the
    /// checkpoint as durable. `has_freed` says that WAL files are missing which only this
    /// checkpoint could have allowed to be deleted.
    pub(super) fn for_checkpoint(is_referenced: bool, has_freed: bool) -> Self {
        if has_freed {
            Self::Fatal
        } else if is_referenced {
            Self::Corrupt
        } else {
            Self::Torn
        }
    }
}
