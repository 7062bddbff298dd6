//! A fair queue that gives each flow (a client IP address) equal CPU time, however many tasks it
//! has (Demers, Keshav and Shenker, 1989).
//!
//! The scheduler [pops](FairQueue::pop) a task, polls it, and [charges](FairQueue::charge) its flow
//! for the time taken. Charges move the flow forward in virtual time: a flow's next poll starts
//! where its previous poll ended, and the flow with the earliest finish time runs first. The
//! virtual clock is the start time of the current poll, so an idle flow gains neither credit nor
//! debt. A poll's cost is known only afterwards. Until then it is estimated as the cost of the
//! flow's previous poll, and at least [`POLL_NANOS_MIN`].
//!
//! For example, if the polls of flow A take 100 µs and those of flow B take 25 µs, B runs four
//! times for each poll of A:
//!
//! ```text
//!   virtual time (µs)  0    25   50   75   100  125
//!   flow A             |-------------------|-----
//!   flow B             |----|----|----|----|----|
//! ```
//!
//! Invariants: a flow is in the heap exactly once while it has a ready task here and no task being
//! polled. Otherwise the flow is not in the heap. When no flow is waiting, all debt is cleared.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::scheduler::{DEBT_NANOS_MAX, Nanos};

/// The minimum estimated cost of a flow's next poll.
const POLL_NANOS_MIN: Nanos = 25_000;

/// A fair queue of ready tasks of type `T`.
pub(super) struct FairQueue<T> {
    /// Per-flow state, indexed by flow id.
    flows: Vec<FlowState<T>>,
    /// The waiting flows, with the earliest estimated finish time on top.
    order: BinaryHeap<Reverse<Rank>>,
    /// The virtual clock.
    clock: Nanos,
    /// The latest virtual finish time of any flow.
    furthest: Nanos,
    /// The number of heap insertions so far, which breaks ties.
    arrivals: u64,
}

/// The queue's state for one flow.
struct FlowState<T> {
    ready: VecDeque<T>,
    /// Whether one of the flow's tasks is being polled.
    is_served: bool,
    /// The virtual finish time of the flow's last poll, or its start time while that poll is queued
    /// or running.
    virtual_time: Nanos,
    /// The cost of the flow's last poll.
    last_cost: Nanos,
}

/// A heap entry, ordered by estimated virtual finish time (`finish_tag`) and then by arrival.
/// `start_tag` is the virtual time at which the flow's poll starts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    finish_tag: Nanos,
    arrival: u64,
    start_tag: Nanos,
    flow: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue {
            flows: Vec::new(),
            order: BinaryHeap::new(),
            clock: 0,
            furthest: 0,
            arrivals: 0,
        }
    }
}

