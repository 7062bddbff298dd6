//! Relates the result of a query to the stream of changes.
//!
//! A query sees the transactions that had ended when it began. Its result may be written anywhere
//! in the stream before the first change of its table that it does not see: the changes that follow
//! then lead to the current rows. It is written as late as that allows, so that readers are not
//! taken back to older versions of a row.
//!
//! ```text
//! stream:  ... T1 T2 | T3 T4 T5 ...     The query ran when the stream was at |. It sees T1 to T4,
//!                             ^         so its result is written before T5.
//! ```
//!
//! PostgreSQL logs a commit before other sessions see it, and with a synchronous standby long
//! before. A query that does not see T2 is therefore possible, and must be repeated.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::connection::Connection;
use crate::Result;

const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The transactions that a query sees. IDs have 32 bits, as in the stream, and wrap around.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Visibility {
    /// No transaction from this ID on had ended.
    next: u32,
    /// The transactions before `next` that had not ended.
    in_progress: BTreeSet<u32>,
}

impl Visibility {
    pub(super) fn sees(&self, transaction: u32) -> bool {
        let has_begun = transaction.wrapping_sub(self.next).cast_signed() < 0;
        has_begun && !self.in_progress.contains(&transaction)
    }
}

/// The moment at which a query's transaction took its snapshot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ReadPoint {
    pub(super) visibility: Visibility,
    /// The end of the durable log, which has all visible transactions that committed synchronously.
    pub(super) flush_lsn: u64,
    /// The end of the log in memory, which has all visible transactions.
    pub(super) insert_lsn: u64,
}

const READ_POINT: &str = r"
    json_build_object(
        'visibility', json_build_object(
            'next', pg_snapshot_xmax(pg_current_snapshot())::text::int8 % 4294967296,
            'in_progress', ARRAY(
                SELECT id::text::int8 % 4294967296 FROM pg_snapshot_xip(pg_current_snapshot()) id)),
        'flush_lsn', pg_current_wal_flush_lsn() - '0/0',
        'insert_lsn', pg_current_wal_insert_lsn() - '0/0')";

/// A transaction that the stream has delivered.
struct Streamed {
    id: u32,
    commit_lsn: u64,
}

/// The transactions that the stream has delivered, and that no query has seen yet.
///
/// They are not stored. The slot is not confirmed past them, so a new worker receives them again.
/// Each check of the catalog empties the list.
#[derive(Default)]
pub(super) struct UnseenTransactions(VecDeque<Streamed>);

impl UnseenTransactions {
    pub(super) fn push(&mut self, id: u32, commit_lsn: u64) {
        self.0.push_back(Streamed { id, commit_lsn });
    }

    /// Returns the LSN of the first one's commit.
    pub(super) fn first_lsn(&self) -> Option<u64> {
        self.0.front().map(|transaction| transaction.commit_lsn)
    }

    /// Forgets the transactions that are visible. Returns whether all were.
    fn remove_visible(&mut self, visibility: &Visibility) -> bool {
        self.0
            .retain(|transaction| !visibility.sees(transaction.id));
        self.0.is_empty()
    }

    /// Begins a transaction that sees everything that the stream has delivered. The statements in
    /// `prelude` run before it takes its snapshot. Returns `None`, and leaves no transaction open,
    /// if that has not succeeded within `patience`.
    pub(super) fn begin_read(
        &mut self,
        connection: &mut Connection,
        prelude: &str,
        patience: Duration,
    ) -> Result<Option<ReadPoint>> {
        let begin = format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {prelude}");
        let deadline = Instant::now() + patience;
        loop {
            let point: ReadPoint = connection.value_after(&begin, READ_POINT)?;
            if self.remove_visible(&point.visibility) {
                return Ok(Some(point));
            }

            connection.execute("ROLLBACK")?;
            if Instant::now() >= deadline {
                return Ok(None);
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visibility(next: u32, in_progress: &[u32]) -> Visibility {
        Visibility {
            next,
            in_progress: in_progress.iter().copied().collect(),
        }
    }

    #[test]
    fn sees_ended_transactions_across_the_wraparound() {
        let visibility = visibility(5, &[u32::MAX - 1, 3]);

        assert!(visibility.sees(u32::MAX));
        assert!(visibility.sees(4));
        assert!(!visibility.sees(u32::MAX - 1));
        assert!(!visibility.sees(3));
        assert!(!visibility.sees(5));
    }

    #[test]
    fn keeps_a_streamed_transaction_until_a_query_sees_it() {
        let mut unseen = UnseenTransactions::default();
        unseen.push(7, 100);
        unseen.push(8, 200);
        unseen.push(9, 300);

        assert!(!unseen.remove_visible(&visibility(10, &[8])));
        assert_eq!(unseen.first_lsn(), Some(200));

        assert!(unseen.remove_visible(&visibility(10, &[])));
        assert_eq!(unseen.first_lsn(), None);
    }
}
