//! The simulated object store. It belongs to no machine, so it survives kills and power cuts.
//!
//! A request takes effect at a random moment between being sent and being answered. Puts and
//! deletes are queued in the store, so they take effect even if their caller has timed out or died
//! in the meantime.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::engine::Shard;
use super::rng::Rng;
use super::world::Shared;
use crate::object_store::{
    ObjectError, ObjectErrorKind, ObjectFuture, ObjectInfo, ObjectPage, ObjectStore, PutMode,
    check_name, directory_prefix,
};
use crate::time::{Instant, now, random_u64, sleep_until};

const DEFAULT_LATENCY: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(5);
/// The time until the response to an unanswered request, which no caller waits for.
const NEVER: Duration = Duration::from_hours(24);

/// The faults of a [`SimObjectStore`]. The default has none. Rates are per 1000 requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct ObjectFaults {
    /// Every request fails with this error: `Unavailable` is an outage, and `Denied` means invalid
    /// credentials.
    pub fail_all: Option<ObjectErrorKind>,
    /// Every put fails with this error, such as `Full`.
    pub fail_puts: Option<ObjectErrorKind>,
    /// The rate of requests that fail without any effect.
    pub fail_before_per_1000: u64,
    /// The rate of puts and deletes that take effect and then fail. Half of these create-only puts
    /// report `AlreadyExists`, as they do when an HTTP client retries them.
    pub fail_after_per_1000: u64,
    /// The rate of puts and deletes that fail, and take effect up to `late_max` afterwards.
    pub late_per_1000: u64,
    /// See `late_per_1000`.
    pub late_max: Duration,
    /// The rate of requests that take `straggler_delay` longer than the others.
    pub stragglers_per_1000: u64,
    /// See `stragglers_per_1000`.
    pub straggler_delay: Duration,
    /// The rate of requests that take effect as usual, but never get a response.
    pub unanswered_per_1000: u64,
    /// Create-only puts overwrite, as on some S3-compatible servers.
    pub ignores_create_only: bool,
}

/// The requests that a [`SimObjectStore`] has received, including those that failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectRequestCounts {
    /// Puts.
    pub puts: u64,
    /// Gets.
    pub gets: u64,
    /// Listings of objects or directories.
    pub lists: u64,
    /// Deletes.
    pub deletes: u64,
}

/// A deterministic [`ObjectStore`] in memory. Clones share its contents.
///
/// The inherent methods are for tests. They take no time, never fail, and may be called outside a
/// shard.
#[derive(Clone, Default)]
pub struct SimObjectStore(Arc<Mutex<StoreState>>);

#[derive(Default)]
struct StoreState {
    objects: BTreeMap<String, Bytes>,
    version: u64,
    /// The writes that have yet to take effect, by time and arrival order.
    pending: BTreeMap<(Instant, u64), PendingWrite>,
    latency: Option<Range<Duration>>,
    faults: ObjectFaults,
    requests: ObjectRequestCounts,
    /// The simulation that sent the last request, for its clock.
    simulation: Weak<Shared>,
}

/// A put or a delete that has been sent and has not taken effect yet.
struct PendingWrite {
    name: String,
    /// The object to store, or `None` for a delete.
    put: Option<Put>,
    /// Set if a create-only put finds an object.
    conflict: Arc<OnceLock<ObjectErrorKind>>,
}

struct Put {
    data: Bytes,
    mode: PutMode,
}

impl PendingWrite {
    fn is_create_only(&self) -> bool {
        self.put
            .as_ref()
            .is_some_and(|put| put.mode == PutMode::Create)
    }
}

/// The randomly drawn course of one request.
struct RequestPlan {
    rng: Rng,
    effect_at: Instant,
    response_at: Instant,
    error: Option<ObjectErrorKind>,
}

impl SimObjectStore {
    /// Creates an empty store without faults, whose requests take 1 to 5 ms.
    pub fn new() -> SimObjectStore {
        SimObjectStore::default()
    }

    /// Sets the round-trip time of later requests. If the range is empty, they take exactly its
    /// start.
    pub fn set_latency(&self, latency: Range<Duration>) {
        self.state().latency = Some(latency);
    }

    /// Replaces the faults of later requests.
    pub fn set_faults(&self, faults: ObjectFaults) {
        self.state().faults = faults;
    }

