//! A cache of the column types that queries have found in topics.
//!
//! A query infers its columns from a sample of each topic. If a later record needs wider types, the
//! query must restart. Its worker process then stores the wider types in this cache, which lives in
//! the service's process, so that the next query starts with them.
//!
//! Reading the whole topic first would make `LIMIT 10` as slow as a scan. The cache is only in
//! memory, because storing it would need a topic and permissions of its own, and losing it costs
//! one more restart of a query.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tailwater_service::lock;
use tokio::time::Instant;

const BYTES_MAX: usize = 32 << 20;
const ENTRIES_MAX: usize = 4096;
/// How long an entry is used. It expires because the record that widened a type may have been
/// deleted.
const LIFETIME: Duration = Duration::from_secs(3600);

/// A topic's types, each with the offsets that it covers, as CBOR that only workers decode. An
/// empty buffer stands for none.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct EncodedTypes {
    /// The types from registered schemas. They are cached for each principal, because another
    /// principal may not be allowed to see the schemas.
    pub(crate) declared: ByteBuf,
    /// The types from the records' values. They are shared, because all readers of the topic can
    /// see the values.
    pub(crate) inferred: ByteBuf,
}

struct Entry {
    topic: String,
    /// The owner of declared types, or `None` for inferred types.
    principal: Option<String>,
    stored: Instant,
    types: ByteBuf,
}

/// The entries, oldest first. Losing one costs only time.
#[derive(Default)]
pub(crate) struct TypeCache(Mutex<VecDeque<Entry>>);

impl TypeCache {
    pub(crate) fn get(&self, topic: &str, principal: &str) -> EncodedTypes {
        let mut entries = lock(&self.0);
        entries.retain(|entry| entry.stored.elapsed() < LIFETIME);

        let find = |principal| {
            let mut all = entries.iter();
            let found =
                all.find(|entry| entry.topic == topic && entry.principal.as_deref() == principal);
            found.map(|entry| entry.types.clone()).unwrap_or_default()
        };
        EncodedTypes {
            declared: find(Some(principal)),
            inferred: find(None),
        }
    }

    pub(crate) fn insert(&self, topic: &str, principal: &str, types: EncodedTypes) {
        let mut entries = lock(&self.0);
        for (principal, types) in [
            (Some(principal.to_owned()), types.declared),
            (None, types.inferred),
        ] {
            entries.retain(|entry| entry.topic != topic || entry.principal != principal);
            entries.push_back(Entry {
                topic: topic.to_owned(),
                principal,
                stored: Instant::now(),
                types,
            });
        }

        // Evict the oldest entries until the cache is within its limits.
        let mut bytes: usize = entries.iter().map(|entry| entry.types.len()).sum();
        while (bytes > BYTES_MAX || entries.len() > ENTRIES_MAX)
            && let Some(oldest) = entries.pop_front()
        {
            bytes -= oldest.types.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_only_inferred_types_and_stays_within_its_size() {
        let cache = TypeCache::default();
        let bytes = |count| ByteBuf::from(vec![0; count]);
        let sizes = |principal| {
            let types = cache.get("orders", principal);
            (types.declared.len(), types.inferred.len())
        };
        cache.insert(
            "orders",
            "alice",
            EncodedTypes {
                declared: bytes(1),
                inferred: bytes(2),
            },
        );
        assert_eq!([sizes("alice"), sizes("bob")], [(1, 2), (0, 2)]);
        cache.insert(
            "other",
            "alice",
            EncodedTypes {
                declared: bytes(0),
                inferred: bytes(BYTES_MAX),
            },
        );
        assert_eq!(sizes("alice"), (0, 0));
    }
}
