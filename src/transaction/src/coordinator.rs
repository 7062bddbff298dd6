//! One machine: the transactional ids of one partition of `__transaction_state`.
//!
//! Invariants: what it answers follows from records that it has given out; while a transaction ends, nothing of
//! its transactional id changes but that it has ended.
//!
//! Bounds: of one id [`HELD_MAX`] requests are held, for [`HOLD_MAX`]; others are told that transactions are
//! concurrent, and their clients ask again. The number of ids is bounded by memory, and each is forgotten when it
//! was not used for `transactional.id.expiration.ms`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Moment, ReplyTo, TimerId, Timers};

use crate::error::TransactionError;
use crate::metadata::{Metadata, State};
use crate::records;
use crate::request::{
    AddPartitions, Added, Described, EndTransaction, Filters, Listed, Partitions, Reply, Request,
    TransactionConfig,
};

mod machine;

/// Requests of one id that wait for the end of its transaction; one more gets CONCURRENT_TRANSACTIONS.
pub const HELD_MAX: usize = 64;
/// How long they wait.
pub const HOLD_MAX: Duration = Duration::from_secs(5);

/// One step looks at no more transactional ids, where it is about all of them: the rest is due at once.
const LOOKED_A_STEP_MAX: usize = 1_000;

/// What one step comes to.
pub(crate) type Outcome = tailwater_coordinator::Outcome<Reply, EndTransaction>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Timer {
    /// A transaction has been open for as long as it may.
    Timeout(Arc<str>),
    /// Who is held has waited long enough.
    Hold(Arc<str>),
    /// Transactional ids may have expired.
    Expiry,
}

/// A transactional id.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) metadata: Metadata,
    /// The number of its transaction.
    token: u64,
    /// Behind the last record in the log that has added partitions to it.
    recorded: i64,
    timeout: Option<TimerId>,
    /// Requests that go on when the transaction has ended.
    held: Vec<(ReplyTo, Request)>,
    hold: Option<TimerId>,
}

impl Entry {
    pub(crate) fn new(metadata: Metadata) -> Self {
        Self {
            metadata,
            token: 0,
            recorded: 0,
            timeout: None,
            held: Vec::new(),
            hold: None,
        }
    }
}

/// How far steps have come that go through all transactional ids.
#[derive(Debug, Default, PartialEq, Eq)]
enum Looked {
    #[default]
    None,
    Upto(Arc<str>),
    All,
}

/// A transaction coordinator's state.
#[derive(Debug)]
pub struct Transactions {
    pub(crate) config: Arc<TransactionConfig>,
    pub(crate) ids: BTreeMap<Arc<str>, Entry>,
    timers: Timers<Timer>,
    /// Those whose ends are to be carried out when this machine is loaded.
    ending: Vec<Arc<str>>,
    /// Those of whom requests are held.
    holding: BTreeSet<Arc<str>>,
    expiry: Option<TimerId>,
    /// The last id that was looked at, while not all have been.
    looked: Looked,
    last_token: u64,
    bytes: u64,
}

/// What a transactional id takes, about.
pub(crate) fn bytes_of(id: &str, metadata: &Metadata) -> u64 {
    let partitions = metadata.partitions.iter();
    let partitions = partitions.map(|(topic, own)| topic.len() + 128 + 48 * own.len());
    (640 + 2 * id.len() + partitions.sum::<usize>()) as u64
}

/// Whose producer may go on with the transaction of that id.
pub(crate) fn check_producer(
    metadata: &Metadata,
    producer_id: i64,
    epoch: i16,
) -> Result<(), TransactionError> {
    if metadata.producer_id != producer_id {
        Err(TransactionError::InvalidProducerIdMapping)
    } else if metadata.epoch != epoch {
        Err(TransactionError::ProducerFenced)
    } else {
        Ok(())
    }
}

