//! How far the WAL has come: the commits that are not durable yet, the contiguous prefixes of
//! those that outlive the process and those durable, and who waits for them.
//!
//! A commit outlives the process when its write has ended, or when the staging ring has it: that is
//! what "written" means to everybody above.
//!
//! Plain state, no I/O. Invariant: the durable prefix never passes the written one, and neither
//! passes a commit that has not got there itself, whatever came back from the disk first.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::task::Waker;

use smallvec::SmallVec;
use tailwater_shards::SharedBuf;
use tailwater_shards::planted::{self, Planted};

use super::cache::Memory;
use super::file::WalFile;
use super::gather::CarryItem;
use super::tenant::Tenant;

/// A log whose end moves when its commit does.
#[derive(Clone)]
pub(crate) struct Touched {
    pub(crate) log: Rc<dyn Tenant>,
    /// Set for runs; a log start moves no end.
    pub(crate) end: Option<i64>,
    /// Set for log starts.
    pub(crate) log_start: Option<i64>,
    /// The run's bytes.
    pub(crate) bytes: u64,
}

/// Where a carried run is once its commit is durable.
pub(crate) struct CarriedTo {
    pub(crate) item: CarryItem,
    pub(crate) position: u64,
    pub(crate) mem: bytes::Bytes,
    /// What that is a part of.
    pub(crate) memory: Memory,
}

/// A commit between its building and its durability.
pub(crate) struct Flight {
    pub(crate) id: u64,
    /// The ticket that is served when the prefix includes this commit.
    pub(crate) completes: u64,
    pub(crate) lsn: u64,
    pub(crate) end_lsn: u64,
    pub(crate) file: Rc<WalFile>,
    pub(crate) touched: SmallVec<[Touched; 1]>,
    pub(crate) carried: Vec<CarriedTo>,
    /// The metadata entries in it end below this number; 0: there are none.
    pub(crate) metadata_end: u64,
    /// Its bytes, until it is written: what the staging ring takes.
    pub(crate) unwritten: Option<SharedBuf>,
    /// Somebody waits for no more than that it outlives the process.
    pub(crate) cached: bool,
    /// The staging ring has it.
    pub(crate) staged: bool,
    /// Its write has ended.
    pub(crate) written: bool,
    /// A sync that was submitted after the write has ended is on its way or done.
    pub(crate) covered: bool,
    pub(crate) durable: bool,
}

impl Flight {
    fn outlives_process(&self) -> bool {
        self.written || self.staged
    }
}

/// Whom a commit wakes: mostly few.
type Wakers = SmallVec<[Waker; 8]>;

/// What an advance of a prefix has to tell, once no state is borrowed any more.
#[derive(Default)]
pub(crate) struct Advance {
    pub(crate) written: SmallVec<[Touched; 1]>,
    pub(crate) durable: SmallVec<[Flight; 1]>,
    pub(crate) wakers: Wakers,
    pub(crate) durable_ticket: u64,
}

/// Tasks that wait for a ticket.
#[derive(Default)]
pub(crate) struct Waiters {
    next_id: u64,
    /// By ticket, then by who came first: nearly always whoever comes waits for the last.
    waiting: VecDeque<Waiter>,
}

struct Waiter {
    place: (u64, u64),
    waker: Waker,
}

impl Waiters {
    fn index_of(&self, place: (u64, u64)) -> Result<usize, usize> {
        if self.waiting.back().is_none_or(|last| last.place < place) {
            return Err(self.waiting.len());
        }
        self.waiting
            .binary_search_by_key(&place, |waiter| waiter.place)
    }

    /// Registers a waker, or renews it under the id it got.
    pub(crate) fn register(&mut self, ticket: u64, id: Option<u64>, waker: &Waker) -> u64 {
        let id = id.unwrap_or_else(|| {
            self.next_id += 1;
            self.next_id
        });
        let place = (ticket, id);
        match self.index_of(place) {
            Ok(at) => {
                if let Some(waiter) = self.waiting.get_mut(at) {
                    waiter.waker.clone_from(waker);
                }
            }
            Err(at) => {
                let waker = waker.clone();
                match at == self.waiting.len() {
                    true => self.waiting.push_back(Waiter { place, waker }),
                    false => self.waiting.insert(at, Waiter { place, waker }),
                }
            }
        }
        id
    }

