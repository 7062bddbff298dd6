//! The process's limits on decoding record batches that are expensive to decompress, and the
//! reports about records that cannot be decoded.
//!
//! Each of the gateways' consumers gets its principal's [`decode_queue`], and waits there before it
//! decodes such a batch. One user's batches therefore cannot take all CPU time or memory.

use std::sync::{Arc, LazyLock};

use futures_util::future::BoxFuture;
use tailwater_client::{DecodePermits, DecodeQueue, Fetched, Record, Undecodable};
use tailwater_service::Budget;

/// The limit on batches that are being decoded: one for each principal, and three in total besides
/// an administrator's. Waiting principals therefore take turns.
static THREADS: LazyLock<Budget> = LazyLock::new(|| Budget::new(4).with_owner_max(1));
/// The limit on decoded batches whose records no other memory limit counts yet: 16 in total, and
/// two for each principal.
static RECORDS: LazyLock<Budget> = LazyLock::new(|| Budget::new(16).with_owner_max(2));

/// The queue of the principal with this name.
struct PrincipalQueue(String);

impl DecodeQueue for PrincipalQueue {
    fn admit(&self) -> BoxFuture<'_, DecodePermits> {
        Box::pin(async {
            let records = Box::new(RECORDS.acquire(&self.0, 1).await);
            let thread = Box::new(THREADS.acquire(&self.0, 1).await);
            DecodePermits { thread, records }
        })
    }
}

/// Returns a [principal](tailwater_service::Caller::principal)'s queue for
/// [`Consumer::limit_decoding`](tailwater_client::Consumer::limit_decoding). The consumer must
/// release its buffers before it idles, and its poll must not be suspended while a client stalls:
/// either would block the principal's other reads.
#[must_use]
pub fn decode_queue(principal: &str) -> Arc<dyn DecodeQueue> {
    Arc::new(PrincipalQueue(principal.to_owned()))
}

/// Logs one line if a fetch has undecodable records.
pub fn log_undecodable(fetched: &Fetched) {
    if let Some(first) = fetched.undecodable.first() {
        tracing::warn!(
            topic = &*fetched.topic,
            partition = first.partition,
            offset = first.offset,
            count = fetched.undecodable.len(),
            reason = first.reason,
            "cannot decode records"
        );
    }
}

/// Returns the error text for a stream that ends at an undecodable record. The text includes the
/// `position` after the record only if that fits in `bytes_max`, because a truncated position would
/// be wrong.
#[must_use]
pub fn resume_message(record: &Undecodable, position: &str, bytes_max: usize) -> String {
    let message = format!("{record}; resume at position {position}");
    if message.len() <= bytes_max {
        message
    } else {
        format!(
            "{record}; resume with {} as this partition's offset in the position",
            record.offset + 1
        )
    }
}

pub(crate) fn offset_of(entry: &Result<Record, Undecodable>) -> i64 {
    match entry {
        Ok(record) => record.offset,
        Err(undecodable) => undecodable.offset,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn principal_waits_for_its_own_thread_and_records_only() {
        let admit = |principal| decode_queue(principal).admit().now_or_never();
        let first = admit("greedy").expect("the queue is empty");
        assert!(admit("greedy").is_none() && admit("other").is_some());
        drop(first.thread);
        let _second = admit("greedy").expect("the thread is free").records;
        assert!(admit("greedy").is_none() && admit("other").is_some());
        drop(first.records);
        assert!(admit("greedy").is_some());
    }
}
