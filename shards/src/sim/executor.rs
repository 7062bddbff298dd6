//! The simulator's task scheduler, and task cleanup at process exit. All shards of all simulated
//! processes run on one thread, and the simulation's loop takes one task at a time from
//! [`Ready::next`].
//!
//! The next shard is chosen at random among those with a ready task. Within a shard, a newly ready
//! task may overtake up to `OVERTAKEN_MAX` others, so code cannot rely on any order between tasks.
//! A task that yields runs after all tasks that were ready at that time, as `yield_now` guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::task::Waker;

use async_task::{Builder, Runnable, ScheduleInfo, WithInfo};

use super::rng::Rng;
use super::world::{ProcessId, Shared};

/// The maximum number of ready tasks on its shard that a task may overtake.
const OVERTAKEN_MAX: u64 = 4;

/// Identifies one shard of one simulated process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ShardKey {
    pub(crate) process: ProcessId,
    pub(crate) shard: u16,
}

impl ShardKey {
    /// Returns the range of the keys of a process's shards.
    pub(crate) fn all_of(process: ProcessId) -> std::ops::RangeInclusive<ShardKey> {
        let key = |shard| ShardKey { process, shard };
        key(0)..=key(u16::MAX)
    }
}

/// The metadata stored with each task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskMeta {
    pub(crate) id: u64,
    pub(crate) name: &'static str,
}

pub(crate) type TaskHandle<T> = async_task::Task<T, TaskMeta>;

/// The tasks of one shard.
#[derive(Default)]
struct ShardQueue {
    ready: BTreeMap<QueuePosition, Runnable<TaskMeta>>,
    /// The live tasks by id, used to drop them all when the process exits.
    alive: BTreeMap<u64, LiveTask>,
}

/// A ready task's place in its queue. The order of the fields defines the order of the queue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    /// The arrival number plus a random delay, which lets later tasks overtake.
    rank: u64,
    arrival: u64,
}

struct LiveTask {
    name: &'static str,
    waker: Waker,
}

/// The ready tasks of all shards.
pub(crate) struct Ready {
    queues: BTreeMap<ShardKey, ShardQueue>,
    /// The shards that have a ready task and are neither paused nor working, sorted. A step
    /// therefore never visits idle shards.
    runnable: Vec<ShardKey>,
    paused: BTreeSet<ShardKey>,
    /// The shards that are spending the CPU time of their last poll.
    working: BTreeSet<ShardKey>,
    rng: Rng,
    next_task: u64,
    next_arrival: u64,
}

impl Ready {
    pub(crate) fn new(rng: Rng) -> Ready {
        Ready {
            queues: BTreeMap::new(),
            runnable: Vec::new(),
            paused: BTreeSet::new(),
            working: BTreeSet::new(),
            rng,
            next_task: 0,
            next_arrival: 0,
        }
    }

    /// Queues a ready task. A task that `yielded` gets the longest delay, so that it overtakes no
    /// other task.
    fn push(&mut self, key: ShardKey, runnable: Runnable<TaskMeta>, yielded: bool) {
        let arrival = self.next_arrival;
        self.next_arrival += 1;
        let delay = if yielded {
            OVERTAKEN_MAX
        } else {
            self.rng.range(0..OVERTAKEN_MAX + 1)
        };
        let position = QueuePosition {
            rank: arrival + delay,
            arrival,
        };
        self.queues
            .entry(key)
            .or_default()
            .ready
            .insert(position, runnable);
        self.schedule(key);
    }

    /// Makes a shard runnable, if it has a ready task and is neither paused nor working.
    fn schedule(&mut self, key: ShardKey) {
        let queue = self.queues.get(&key);
        if queue.is_some_and(|queue| !queue.ready.is_empty())
            && !self.paused.contains(&key)
            && !self.working.contains(&key)
            && let Err(at) = self.runnable.binary_search(&key)
        {
            self.runnable.insert(at, key);
        }
    }

    /// Stops scheduling the tasks of a shard. They can still be woken.
    pub(crate) fn pause(&mut self, key: ShardKey) {
        self.paused.insert(key);
        self.runnable.retain(|other| *other != key);
    }

    /// Resumes the paused shards of a process.
    pub(crate) fn resume(&mut self, process: ProcessId) {
        while let Some(&key) = self.paused.range(ShardKey::all_of(process)).next() {
            self.paused.remove(&key);
            self.schedule(key);
        }
    }