    pub(crate) fn forget(&mut self, ticket: u64, id: u64) {
        // Mostly it has been woken, with all before it.
        if self
            .waiting
            .front()
            .is_some_and(|first| first.place.0 <= ticket)
            && let Ok(at) = self.index_of((ticket, id))
        {
            self.waiting.remove(at);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn take_upto(&mut self, ticket: u64, into: &mut Wakers) {
        while let Some(first) = self.waiting.pop_front_if(|first| first.place.0 <= ticket) {
            into.push(first.waker);
        }
    }
}

#[derive(Default)]
pub(crate) struct Progress {
    /// In the order of their LSNs; those at the front leave when they are durable.
    flights: VecDeque<Flight>,
    /// How many at the front are in the prefix of those that outlive the process.
    kept_prefix: usize,
    /// How many at the front are on the disk: no more than those.
    written_prefix: usize,
    pub(crate) written_ticket: u64,
    pub(crate) durable_ticket: u64,
    pub(crate) durable_lsn: u64,
    /// The end of the metadata that this process has made durable.
    pub(crate) durable_metadata_end: u64,
    /// Commits up to this id are to be synced as soon as they are written.
    pub(crate) sync_wanted: u64,
    next_id: u64,
    pub(crate) written_waiters: Waiters,
    pub(crate) durable_waiters: Waiters,
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let flight = |f: &Flight| (f.id, f.completes, f.written, f.covered, f.durable);
        let flights: Vec<_> = self.flights.iter().map(flight).collect();
        f.debug_struct("Progress")
            .field("flights", &flights)
            .field("written", &self.written_ticket)
            .field("durable", &self.durable_ticket)
            .field("durable_lsn", &self.durable_lsn)
            .field("sync_wanted", &self.sync_wanted)
            .finish()
    }
}

impl Progress {
    /// Nothing is on its way, and everything below the LSN is durable.
    pub(crate) fn from_lsn(durable_lsn: u64) -> Self {
        Self {
            durable_lsn,
            ..Self::default()
        }
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(crate) fn last_id(&self) -> u64 {
        self.next_id
    }

    pub(crate) fn push(&mut self, flight: Flight) {
        if let Some(last) = self.flights.back() {
            assert!(
                flight.id > last.id && flight.lsn >= last.end_lsn,
                "commits are built in order"
            );
        }
        self.flights.push_back(flight);
    }

    /// Whether everything committed is durable.
    pub(crate) fn is_settled(&self) -> bool {
        self.flights.is_empty()
    }

    /// Where the first commit begins whose write has not ended. What lies from there on is only in
    /// memory.
    pub(crate) fn unwritten_lsn(&self) -> Option<u64> {
        self.flights.get(self.written_prefix).map(|f| f.lsn)
    }

    /// From the first commit whose write has not ended to the last one.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        let last = self.flights.back().map(|f| f.end_lsn);
        let first = self.unwritten_lsn();
        last.zip(first).map_or(0, |(last, first)| last - first)
    }

    /// Whether somebody waits for a commit to outlive the process that does not yet.
    pub(crate) fn wants_staging(&self) -> bool {
        let mut waiting = self.flights.range(self.kept_prefix..);
        !self.written_waiters.is_empty() || waiting.any(|flight| flight.cached)
    }

    /// Whether the staging ring has every commit from that one on, and nobody wants one durable.
    pub(crate) fn is_only_kept_from(&self, id: u64) -> bool {
        self.flights.back().is_some_and(|last| last.staged) && id > self.sync_wanted
    }

    /// Has `put` copy commits to the staging ring, in their order, until one does not fit. It gets
    /// the first LSN whose place is taken, and the commit's own.
    pub(crate) fn stage(&mut self, put: impl Fn(u64, u64, &[u8]) -> bool) -> Advance {
        let Some(unwritten_lsn) = self.unwritten_lsn() else {
            return Advance::default();
        };
        for flight in self.flights.range_mut(self.kept_prefix..) {
            let Some(bytes) = &flight.unwritten else {
                continue;
            };
            if !put(unwritten_lsn, flight.lsn, bytes) {
                break;
            }
            flight.staged = true;
        }
        self.advance()
    }

    /// Whether nothing that lies in the file is on its way.
    pub(crate) fn is_settled_in(&self, file: &Rc<WalFile>) -> bool {
        !self
            .flights
            .iter()
            .any(|flight| Rc::ptr_eq(&flight.file, file))
    }

    /// Whether a commit in the file is durable with all before it, or none is on its way.
    pub(crate) fn has_durable_in(&self, file: &Rc<WalFile>) -> bool {
        self.durable_lsn > file.start_lsn.get() || self.is_settled_in(file)
    }

    /// Whether a commit waits for a sync that nothing has asked for yet.
    pub(crate) fn has_unsynced_behind(&self) -> bool {
        self.flights
            .iter()
            .any(|flight| flight.id > self.sync_wanted)
    }

