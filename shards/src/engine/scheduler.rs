//! Fair scheduling of client tasks on an overloaded shard. Each client IP address is one flow.
//!
//! The engine [pushes](FairScheduler::push) a task when it becomes ready,
//! [pops](FairScheduler::pop) the next task to poll, and then [charges](FairScheduler::charge) the
//! time of that poll to the task's flow.
//!
//! There are two [`FairQueue`]s. The *interactive* queue holds tasks that had run out of work at
//! the end of their last poll. The *bulk* queue holds tasks that yielded with work left. The
//! interactive queue has priority, but leaves a fifth of the time to the bulk queue. So
//! request-response clients, however busy, rarely wait behind clients that send continuously, and
//! continuous senders still make progress.
//!
//! With a single queue, a modest client would soon exceed its share of a saturated shard and wait
//! too. With a flow per connection, a client would get a share for each connection that it opens.
//! With FIFO order among interactive tasks, many slow requests could precede a quick one.
//!
//! Only the CPU time of client tasks is divided. Requests from other shards are served in FIFO
//! order, and disk time belongs to the I/O scheduler.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use slab::Slab;

use super::fair_queue::FairQueue;

pub(super) type Nanos = u64;

/// The most CPU time that other flows may use before a flow whose last poll was long runs again.
/// This penalty is capped because the flow may not be at fault: the machine can pause in the middle
/// of a poll.
pub(super) const DEBT_NANOS_MAX: Nanos = 20_000_000;

/// The time slice for client tasks between two I/O polls.
pub(super) const CLIENT_SLICE_NANOS: Nanos = 250_000;

/// The time budget for one poll of a client task while no other client is waiting.
const POLL_MAX: Duration = Duration::from_micros(200);

/// The time budget for one poll of a client task while other clients are waiting.
const CONTENDED_POLL_MAX: Duration = Duration::from_micros(25);

/// The ratio of interactive to bulk CPU time while both queues have tasks.
const INTERACTIVE_WEIGHT: Nanos = 4;

/// The scheduler for ready client tasks of type `T`.
pub(super) struct FairScheduler<T> {
    flows: Slab<Flow>,
    /// The index in `flows` of each address.
    ids: BTreeMap<IpAddr, usize>,
    interactive: FairQueue<T>,
    bulk: FairQueue<T>,
    /// CPU time left for the interactive queue before the bulk queue runs again.
    interactive_credit: Nanos,
    /// The flow being served, until its poll has been charged.
    served: Option<Served>,
}

struct Flow {
    address: IpAddr,
    /// Number of live tasks.
    tasks: usize,
}

/// The flow whose task is being polled, and the queue that the task came from.
#[derive(Clone, Copy)]
struct Served {
    flow: usize,
    is_interactive: bool,
}

impl<T> Default for FairScheduler<T> {
    fn default() -> Self {
        FairScheduler {
            flows: Slab::new(),
            ids: BTreeMap::new(),
            interactive: FairQueue::default(),
            bulk: FairQueue::default(),
            interactive_credit: 0,
            served: None,
        }
    }
}

impl<T> FairScheduler<T> {
    /// Registers a task for `address`. Returns the flow id, which is valid until
    /// [`FairScheduler::leave`].
    pub(super) fn join(&mut self, address: IpAddr) -> usize {
        let flows = &mut self.flows;
        let insert_flow = || flows.insert(Flow { address, tasks: 0 });
        let id = *self.ids.entry(address).or_insert_with(insert_flow);
        self.flows[id].tasks += 1;
        id
    }

    /// Unregisters a task that has finished and is no longer queued.
    pub(super) fn leave(&mut self, id: usize) {
        self.flows[id].tasks -= 1;
        // A flow that is being served is removed only after its poll has been charged.
        if self.served.is_none_or(|served| served.flow != id) {
            self.remove_if_unused(id);
        }
    }

    fn remove_if_unused(&mut self, id: usize) {
        if self.flows[id].tasks == 0 {
            let flow = self.flows.remove(id);
            self.ids.remove(&flow.address);
            self.interactive.forget(id);
            self.bulk.forget(id);
        }
    }

    /// Returns whether no flow is waiting. The flow being served is not counted.
    pub(super) fn is_empty(&self) -> bool {
        self.interactive.is_empty() && self.bulk.is_empty()
    }

    /// Returns how long a client task may run in one poll before it should yield. See
    /// [`crate::poll_max`].
    pub(super) fn poll_max(&self) -> Duration {
        if self.is_empty() {
            POLL_MAX
        } else {
            CONTENDED_POLL_MAX
        }
    }

