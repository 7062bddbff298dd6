//! A limit that its owners share fairly, and for which they wait.
//!
//! A [`Budget`] gives each owner the same share as a [`Quota`](crate::Quota), but a caller waits
//! where a quota rejects. Each owner has a queue of its own. When units are released, the next
//! request is that of an administrator, or else of the owner that would then hold the least. Equal
//! owners take turns. However many requests others have queued, a newcomer therefore waits for at
//! most one request of each.
//!
//! [`with_permit`] ties any permit to a response's bytes, so that the memory stays counted until the
//! response has been sent.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tailwater_fair_share::{FairBudget, Priority};
use tokio::sync::oneshot;

use crate::lock;
use crate::share::priority;

/// Returns a buffer that holds `permit` until its last slice is dropped, also in a socket's write
/// queue.
pub fn with_permit(bytes: Vec<u8>, permit: impl Send + 'static) -> Bytes {
    struct Owner<P> {
        bytes: Vec<u8>,
        _permit: P,
    }

    impl<P> AsRef<[u8]> for Owner<P> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Owner {
        bytes,
        _permit: permit,
    })
}

/// A semaphore whose units are shared fairly among owners, so that some cannot make the others
/// wait.
pub struct Budget(Arc<Mutex<State>>);

/// Units of a [`Budget`], which are released when this is dropped.
pub struct BudgetPermit {
    state: Arc<Mutex<State>>,
    owner: String,
    units: usize,
    /// The request's key in its owner's queue, while it waits there.
    ticket: u64,
}

struct State {
    held: FairBudget<String>,
    owner_max: usize,
    /// The queues of the owners that are waiting.
    queues: HashMap<String, Queue>,
    /// The owners of `queues` in the order in which they are served, except for those that wait for
    /// their own permits because of `owner_max`.
    order: BTreeMap<Place, String>,
    /// The source of tickets and turns.
    sequence: u64,
}

/// The waiting requests of one owner.
struct Queue {
    by_ticket: BTreeMap<u64, Request>,
    /// When the owner began to wait, or was last served.
    turn: u64,
    place: Option<Place>,
}

struct Request {
    units: usize,
    granted: oneshot::Sender<()>,
}

/// An owner's place in the order of service. The smallest is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    lacks_priority: bool,
    /// What the owner would hold after its next request.
    units: usize,
    turn: u64,
}

impl Place {
    const FIRST_WITHOUT_PRIORITY: Self = Self {
        lacks_priority: true,
        units: 0,
        turn: 0,
    };
}

impl Budget {
    /// Creates a budget of `limit` units. That must be at least 2, because one is in the reserve.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        assert!(limit >= 2, "a budget needs a unit outside its reserve");
        Self(Arc::new(Mutex::new(State {
            held: FairBudget::new(limit),
            owner_max: usize::MAX,
            queues: HashMap::new(),
            order: BTreeMap::new(),
            sequence: 0,
        })))
    }

    /// Limits each owner to `owner_max` units, however many are free. Fairness does not need this.
    /// It is for units that use something else too, such as CPU time.
    #[must_use]
    pub fn with_owner_max(self, owner_max: usize) -> Self {
        lock(&self.0).owner_max = owner_max;
        self
    }

    /// Returns whether a request is waiting, so that a holder that can pause should release its
    /// units.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        !lock(&self.0).queues.is_empty()
    }

    /// Waits for `units`. A request counts as at most a quarter of the budget, so that even the
    /// largest fits beside what others keep for long.
    pub async fn acquire(&self, owner: &str, units: usize) -> BudgetPermit {
        let (granted, is_granted) = oneshot::channel();
        let permit = {
            let mut state = lock(&self.0);
            let units = units
                .min(state.owner_max)
                .min(state.held.limit().div_ceil(4));
            BudgetPermit {
                state: Arc::clone(&self.0),
                owner: owner.to_owned(),
                units,
                ticket: state.push(owner, Request { units, granted }),
            }
        };

        // If this future is dropped, the permit withdraws the request or releases its units.
        is_granted
            .await
            .expect("a request leaves its queue only when it is granted or withdrawn");
        permit
    }
}

impl State {
    /// Queues a request, grants it if possible, and returns its ticket.
    fn push(&mut self, owner: &str, request: Request) -> u64 {
        self.sequence += 1;
        let ticket = self.sequence;

        let is_next = self.order.is_empty() && !self.queues.contains_key(owner);
        if is_next && self.may_grant(owner, request.units, Priority::Normal) {
            self.grant(owner, request);
            return ticket;
        }

        let queue = self.queues.entry(owner.to_owned()).or_insert(Queue {
            by_ticket: BTreeMap::new(),
            turn: ticket,
            place: None,
        });
        queue.by_ticket.insert(ticket, request);
        self.update_place(owner);
        self.serve();
        ticket
    }

    fn may_grant(&self, owner: &str, units: usize, priority: Priority) -> bool {
        let usage = self.held.usage(owner);
        usage.owned + units <= self.owner_max && usage.check(units, priority).is_ok()
    }

    fn grant(&mut self, owner: &str, request: Request) {
        self.held.charge(owner, request.units);
        // If the caller has just stopped waiting, its permit is about to release the units.
        _ = request.granted.send(());
    }