    /// Removes all faults and restores the default latency. Late writes still take effect.
    pub fn heal(&self) {
        self.set_faults(ObjectFaults::default());
        self.set_latency(DEFAULT_LATENCY);
    }

    /// Returns the names of all objects, sorted.
    pub fn names(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// Returns an object's contents.
    pub fn object(&self, name: &str) -> Option<Bytes> {
        self.state().objects.get(name).cloned()
    }

    /// Creates or replaces an object, for example with a corrupt copy.
    pub fn insert(&self, name: &str, data: impl Into<Bytes>) {
        self.state().set(name, Some(data.into()));
    }

    /// Removes an object and returns its contents.
    pub fn remove(&self, name: &str) -> Option<Bytes> {
        self.state().set(name, None)
    }

    /// Returns a number that increases whenever the contents change.
    pub fn version(&self) -> u64 {
        self.state().version
    }

    /// Returns the numbers of requests so far.
    pub fn requests(&self) -> ObjectRequestCounts {
        self.state().requests
    }

    /// Returns an independent store with the same objects, and without faults or pending writes.
    pub fn snapshot(&self) -> SimObjectStore {
        let copy = SimObjectStore::new();
        copy.state().objects = self.state().objects.clone();
        copy
    }

    /// Locks the state, and applies the writes that are due.
    fn state(&self) -> MutexGuard<'_, StoreState> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(simulation) = state.simulation.upgrade() {
            state.apply_until(Instant::from_nanos(simulation.world(|world| world.now())));
        }
        state
    }

    /// Sends a get or a listing. `counter` selects the count to increment, and `read` computes the
    /// result, or returns `None` if there is no such object.
    fn read<T: 'static>(
        &self,
        name: Result<String, ObjectError>,
        counter: fn(&mut ObjectRequestCounts) -> &mut u64,
        read: impl FnOnce(&StoreState, &str) -> Option<T> + 'static,
    ) -> ObjectFuture<T> {
        let store = self.clone();
        Box::pin(async move {
            let name = name?;
            *counter(&mut store.state().requests) += 1;
            let plan = store.state().plan();

            // Read the contents at the moment when the request takes effect, and deliver the result
            // later.
            sleep_until(plan.effect_at).await;
            let result = match plan.error {
                Some(kind) => Err(kind),
                None => read(&store.state(), &name).ok_or(ObjectErrorKind::NotFound),
            };
            sleep_until(plan.response_at).await;
            result.map_err(|kind| ObjectError::new(kind, name))
        })
    }

    /// Sends a put, or a delete if `put` is `None`.
    fn write(&self, name: &str, put: Option<Put>) -> ObjectFuture<()> {
        let store = self.clone();
        let name = name.to_owned();
        Box::pin(async move {
            check_name(&name)?;
            let conflict = Arc::default();
            let plan = store.state().submit(PendingWrite {
                name: name.clone(),
                put,
                conflict: Arc::clone(&conflict),
            });

            sleep_until(plan.response_at).await;
            store.state().apply_until(plan.response_at);
            match plan.error.or(conflict.get().copied()) {
                Some(kind) => Err(ObjectError::new(kind, name)),
                None => Ok(()),
            }
        })
    }
}

impl StoreState {
    /// Draws the times of a new request, and whether it fails without any effect.
    fn plan(&mut self) -> RequestPlan {
        self.simulation = Arc::downgrade(&Shard::current().shared);

        let mut rng = Rng::new(random_u64(), 0);
        let Range { start, end } = self.latency.clone().unwrap_or(DEFAULT_LATENCY);
        let mut latency = start + up_to(&mut rng, end.saturating_sub(start));
        if rng.chance(self.faults.stragglers_per_1000) {
            latency += self.faults.straggler_delay;
        }
        let effect_delay = up_to(&mut rng, latency);
        if rng.chance(self.faults.unanswered_per_1000) {
            latency = NEVER;
        }

        let fails = rng.chance(self.faults.fail_before_per_1000);
        let random_error = fails.then_some(ObjectErrorKind::Unavailable);

        RequestPlan {
            effect_at: now() + effect_delay,
            response_at: now() + latency,
            error: self.faults.fail_all.or(random_error),
            rng,
        }
    }