    /// Queues a ready task. A task that yielded with work left goes to the bulk queue.
    pub(super) fn push(&mut self, id: usize, task: T, has_work_left: bool) {
        if has_work_left {
            self.bulk.push(id, task)
        } else {
            self.interactive.push(id, task)
        }
    }

    /// Returns the next task to poll. The caller must charge its poll before popping again.
    pub(super) fn pop(&mut self) -> Option<T> {
        // Serve the interactive queue while it has credit left, or while the bulk queue is empty.
        let is_interactive =
            !self.interactive.is_empty() && (self.interactive_credit > 0 || self.bulk.is_empty());
        let queue = if is_interactive {
            &mut self.interactive
        } else {
            &mut self.bulk
        };

        let (flow, task) = queue.pop()?;
        self.served = Some(Served {
            flow,
            is_interactive,
        });
        Some(task)
    }

    /// Calls [`FairScheduler::charge`] and then [`FairScheduler::pop`]. As a shortcut, if the flow
    /// being served is in the interactive queue and no other flow is waiting, returns that flow's
    /// next ready task without charging it.
    pub(super) fn pop_after(&mut self, elapsed: Nanos) -> Option<T> {
        if let Some(served) = self.served
            && served.is_interactive
            && self.is_empty()
            && let Some(task) = self.interactive.pop_from_flow(served.flow)
        {
            return Some(task);
        }

        self.charge(elapsed);
        self.pop()
    }

    /// Charges the most recently popped task's flow for a poll that took `elapsed`.
    pub(super) fn charge(&mut self, elapsed: Nanos) {
        let Some(Served {
            flow,
            is_interactive,
        }) = self.served.take()
        else {
            return;
        };

        if is_interactive {
            self.interactive.charge(flow, elapsed);
            self.interactive_credit = self.interactive_credit.saturating_sub(elapsed);
        } else {
            self.bulk.charge(flow, elapsed);

            // After a bulk poll, waiting interactive tasks may run for a multiple of that poll's
            // time.
            if !self.interactive.is_empty() {
                self.interactive_credit = elapsed
                    .saturating_mul(INTERACTIVE_WEIGHT)
                    .min(DEBT_NANOS_MAX);
            }
        }
        self.remove_if_unused(flow);
    }

    /// Removes all ready tasks, at shard shutdown.
    pub(super) fn drain(&mut self) -> Vec<T> {
        self.interactive.drain().chain(self.bulk.drain()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;

    fn address(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    #[test]
    fn interactive_flow_has_priority_without_starving_bulk_flows() {
        // 200 always-busy flows, and one interactive flow that wants more CPU time than any of them
        // gets.
        let mut flows = FairScheduler::default();
        for number in 0..200 {
            let id = flows.join(address(number));
            flows.push(id, id, true);
        }
        let often = flows.join(address(200));
        let mut served = [0; 201];
        for _ in 0..5_000 {
            flows.push(often, often, false);
            let mut before = 0;
            loop {
                let flow = flows.pop().unwrap();
                served[flow] += 1;
                flows.charge(100 * US);
                if flow == often {
                    break;
                }
                flows.push(flow, flow, true);
                before += 1;
            }
            assert!(before <= 1, "waited for {before} polls");
        }
        let more: u32 = served[..200].iter().sum();
        assert!(
            (1_200..=1_300).contains(&more),
            "bulk flows got {more} polls, expected a fifth of all"
        );
        assert!(served[..200].iter().all(|polls| *polls >= 6), "{served:?}");
    }

    #[test]
    fn removes_flows_without_tasks() {
        let mut flows = FairScheduler::default();
        let one = flows.join(address(0));
        let other = flows.join(address(1));
        for (id, more) in [(one, false), (other, true), (one, true)] {
            flows.push(id, id, more);
        }
        assert_eq!(flows.drain().len(), 3);
        assert!(flows.is_empty() && flows.pop().is_none());
        flows.leave(one);
        // The other flow's last task finishes while it is being polled.
        flows.push(other, 0, false);
        assert_eq!(flows.pop(), Some(0));
        flows.leave(other);
        flows.charge(10 * US);
        assert!(flows.ids.is_empty() && flows.flows.is_empty());
        let id = flows.join(address(9));
        flows.push(id, 5, false);
        assert_eq!(flows.pop(), Some(5));
        flows.charge(10 * US);
        flows.leave(id);
        assert!(flows.is_empty() && flows.pop().is_none());
    }
}