impl Transactions {
    /// Changes a transactional id, counts what it takes then, and records it.
    pub(crate) fn change<R>(
        &mut self,
        outcome: &mut Outcome,
        id: &Arc<str>,
        change: impl FnOnce(&mut Metadata) -> R,
    ) -> Option<R> {
        let entry = self.ids.get_mut(id)?;
        let before = bytes_of(id, &entry.metadata);
        let result = change(&mut entry.metadata);
        self.bytes = self.bytes - before + bytes_of(id, &entry.metadata);
        outcome.records.push(records::record(id, &entry.metadata));
        Some(result)
    }

    /// Puts a transactional id in.
    pub(crate) fn insert(&mut self, id: &Arc<str>, entry: Entry) {
        self.bytes += bytes_of(id, &entry.metadata);
        if let Some(old) = self.ids.insert(id.clone(), entry) {
            self.bytes -= bytes_of(id, &old.metadata);
        }
    }

    fn remove(&mut self, id: &str) {
        if let Some(old) = self.ids.remove(id) {
            self.bytes -= bytes_of(id, &old.metadata);
            for timer in old.timeout.into_iter().chain(old.hold) {
                self.timers.cancel(timer);
            }
        }
    }

    /// Handles a request, or holds it until the transaction of its id has ended.
    pub(crate) fn ask(
        &mut self,
        outcome: &mut Outcome,
        moment: &Moment,
        to: ReplyTo,
        request: Request,
    ) {
        let id = match &request {
            Request::Init(init) => &init.id,
            Request::Add(add) | Request::Verify(add) => &add.id,
            Request::End(end) => &end.id,
            Request::Describe(id) => {
                let described = Reply::Described(self.describe(id));
                return outcome.replies.push((to, described));
            }
            Request::List(filters) => {
                let listed = Reply::Listed(self.list(filters, moment.wall_ms));
                return outcome.replies.push((to, listed));
            }
        };
        let entry = self.ids.get(id);
        if entry.is_some_and(|entry| entry.metadata.state.is_ending()) {
            let id = id.clone();
            return self.hold(outcome, moment, &id, to, request);
        }
        let reply = match &request {
            Request::Init(init) => match self.init(outcome, moment, init) {
                Some(result) => Reply::Initialised(result),
                // A transaction is open: it is being aborted now.
                None => {
                    let id = init.id.clone();
                    return self.ask_again(outcome, moment, &id, to, request);
                }
            },
            Request::Add(add) => Reply::Added(self.add(outcome, moment, add)),
            Request::Verify(add) => Reply::Added(self.verify(add)),
            Request::End(end) => Reply::Ended(self.end(outcome, moment, end)),
            Request::Describe(_) | Request::List(_) => unreachable!("answered above"),
        };
        outcome.replies.push((to, reply));
    }

    /// Goes on with a request that has ended a transaction first.
    fn ask_again(
        &mut self,
        outcome: &mut Outcome,
        moment: &Moment,
        id: &Arc<str>,
        to: ReplyTo,
        request: Request,
    ) {
        let entry = self.ids.get(id);
        assert!(
            entry.is_some_and(|entry| entry.metadata.state != State::Ongoing),
            "an open transaction is ended once"
        );
        self.ask(outcome, moment, to, request);
    }

    fn hold(
        &mut self,
        outcome: &mut Outcome,
        moment: &Moment,
        id: &Arc<str>,
        to: ReplyTo,
        request: Request,
    ) {
        let Some(entry) = self.ids.get_mut(id) else {
            return;
        };
        if entry.held.len() >= HELD_MAX {
            outcome.replies.push((to, refused(&request)));
            return;
        }
        entry.held.push((to, request));
        self.holding.insert(id.clone());
        if entry.hold.is_none() {
            let at = moment.now + HOLD_MAX;
            entry.hold = Some(self.timers.set(at, Timer::Hold(id.clone())));
        }
    }

    /// Takes those that are held, in their order.
    fn release(&mut self, id: &str) -> Vec<(ReplyTo, Request)> {
        self.holding.remove(id);
        let Some(entry) = self.ids.get_mut(id) else {
            return Vec::new();
        };
        if let Some(timer) = entry.hold.take() {
            self.timers.cancel(timer);
        }
        std::mem::take(&mut entry.held)
    }

