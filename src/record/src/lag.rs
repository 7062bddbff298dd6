//! The definition of lag, which the brokers' metrics, the commands and the services all use.

/// A reader's position in a partition, and the offsets that the partition has.
///
/// ```
/// let lag = tailwater_record::Lag::new(10, 250..300);
/// assert_eq!((lag.offsets(), lag.skipped()), (50, 240));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lag {
    /// The committed offset, or a share group's start offset.
    pub committed: i64,
    /// The number of offsets above a share group's start offset that need no further delivery. It
    /// is 0 for other readers.
    pub finished: i64,
    /// The partition's log start offset.
    pub start: i64,
    /// The partition's end. For a group it is the high watermark, as in `kafka-consumer-groups`.
    pub end: i64,
}

impl Lag {
    /// Creates the lag of a reader that continues at `committed`, in a log with the offsets `log`.
    #[must_use]
    pub fn new(committed: i64, log: std::ops::Range<i64>) -> Self {
        Self {
            committed,
            finished: 0,
            start: log.start,
            end: log.end,
        }
    }

    /// Returns the number of offsets that remain to be read, which approximates the number of
    /// records. It excludes the [skipped](Self::skipped) offsets.
    #[must_use]
    pub fn offsets(self) -> i64 {
        let next = self.position().max(self.start);
        self.end.saturating_sub(next).max(0)
    }

    /// Returns the number of offsets that the reader will skip, because they were deleted before it
    /// reached them.
    #[must_use]
    pub fn skipped(self) -> i64 {
        self.start.saturating_sub(self.position()).max(0)
    }

    /// Returns the offset that the reader would be at if it had finished its records in order.
    fn position(self) -> i64 {
        self.committed.saturating_add(self.finished).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(committed: i64, finished: i64, log: std::ops::Range<i64>) -> (i64, i64) {
        let lag = Lag {
            finished,
            ..Lag::new(committed, log)
        };
        (lag.offsets(), lag.skipped())
    }

    #[test]
    fn deleted_offsets_are_skipped_instead_of_lag() {
        assert_eq!(counts(10, 0, 250..300), (50, 240));
        assert_eq!(counts(10, 5, 250..300), (50, 235));
        assert_eq!(counts(10, 0, 300..300), (0, 290));
        assert_eq!(counts(250, 0, 250..300), (50, 0));
        assert_eq!(counts(260, 5, 250..300), (35, 0));
    }

    #[test]
    fn any_committed_offset_gives_counts_within_the_log() {
        assert_eq!(counts(i64::MAX, 1, 250..300), (0, 0));
        assert_eq!(counts(i64::MIN, 0, 250..300), (50, 250));
    }
}