    /// The write of those commits has ended, and with `durable` its sync too.
    pub(crate) fn written(&mut self, ids: RangeInclusive<u64>, durable: bool) -> Advance {
        let first = self
            .flights
            .partition_point(|flight| flight.id < *ids.start());
        let own = self.flights.range_mut(first..);
        for flight in own.take_while(|flight| flight.id <= *ids.end()) {
            flight.written = true;
            flight.unwritten = None;
            flight.covered |= durable;
            flight.durable |= durable;
        }
        self.advance()
    }

    /// A sync submitted now covers what has been written: those commits, and their files.
    pub(crate) fn begin_sync(&mut self, for_id: u64) -> Option<(Vec<u64>, Vec<Rc<WalFile>>)> {
        let mut files: Vec<Rc<WalFile>> = Vec::new();
        let wanted = |flight: &&Flight| flight.id <= for_id && flight.written && !flight.covered;
        for flight in self.flights.iter().filter(wanted) {
            if !files.iter().any(|file| Rc::ptr_eq(file, &flight.file)) {
                files.push(Rc::clone(&flight.file));
            }
        }
        if files.is_empty() {
            return None;
        }
        let mut ids = Vec::new();
        for flight in self
            .flights
            .iter_mut()
            .filter(|flight| flight.written && !flight.covered)
        {
            if files.iter().any(|file| Rc::ptr_eq(file, &flight.file)) {
                flight.covered = true;
                ids.push(flight.id);
            }
        }
        Some((ids, files))
    }

    /// That sync has ended.
    pub(crate) fn end_sync(&mut self, ids: &[u64]) -> Advance {
        if planted::is(Planted::SyncCoversLaterWrites) {
            self.flights
                .iter_mut()
                .for_each(|flight| flight.durable |= flight.written);
        }
        let flights = self.flights.iter_mut();
        for flight in flights.filter(|flight| ids.binary_search(&flight.id).is_ok()) {
            assert!(flight.written && flight.covered);
            flight.durable = true;
        }
        self.advance()
    }

    fn advance(&mut self) -> Advance {
        let mut advance = Advance::default();
        while let Some(flight) = self.flights.get_mut(self.kept_prefix) {
            if !flight.outlives_process() {
                break;
            }
            self.kept_prefix += 1;
            self.written_ticket = flight.completes;
            advance.written.extend(flight.touched.iter().cloned());
        }
        let on_disk = |flight: &Flight| flight.written;
        while self.flights.get(self.written_prefix).is_some_and(on_disk) {
            self.written_prefix += 1;
        }
        while self.flights.front().is_some_and(|flight| flight.durable) {
            let flight = self.flights.pop_front().expect("looked at just now");
            assert!(self.written_prefix > 0, "what is durable was written");
            self.written_prefix -= 1;
            self.kept_prefix -= 1;
            self.durable_ticket = flight.completes;
            self.durable_lsn = flight.end_lsn;
            self.durable_metadata_end = self.durable_metadata_end.max(flight.metadata_end);
            advance.durable.push(flight);
        }
        self.written_waiters
            .take_upto(self.written_ticket, &mut advance.wakers);
        self.durable_waiters
            .take_upto(self.durable_ticket, &mut advance.wakers);
        advance.durable_ticket = self.durable_ticket;
        advance
    }

    /// Asks for a sync of the commit that serves `ticket`, if it has been built. Returns its id.
    pub(crate) fn want_sync_of(&mut self, ticket: u64) -> Option<u64> {
        let flight = self
            .flights
            .iter()
            .find(|flight| flight.completes >= ticket)?;
        let id = flight.id;
        self.sync_wanted = self.sync_wanted.max(id);
        Some(id)
    }

    /// Forgets the commits of a shard that has gone down.
    pub(crate) fn clear(&mut self) -> Vec<Waker> {
        self.flights.clear();
        self.written_prefix = 0;
        self.kept_prefix = 0;
        self.wakers().collect()
    }

    /// The wakers of all tasks that wait for a commit.
    pub(crate) fn wakers(&self) -> impl Iterator<Item = Waker> {
        let all = self
            .written_waiters
            .waiting
            .iter()
            .chain(&self.durable_waiters.waiting);
        all.map(|waiter| waiter.waker.clone())
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.durable_ticket <= self.written_ticket);
        assert!(self.written_prefix <= self.kept_prefix && self.kept_prefix <= self.flights.len());
        for (index, flight) in self.flights.iter().enumerate() {
            assert!(flight.written || !flight.durable);
            assert!(flight.written != flight.unwritten.is_some());
            assert!(index >= self.written_prefix || flight.written);
            assert!(index >= self.kept_prefix || flight.outlives_process());
        }
        assert!(self.flights.front().is_none_or(|flight| !flight.durable));
    }
}
