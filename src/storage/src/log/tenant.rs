//! A log's handling of progress notifications from the WAL.

use std::cell::Cell;

use bytes::Bytes;

use super::Inner;
use crate::ids::{Timeline, TopicPartition};
use crate::wal::Ticket;
use crate::wal::gather::Span;
use crate::wal::tenant::{Run, Tenant, WalPosition};

impl Tenant for Inner {
    fn topic_partition(&self) -> TopicPartition {
        self.tp
    }

    fn timeline(&self) -> Timeline {
        self.timeline.get()
    }

    fn entry_in_plan(&self) -> &Cell<usize> {
        &self.entry_in_plan
    }

    fn placed(&self, run: Run) {
        self.state.borrow_mut().tail.push(run);
    }

    fn written(&self, end: i64) {
        assert!(end >= self.written.get() && end <= self.appended.get());
        self.written.set(end);
    }

    fn durable(&self, end: i64, bytes: u64, ticket: Ticket) {
        assert!(end >= self.durable.get() && end <= self.written.get());
        self.durable.set(end);
        self.cached_unsynced.set(0);
        self.outstanding.update(|before| before + bytes);
        let tickets = &mut self.state.borrow_mut().tickets;
        while tickets.pop_front_if(|(_, had)| *had <= ticket).is_some() {}
        if tickets.is_empty() && tickets.capacity() > 8 {
            tickets.shrink_to(0);
        }
        if let Some(shared) = self.shared.upgrade()
            && self.outstanding.get() >= shared.config.write_behind_bytes
        {
            shared.behind.borrow_mut().insert(self.tp);
            shared.wal.bells.behind.notify_one();
        }
    }

    fn durable_log_start(&self, offset: i64) {
        self.durable_log_start.update(|before| before.max(offset));
        if let Some(shared) = self.shared.upgrade() {
            shared.trim_wanted.borrow_mut().insert(self.tp);
            shared.wal.bells.behind.notify_one();
        }
    }

    fn carried(&self, span: &Span, position: WalPosition, lsn: u64, mem: Bytes) {
        self.state
            .borrow_mut()
            .tail
            .carried(span, position, lsn, mem);
    }

    fn evicted(&self, base: i64, lsn: u64) {
        self.state.borrow_mut().tail.forget_memory(base, lsn);
    }

    fn observe(&self) {
        if let Some(observer) = self.observer() {
            observer.moved();
        }
    }
}
