//! Runs clients' regular expressions, such as a consumer's subscription pattern, without blocking
//! the *shard* (the thread that serves the connection).
//!
//! [`RegexQueue::compile`] compiles an expression on a helper thread. [`ActiveRegex::filter`] then
//! matches it on the shard, and yields after each slice of work. A shard has at most [`ACTIVE_MAX`]
//! expressions at once, which bounds their memory and their share of the helper threads.
//!
//! Further requests wait, at most one per connection. Their principals are served in turn, so a
//! principal with many connections cannot starve the others.

use std::task::Poll;

use tailwater_group::{GroupError, Matcher};
use tailwater_security::Principal;
use tailwater_shards::{spawn_blocking, yield_now};

use crate::fair_queue::{FairPermit, FairSemaphore};

/// The most expressions that a shard compiles or matches at once. Each takes up to a few MiB.
const ACTIVE_MAX: u64 = 2;

/// The fixed cost of an ACL check, in the regex matcher's units of work. Each byte of the resource
/// name costs one more unit.
const ACL_CHECK_WORK: usize = 128;

/// One shard's queue of regular expressions.
pub(crate) struct RegexQueue {
    /// The [`ACTIVE_MAX`] permits, of which a principal may hold one.
    active: FairSemaphore,
}

/// A compiled expression. Dropping it admits the next request.
pub(crate) struct ActiveRegex {
    matcher: Box<Matcher>,
    _permit: FairPermit,
}

impl RegexQueue {
    pub(crate) fn new() -> Self {
        Self {
            active: FairSemaphore::new(ACTIVE_MAX, 1),
        }
    }

    /// Waits for a permit, then compiles the expression.
    ///
    /// # Errors
    /// As [`Matcher::compile`].
    pub(crate) async fn compile(
        &self,
        principal: &Principal,
        expression: &str,
    ) -> Result<ActiveRegex, GroupError> {
        let permit = self.active.acquire(principal.full()).await;

        let expression = expression.to_owned();
        let matcher = spawn_blocking(move || Matcher::compile(&expression).map(Box::new)).await?;
        Ok(ActiveRegex {
            matcher,
            _permit: permit,
        })
    }
}

impl ActiveRegex {
    /// Returns the items whose name is visible to the requester and matches the expression,
    /// yielding periodically.
    ///
    /// Names that the requester may not see are never matched, because the time or work that
    /// matching takes would reveal them.
    ///
    /// # Errors
    /// As [`Matcher::poll_match`].
    pub(crate) async fn filter<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        name_of: impl Fn(&T) -> &str,
        is_visible: impl Fn(&str) -> bool,
    ) -> Result<Vec<T>, GroupError> {
        let mut matched = Vec::new();
        for item in items {
            let name = name_of(&item);

            // Count the ACL check as work too, and yield when the slice is used up.
            if self
                .matcher
                .charge(ACL_CHECK_WORK + name.len())
                .is_pending()
            {
                yield_now().await;
            }
            if is_visible(name) && self.matches(name).await? {
                matched.push(item);
            }
        }
        Ok(matched)
    }

    async fn matches(&mut self, name: &str) -> Result<bool, GroupError> {
        loop {
            match self.matcher.poll_match(name)? {
                Poll::Ready(is_match) => return Ok(is_match),
                Poll::Pending => yield_now().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use tailwater_shards::sim::Simulation;

    use super::*;

    fn simulate(test: impl Future<Output = ()> + 'static) {
        let mut simulation = Simulation::new(1);
        let task = simulation.spawn("test", test);
        simulation.run_until_done(&task);
    }

    fn is_pending(future: Pin<&mut impl Future>) -> bool {
        future
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    #[test]
    fn one_principal_cannot_take_all_permits() {
        simulate(async {
            let queue = RegexQueue::new();
            let [alice, bob, carol] =
                ["alice", "bob", "carol"].map(|name| Principal::user(name).unwrap());
            {
                let first = queue.compile(&alice, "a").await.unwrap();
                let mut again = pin!(queue.compile(&alice, "a"));
                assert!(is_pending(again.as_mut()));
                let _second = queue.compile(&bob, "b").await.unwrap();
                let mut third = pin!(queue.compile(&carol, "c"));
                assert!(is_pending(third.as_mut()));
                drop(first);
                let _third = third.await.unwrap();
                assert!(is_pending(again.as_mut()));
            }
            assert!(queue.compile(&alice, "(").await.is_err());
            assert!(queue.compile(&alice, "a").await.is_ok());
        });
    }

    #[test]
    fn filter_yields_while_it_skips_hidden_names() {
        simulate(async {
            let queue = RegexQueue::new();
            let mut pattern = queue
                .compile(&Principal::user("alice").unwrap(), ".*")
                .await
                .unwrap();
            let checks = Cell::new(0);
            let hide = |_: &str| checks.replace(checks.get() + 1) == usize::MAX;
            let mut filter = pin!(pattern.filter(vec!["name"; 10_000], |name| name, hide));
            let matched = poll_fn(|context| {
                let polled = filter.as_mut().poll(context);
                assert!(checks.take() <= 256);
                polled
            });
            assert_eq!(matched.await, Ok(Vec::new()));
        });
    }
}
