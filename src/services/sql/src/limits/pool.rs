//! The memory pool of one query.

use std::fmt;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::memory_pool::{GreedyMemoryPool, MemoryPool, MemoryReservation};

use crate::error::ErrorKind;

/// A pool with a limit of its own, which also draws from the pool of all queries.
#[derive(Debug)]
pub(crate) struct QueryMemoryPool {
    own: GreedyMemoryPool,
    shared: Arc<GreedyMemoryPool>,
}

impl QueryMemoryPool {
    pub(crate) fn new(limit_bytes: usize, shared: Arc<GreedyMemoryPool>) -> Self {
        Self {
            own: GreedyMemoryPool::new(limit_bytes),
            shared,
        }
    }
}

impl fmt::Display for QueryMemoryPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)
    }
}

impl MemoryPool for QueryMemoryPool {
    fn name(&self) -> &str {
        "query"
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        self.own.grow(reservation, bytes);
        self.shared.grow(reservation, bytes);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        self.own.shrink(reservation, bytes);
        self.shared.shrink(reservation, bytes);
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        self.own.try_grow(reservation, bytes)?;
        self.shared.try_grow(reservation, bytes).map_err(|_| {
            self.own.shrink(reservation, bytes);
            ErrorKind::Busy
                .error("the running queries together are at the memory limit; retry later")
                .into()
        })
    }

    fn reserved(&self) -> usize {
        self.own.reserved()
    }
}

#[cfg(test)]
mod tests {
    use datafusion::execution::memory_pool::MemoryConsumer;

    use super::*;
    use crate::error::QueryError;

    #[test]
    fn limits_each_query_and_their_sum() {
        let shared = Arc::new(GreedyMemoryPool::new(15));
        let [first, second] = [(); 2].map(|()| {
            let pool: Arc<dyn MemoryPool> = Arc::new(QueryMemoryPool::new(10, Arc::clone(&shared)));
            MemoryConsumer::new("test").register(&pool)
        });
        let kind = |result: Result<()>| QueryError::from(result.unwrap_err()).kind;
        first.try_grow(10).unwrap();
        assert_eq!(kind(first.try_grow(1)), ErrorKind::MemoryLimit);
        assert_eq!(kind(second.try_grow(6)), ErrorKind::Busy);
        drop(first);
        second.try_grow(10).unwrap();
    }
}