    fn add(
        &mut self,
        outcome: &mut Outcome,
        moment: &Moment,
        add: &AddPartitions,
    ) -> Result<Added, TransactionError> {
        if add.id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        check_producer(&entry.metadata, add.producer_id, add.epoch)?;
        let has_begun = entry.metadata.state == State::Ongoing;
        if !entry.metadata.has(&add.partitions) {
            let mut grown = entry.metadata.clone();
            grown.add(add, moment.wall_ms);
            let (before, after) = (
                bytes_of(&add.id, &entry.metadata),
                bytes_of(&add.id, &grown),
            );
            // Its record has to fit the log.
            if after > self.config.batch_bytes_max {
                return Err(TransactionError::LimitReached);
            }
            let mut room = moment.room;
            room.take_old(after.saturating_sub(before))?;
            self.change(outcome, &add.id, |metadata| *metadata = grown);
            let recorded = moment.log_end + i64::try_from(outcome.records.len()).unwrap_or(0);
            if let Some(entry) = self.ids.get_mut(&add.id) {
                entry.recorded = recorded;
            }
        }
        if !has_begun {
            self.begin(moment, &add.id);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        Ok(Added {
            token: entry.token,
            missing: Partitions::new(),
            recorded: entry.recorded,
        })
    }

    /// A transaction has begun: it gets a number, and a time by which it has to end.
    fn begin(&mut self, moment: &Moment, id: &Arc<str>) {
        let token = self.next_token(moment);
        if let Some(entry) = self.ids.get_mut(id) {
            entry.token = token;
            let timeout = u64::try_from(entry.metadata.timeout_ms).unwrap_or(0);
            let at = moment.now + Duration::from_millis(timeout);
            let timer = self.timers.set(at, Timer::Timeout(id.clone()));
            if let Some(old) = entry.timeout.replace(timer) {
                self.timers.cancel(old);
            }
        }
    }

    /// Numbers rise over the machines that one partition has in the life of a process.
    pub(crate) fn next_token(&mut self, moment: &Moment) -> u64 {
        let now = u64::try_from(moment.now.as_nanos()).unwrap_or(u64::MAX);
        self.last_token = now.max(self.last_token + 1);
        self.last_token
    }

    fn verify(&self, add: &AddPartitions) -> Result<Added, TransactionError> {
        if add.id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        check_producer(&entry.metadata, add.producer_id, add.epoch)?;
        Ok(Added {
            token: entry.token,
            missing: entry.metadata.missing(&add.partitions),
            recorded: entry.recorded,
        })
    }

    /// Records a decision and has it carried out. `next_id` is the producer's id afterwards, -1 for the same.
    pub(crate) fn decide(
        &mut self,
        outcome: &mut Outcome,
        moment: &Moment,
        id: &Arc<str>,
        commits: bool,
        version: i16,
        next_id: i64,
    ) {
        let Some(entry) = self.ids.get_mut(id) else {
            return;
        };
        if let Some(timer) = entry.timeout.take() {
            self.timers.cancel(timer);
        }
        let touches_nothing = entry.metadata.partitions.is_empty();
        self.change(outcome, id, |metadata| {
            metadata.decide(commits, version, next_id, moment.wall_ms);
            if touches_nothing {
                metadata.complete(moment.wall_ms);
            }
        });
        if !touches_nothing {
            outcome.work.extend(self.work_of(id));
        }
    }

    /// What is to be done for a transaction that ends.
    fn work_of(&self, id: &Arc<str>) -> Option<EndTransaction> {
        let entry = self.ids.get(id)?;
        let metadata = &entry.metadata;
        metadata.state.is_ending().then(|| EndTransaction {
            id: id.clone(),
            token: entry.token,
            producer_id: metadata.producer_id,
            epoch: metadata.epoch,
            version: metadata.version,
            commits: metadata.state == State::PrepareCommit,
            partitions: metadata.partitions.clone(),
        })
    }

    /// All partitions of a transaction know how it has ended.
    pub fn ended(&mut self, moment: &Moment, id: &Arc<str>, token: u64) -> Outcome {
        let mut outcome = Outcome::default();
        let is_own = |entry: &Entry| entry.token == token && entry.metadata.state.is_ending();
        if self.ids.get(id).is_some_and(is_own) {
            self.change(&mut outcome, id, |metadata| {
                metadata.complete(moment.wall_ms);
            });
            for (to, request) in self.release(id) {
                self.ask(&mut outcome, moment, to, request);
            }
        }
        outcome
    }

    fn describe(&self, id: &str) -> Result<Described, TransactionError> {
        if id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(id);
        let entry = entry.ok_or(TransactionError::TransactionalIdNotFound)?;
        let metadata = &entry.metadata;
        Ok(Described {
            state: metadata.state,
            timeout_ms: metadata.timeout_ms,
            started_ms: metadata.started_ms,
            producer_id: metadata.producer_id,
            epoch: metadata.epoch,
            partitions: metadata.partitions.clone(),
        })
    }

    fn list(&self, filters: &Filters, now_ms: i64) -> Vec<Listed> {
        let shows = |metadata: &Metadata| {
            let age_ms = now_ms.saturating_sub(metadata.started_ms);
            (filters.states.is_empty() || filters.states.contains(&metadata.state))
                && (filters.producer_ids.is_empty()
                    || filters.producer_ids.contains(&metadata.producer_id))
                && filters.longer_than_ms.is_none_or(|ms| age_ms > ms)
        };
        let all = self.ids.iter();
        all.filter(|(_, entry)| shows(&entry.metadata))
            .map(|(id, entry)| Listed {
                id: id.clone(),
                producer_id: entry.metadata.producer_id,
                state: entry.metadata.state,
            })
            .collect()
    }

    /// The next ids for a step that goes through all, and how far it has come then.
    fn look_on(&self) -> (Vec<Arc<str>>, Looked) {
        let from = match &self.looked {
            Looked::Upto(id) => Bound::Excluded(&**id),
            Looked::None | Looked::All => Bound::Unbounded,
        };
        let next = self.ids.range::<str, _>((from, Bound::Unbounded));
        let next: Vec<Arc<str>> = next
            .map(|(id, _)| id.clone())
            .take(LOOKED_A_STEP_MAX)
            .collect();
        let looked = match next.last() {
            Some(last) if next.len() == LOOKED_A_STEP_MAX => Looked::Upto(last.clone()),
            _ => Looked::All,
        };
        (next, looked)
    }

    fn set_expiry(&mut self, moment: &Moment, after_ms: i32) {
        let after = Duration::from_millis(u64::try_from(after_ms).unwrap_or(0));
        self.expiry = Some(self.timers.set(moment.now + after, Timer::Expiry));
    }

    /// Forgets transactional ids that nobody has used for long.
    fn expire(&mut self, outcome: &mut Outcome, moment: &Moment) {
        let until_ms = moment.wall_ms.saturating_sub(self.config.expiration_ms);
        let is_expired = |metadata: &Metadata| {
            metadata.state != State::Ongoing
                && !metadata.state.is_ending()
                && metadata.updated_ms <= until_ms
        };
        let (looked, next) = self.look_on();
        self.looked = next;
        for id in looked {
            if self
                .ids
                .get(&id)
                .is_some_and(|entry| is_expired(&entry.metadata))
            {
                outcome.records.push(records::tombstone(&id));
                self.remove(&id);
            }
        }
        let check_ms = match self.looked {
            Looked::All => self.config.expiration_check_ms.max(1),
            _ => 0,
        };
        self.set_expiry(moment, check_ms);
    }
}

/// What one is told that cannot be held any longer.
fn refused(request: &Request) -> Reply {
    let error = TransactionError::ConcurrentTransactions;
    match request {
        Request::Init(_) => Reply::Initialised(Err(error)),
        Request::Add(_) | Request::Verify(_) => Reply::Added(Err(error)),
        Request::End(_) => Reply::Ended(Err(error)),
        Request::Describe(_) => Reply::Described(Err(error)),
        Request::List(_) => Reply::Listed(Vec::new()),
    }
}