    /// Stops scheduling the tasks of a shard until [`Self::end_work`].
    pub(crate) fn begin_work(&mut self, key: ShardKey) {
        self.working.insert(key);
        self.runnable.retain(|other| *other != key);
    }

    pub(crate) fn end_work(&mut self, key: ShardKey) {
        self.working.remove(&key);
        self.schedule(key);
    }

    pub(crate) fn is_paused(&self, process: ProcessId) -> bool {
        self.paused
            .range(ShardKey::all_of(process))
            .next()
            .is_some()
    }

    /// Picks a random shard that has a ready task, and takes that shard's first task.
    pub(crate) fn next(&mut self) -> Option<(ShardKey, Runnable<TaskMeta>)> {
        let nth = match self.runnable.len() {
            0 => return None,
            1 => 0,
            waiting => self.rng.index(waiting),
        };
        let key = self.runnable[nth];

        let queue = self.queues.get_mut(&key).expect("the shard has a queue");
        let (_, runnable) = queue.ready.pop_first().expect("not empty");
        if queue.ready.is_empty() {
            self.runnable.remove(nth);
        }
        Some((key, runnable))
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Flips a coin, using the scheduler's random stream.
    pub(crate) fn coin(&mut self) -> bool {
        self.rng.coin()
    }

    /// Returns the wakers of all live tasks on a shard.
    pub(crate) fn wakers(&self, key: ShardKey) -> Vec<Waker> {
        let Some(queue) = self.queues.get(&key) else {
            return Vec::new();
        };
        queue
            .alive
            .values()
            .map(|task| task.waker.clone())
            .collect()
    }

    /// Takes the ready tasks of a shard, to drop them.
    pub(crate) fn take_ready(&mut self, key: ShardKey) -> Vec<Runnable<TaskMeta>> {
        self.runnable.retain(|other| *other != key);
        let Some(queue) = self.queues.get_mut(&key) else {
            return Vec::new();
        };
        std::mem::take(&mut queue.ready).into_values().collect()
    }

    /// Removes a shard whose tasks have all been dropped.
    pub(crate) fn forget_shard(&mut self, key: ShardKey) {
        let queue = self.queues.remove(&key);
        assert!(queue.is_none_or(|queue| queue.ready.is_empty() && queue.alive.is_empty()));
    }

    /// Returns the names of all live tasks, for failure messages.
    pub(crate) fn alive(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (ShardKey { process, shard }, queue) in &self.queues {
            for LiveTask { name, .. } in queue.alive.values() {
                names.push(format!("{name} (process {process}, shard {shard})"));
            }
        }
        names
    }
}

/// A guard that removes a task from the list of live tasks when dropped.
struct Registered {
    shared: Arc<Shared>,
    key: ShardKey,
    id: u64,
}

impl Drop for Registered {
    fn drop(&mut self) {
        // Drop the entry's waker only after releasing the lock.
        let entry = {
            let mut ready = self.shared.ready();
            ready
                .queues
                .get_mut(&self.key)
                .and_then(|queue| queue.alive.remove(&self.id))
        };
        drop(entry);
    }
}

/// Creates a task and schedules it.
pub(crate) fn spawn<F>(
    shared: &Arc<Shared>,
    key: ShardKey,
    name: &'static str,
    future: F,
) -> TaskHandle<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let id = {
        let mut ready = shared.ready();
        ready.next_task += 1;
        ready.next_task
    };
    let registered = Registered {
        shared: Arc::clone(shared),
        key,
        id,
    };

    // A task that wakes itself while it runs has yielded.
    let scheduler = Arc::clone(shared);
    let schedule = WithInfo(move |runnable: Runnable<TaskMeta>, info: ScheduleInfo| {
        scheduler
            .ready()
            .push(key, runnable, info.woken_while_running);
    });
    let with_registration = move |_: &TaskMeta| async move {
        let _registered = registered;
        future.await
    };
    let (runnable, task) = Builder::new()
        .metadata(TaskMeta { id, name })
        .spawn_local(with_registration, schedule);

    let waker = runnable.waker();
    shared
        .ready()
        .queues
        .entry(key)
        .or_default()
        .alive
        .insert(id, LiveTask { name, waker });
    runnable.schedule();
    task
}
