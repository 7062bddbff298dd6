//! A log's handling of progress notifications from the WAL.

use std::cell::Cell;

use bytes::Bytes;

use super::LogInner;
use crate::ids::{Timeline, TopicPartition};
use crate::wal::WalSeq;
use crate::wal::listener::{WalExtent, WalListener, WalPosition};
use crate::wal::write_queue::LogSpan;

impl WalListener for LogInner {
    fn topic_partition(&self) -> TopicPartition {
        self.tp
    }

    fn timeline(&self) -> Timeline {
        self.timeline.get()
    }

    fn entry_in_plan(&self) -> &Cell<usize> {
        &self.entry_in_plan
    }

    fn placed(&self, extent: WalExtent) {
        self.state.borrow_mut().tail.push(extent);
    }

    fn written(&self, end: i64) {
        assert!(end >= self.written.get() && end <= self.appended.get());
        self.written.set(end);
    }

    fn durable(&self, end: i64, bytes: u64, wal_seq: WalSeq) {
        assert!(end >= self.durable.get() && end <= self.written.get());
        self.durable.set(end);
        self.cached_unsynced.set(0);
        self.unflushed.update(|before| before + bytes);
        let wal_seqs = &mut self.state.borrow_mut().wal_seqs;
        while wal_seqs.pop_front_if(|(_, had)| *had <= wal_seq).is_some() {}
        if wal_seqs.is_empty() && wal_seqs.capacity() > 8 {
            wal_seqs.shrink_to(0);
        }
        if let Some(shared) = self.shared.upgrade()
            && self.unflushed.get() >= shared.config.segment_flush_bytes
        {
            shared.needs_segment_flush.borrow_mut().insert(self.tp);
            shared.wal.signals.needs_segment_flush.notify_one();
        }
    }

    fn durable_log_start(&self, offset: i64) {
        self.durable_log_start.update(|before| before.max(offset));
        if let Some(shared) = self.shared.upgrade() {
            shared.trim_wanted.borrow_mut().insert(self.tp);
            shared.wal.signals.needs_segment_flush.notify_one();
        }
    }

    fn relocated(&self, span: &LogSpan, position: WalPosition, lsn: u64, mem: Bytes) {
        self.state
            .borrow_mut()
            .tail
            .relocated(span, position, lsn, mem);
    }

    fn evicted(&self, base: i64, lsn: u64) {
        self.state.borrow_mut().tail.evict_memory(base, lsn);
    }

    fn observe(&self) {
        if let Some(observer) = self.observer() {
            observer.moved();
        }
    }
}