    /// Moves an owner to its place in the order, after a change to its queue or to what it holds.
    fn update_place(&mut self, owner: &str) {
        let Some(queue) = self.queues.get_mut(owner) else {
            return;
        };
        if let Some(place) = queue.place.take() {
            self.order.remove(&place);
        }
        let Some((_, next)) = queue.by_ticket.first_key_value() else {
            self.queues.remove(owner);
            return;
        };

        let usage = self.held.usage(owner);
        let place = Place {
            lacks_priority: priority(usage, owner) == Priority::Normal,
            units: usage.owned + next.units,
            turn: queue.turn,
        };
        if place.units <= self.owner_max {
            queue.place = Some(place);
            self.order.insert(place, owner.to_owned());
        }
    }

    /// Grants requests in order, for as long as the next one fits.
    fn serve(&mut self) {
        while let Some(owner) = self.next_owner() {
            self.sequence += 1;
            let queue = self.queues.get_mut(&owner).expect("the owner is waiting");
            queue.turn = self.sequence;
            let (_, request) = queue.by_ticket.pop_first().expect("no queue is empty");
            self.grant(&owner, request);
            self.update_place(&owner);
        }
    }

    /// Returns the first administrator if its request fits, or else the first other owner if its
    /// request fits.
    fn next_owner(&self) -> Option<String> {
        let boundary = Place::FIRST_WITHOUT_PRIORITY;
        let candidates = [
            (self.order.range(..boundary).next(), Priority::Reserved),
            (self.order.range(boundary..).next(), Priority::Normal),
        ];
        candidates.into_iter().find_map(|(first, priority)| {
            let (place, owner) = first?;
            let units = place.units - self.held.held_by(owner);
            self.may_grant(owner, units, priority)
                .then(|| owner.clone())
        })
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        let queue = state.queues.get_mut(&self.owner);
        let withdrawn = queue.and_then(|queue| queue.by_ticket.remove(&self.ticket));
        if withdrawn.is_none() {
            state.held.release(&self.owner, self.units);
        }

        state.update_place(&self.owner);
        state.serve();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::Administrator;

    /// Queues a request, which must not be granted at once.
    fn wait<'a>(budget: &'a Budget, owner: &'a str, units: usize) -> BoxFuture<'a, BudgetPermit> {
        let mut waiting = budget.acquire(owner, units).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    }

    fn fill(budget: &Budget, owner: &str) -> Vec<BudgetPermit> {
        std::iter::from_fn(|| budget.acquire(owner, 1).now_or_never()).collect()
    }

    #[test]
    fn newcomer_waits_for_at_most_one_request_of_each_owner() {
        let budget = Budget::new(2);
        let running = fill(&budget, "a");
        let mut of_a = Vec::from_iter((0..100).map(|_| wait(&budget, "a", 1)));
        let mut of_b = Vec::from_iter((0..100).map(|_| wait(&budget, "b", 1)));
        let newcomer = wait(&budget, "newcomer", 1);

        drop(running);
        drop(of_a.remove(0).now_or_never().expect("a was first"));
        drop(of_b.remove(0).now_or_never().expect("b was second"));
        assert!(newcomer.now_or_never().is_some());

        drop((of_a, of_b));
        let state = lock(&budget.0);
        assert!(state.queues.is_empty() && state.order.is_empty());
        assert_eq!(state.held.total(), 0);
    }

    #[test]
    fn serves_the_smallest_holder_first() {
        let budget = Budget::new(8);
        let [mut large, _b, _c, _d] = ["large", "b", "c", "d"].map(|owner| fill(&budget, owner));
        let mut of_large = wait(&budget, "large", 1);
        let of_small = wait(&budget, "small", 1);

        large.pop();
        assert!((&mut of_large).now_or_never().is_none());
        assert!(of_small.now_or_never().is_some());
    }

    #[test]
    fn administrator_passes_the_queue_into_the_reserve() {
        let budget = Budget::new(3);
        let _running = ["a", "b"].map(|owner| fill(&budget, owner));
        let _waiting = wait(&budget, "c", 1);
        let _administrator = Administrator::new("passes the queue");
        assert_eq!(fill(&budget, "passes the queue").len(), 1);
    }

    #[test]
    fn owner_at_its_maximum_delays_no_other() {
        let budget = Budget::new(100).with_owner_max(2);
        let mut running = fill(&budget, "a");
        let waiting = wait(&budget, "a", 1);
        assert_eq!(fill(&budget, "b").len(), 2);

        running.pop();
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn oversized_request_fits_beside_a_quarter_that_is_kept() {
        let budget = Budget::new(1600);
        let acquire = |units| budget.acquire("a", units).now_or_never();
        let _kept = acquire(400).expect("the budget is unused");
        assert!(acquire(usize::MAX).is_some());
    }

    #[test]
    fn slice_of_a_buffer_holds_its_permit() {
        let permit = Arc::new(());
        let slice = with_permit(vec![1, 2], Arc::clone(&permit)).slice(1..);
        assert_eq!(Arc::strong_count(&permit), 2);
        drop(slice);
        assert_eq!(Arc::strong_count(&permit), 1);
    }
}