impl<T> Default for FlowState<T> {
    fn default() -> Self {
        FlowState {
            ready: VecDeque::new(),
            is_served: false,
            virtual_time: 0,
            last_cost: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Returns whether no flow is waiting. The flow being served is not counted.
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Adds a ready task to its flow.
    pub(super) fn push(&mut self, flow: usize, task: T) {
        if flow >= self.flows.len() {
            self.flows.resize_with(flow + 1, FlowState::default);
        }

        let state = &mut self.flows[flow];
        state.ready.push_back(task);

        // A flow that was idle joins the heap now. A flow that is being served rejoins it in
        // `charge`.
        if state.ready.len() == 1 && !state.is_served {
            self.enqueue(flow);
        }
    }

    /// Inserts the flow into the heap. A flow that has been idle starts at the virtual clock.
    fn enqueue(&mut self, flow: usize) {
        let state = &mut self.flows[flow];
        state.virtual_time = state.virtual_time.max(self.clock);
        self.arrivals += 1;
        self.order.push(Reverse(Rank {
            finish_tag: state.virtual_time + state.last_cost.max(POLL_NANOS_MIN),
            arrival: self.arrivals,
            start_tag: state.virtual_time,
            flow,
        }));
    }

    /// Returns the next task and its flow. The caller must call [`FairQueue::charge`] before
    /// popping again.
    pub(super) fn pop(&mut self) -> Option<(usize, T)> {
        let Reverse(next) = self.order.pop()?;
        self.clock = self.clock.max(next.start_tag);
        let state = &mut self.flows[next.flow];
        state.is_served = true;
        let task = state.ready.pop_front();
        Some((next.flow, task.expect("a queued flow has a ready task")))
    }

    /// Returns another ready task of the flow being served.
    pub(super) fn pop_from_flow(&mut self, flow: usize) -> Option<T> {
        self.flows[flow].ready.pop_front()
    }

    /// Charges the flow for a task poll that took `elapsed`.
    ///
    /// While a flow is ahead of the virtual clock (*in debt*), every other waiting flow may run for
    /// that long. So the charge is capped at [`DEBT_NANOS_MAX`] divided by the number of flows. For
    /// example, with 9 other flows waiting, a poll of 50 ms is charged as 2 ms. The cap is never
    /// below [`POLL_NANOS_MIN`].
    pub(super) fn charge(&mut self, flow: usize, elapsed: Nanos) {
        let others = self.order.len() as u64 + 1;
        let cost = elapsed.min((DEBT_NANOS_MAX / others).max(POLL_NANOS_MIN));

        let state = &mut self.flows[flow];
        state.is_served = false;
        state.virtual_time += cost;
        state.last_cost = cost;
        let has_more = !state.ready.is_empty();

        self.furthest = self.furthest.max(state.virtual_time);

        // Clear all debt when no other flow is waiting.
        if self.order.is_empty() {
            self.clock = self.furthest;
        }

        if has_more {
            self.enqueue(flow);
        }
    }

    /// Removes the state of a flow that has no tasks left.
    pub(super) fn forget(&mut self, flow: usize) {
        let state = self.flows.get_mut(flow).map(std::mem::take);
        let state = state.unwrap_or_default();
        assert!(state.ready.is_empty(), "a task that has ended is not ready");
        // Advance the virtual clock. Otherwise a flow that is recreated for every poll would always
        // start ahead of long-lived flows.
        self.clock = self.clock.max(state.virtual_time);
    }

    /// Removes all ready tasks, at shard shutdown.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.order.clear();
        self.flows
            .iter_mut()
            .flat_map(|state| state.ready.drain(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;

    /// Runs `count` polls of always-ready tasks with the given per-flow costs. Returns the flow and
    /// start time of each poll.
    fn serve(queue: &mut FairQueue<()>, costs: &[Nanos], count: usize) -> Vec<(usize, Nanos)> {
        let mut now = 0;
        let serve = |_| {
            let (flow, ()) = queue.pop().expect("all are always ready");
            let began = now;
            now += costs[flow];
            queue.push(flow, ());
            queue.charge(flow, costs[flow]);
            (flow, began)
        };
        (0..count).map(serve).collect()
    }

    fn with_tasks(counts: &[usize]) -> FairQueue<()> {
        let mut queue = FairQueue::default();
        for (flow, count) in counts.iter().enumerate() {
            (0..*count).for_each(|_| queue.push(flow, ()));
        }
        queue
    }

    #[test]
    fn flows_get_equal_time_regardless_of_poll_cost_and_task_count() {
        let mut queue = with_tasks(&[2_000, 1, 3]);
        let costs = [10 * US, 200 * US, 50 * US];
        let served = serve(&mut queue, &costs, 20_000);
        let served_time =
            |flow| served.iter().filter(|(of, _)| *of == flow).count() as u64 * costs[flow];
        let all = served_time(0) + served_time(1) + served_time(2);
        for flow in 0..3 {
            assert!(
                served_time(flow).abs_diff(all / 3) <= 400 * US,
                "{}",
                served_time(flow)
            );
        }
    }

    #[test]
    fn light_flow_runs_before_backlogged_flows() {
        let mut queue = with_tasks(&[10; 200]);
        let costs = [100 * US; 201];
        serve(&mut queue, &costs, 5_000);
        for _ in 0..50 {
            queue.push(200, ());
            let mut before = 0;
            loop {
                let (flow, ()) = queue.pop().unwrap();
                queue.charge(flow, costs[flow] / 4);
                if flow == 200 {
                    break;
                }
                queue.push(flow, ());
                before += 1;
            }
            assert!(before <= 2, "waited for {before} polls");
            serve(&mut queue, &costs, 100);
        }
    }

    #[test]
    fn flow_debt_is_capped_and_cleared_when_idle() {
        let mut queue = with_tasks(&[1, 1]);
        let (flow, ()) = queue.pop().unwrap();
        queue.push(flow, ());
        // Simulate the machine pausing for a second during a poll.
        queue.charge(flow, 1_000_000 * US);
        let served = serve(&mut queue, &[100 * US; 2], 300);
        let next = served.iter().find(|(of, _)| *of == flow).unwrap();
        assert!((9_000 * US..=21_000 * US).contains(&next.1), "{}", next.1);

        let mut queue = with_tasks(&[1, 0]);
        for cost in [20_000 * US, 100 * US] {
            let (first, ()) = queue.pop().unwrap();
            queue.charge(first, cost);
            queue.push(first, ());
        }
        queue.push(1, ());
        let served = serve(&mut queue, &[100 * US; 2], 10);
        for flow in 0..2 {
            assert!(served.iter().take(3).any(|(of, _)| *of == flow));
        }
    }
}