    /// Plans a put or a delete, and queues it unless it fails without any effect.
    fn submit(&mut self, write: PendingWrite) -> RequestPlan {
        let mut plan = self.plan();
        if write.put.is_some() {
            self.requests.puts += 1;
            plan.error = plan.error.or(self.faults.fail_puts);
        } else {
            self.requests.deletes += 1;
        }
        if plan.error.is_some() {
            return plan;
        }

        // The write takes effect, but it may report a failure, and it may take effect only after
        // the response.
        if plan.rng.chance(self.faults.late_per_1000) {
            plan.effect_at = plan.response_at + up_to(&mut plan.rng, self.faults.late_max);
            plan.error = Some(ObjectErrorKind::Unavailable);
        } else if plan.rng.chance(self.faults.fail_after_per_1000) {
            if write.is_create_only() && plan.rng.coin() {
                plan.error = Some(ObjectErrorKind::AlreadyExists);
            } else {
                plan.error = Some(ObjectErrorKind::Unavailable);
            }
        }

        let order = self.requests.puts + self.requests.deletes;
        self.pending.insert((plan.effect_at, order), write);
        plan
    }

    /// Applies the pending writes that are due at `time`, in order.
    fn apply_until(&mut self, time: Instant) {
        while let Some(first) = self.pending.first_entry()
            && first.key().0 <= time
        {
            let write = first.remove();
            if write.is_create_only()
                && !self.faults.ignores_create_only
                && self.objects.contains_key(&write.name)
            {
                write
                    .conflict
                    .get_or_init(|| ObjectErrorKind::AlreadyExists);
            } else {
                self.set(&write.name, write.put.map(|put| put.data));
            }
        }
    }

    /// Stores an object, or deletes it if `data` is `None`. Returns the previous contents.
    fn set(&mut self, name: &str, data: Option<Bytes>) -> Option<Bytes> {
        if self.objects.get(name) != data.as_ref() {
            self.version += 1;
        }
        match data {
            Some(data) => self.objects.insert(name.to_owned(), data),
            None => self.objects.remove(name),
        }
    }

    /// Returns the objects whose names start with `prefix` and sort after `after`.
    fn below(&self, prefix: &str, after: &str) -> impl Iterator<Item = (&String, &Bytes)> {
        let names = (Bound::Excluded(prefix.max(after)), Bound::Unbounded);
        let objects = self.objects.range::<str, _>(names);
        objects.take_while(move |(name, _)| name.starts_with(prefix))
    }
}

impl ObjectStore for SimObjectStore {
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()> {
        // The copy keeps the store from holding on to the caller's buffers.
        let data = data.concat().into();
        self.write(name, Some(Put { data, mode }))
    }

    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes> {
        let read = move |state: &StoreState, name: &str| {
            let data = state.objects.get(name)?;
            let end = range.end.min(data.len() as u64);
            Some(data.slice(range.start.min(end) as usize..end as usize))
        };
        let name = check_name(name).map(|()| name.to_owned());
        self.read(name, |counts| &mut counts.gets, read)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage> {
        let after = after.unwrap_or_default().to_owned();
        let read = move |state: &StoreState, prefix: &str| {
            let objects = state.below(prefix, &after).map(|(name, data)| ObjectInfo {
                name: name.clone(),
                bytes: data.len() as u64,
            });
            Some(ObjectPage::from_sorted(objects))
        };
        self.read(
            directory_prefix(directory),
            |counts| &mut counts.lists,
            read,
        )
    }

    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>> {
        let read = |state: &StoreState, prefix: &str| {
            let mut directories = BTreeSet::new();
            for (name, _) in state.below(prefix, "") {
                if let Some((directory, _rest)) = name[prefix.len()..].split_once('/') {
                    directories.insert(directory);
                }
            }
            Some(directories.into_iter().map(str::to_owned).collect())
        };
        self.read(
            directory_prefix(directory),
            |counts| &mut counts.lists,
            read,
        )
    }

    fn delete(&self, name: &str) -> ObjectFuture<()> {
        self.write(name, None)
    }
}

impl fmt::Debug for SimObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimObjectStore").finish_non_exhaustive()
    }
}

/// Returns a random duration from zero to `max`.
fn up_to(rng: &mut Rng, max: Duration) -> Duration {
    let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(rng.range(0..nanos.saturating_add(1)))
}
