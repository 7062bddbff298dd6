//! Applies the rule of `tailwater_fair_share` to the services' budgets, whose owners are
//! [principals](crate::Caller::principal).
//!
//! A principal is an *administrator* for as long as one of its logins or console sessions holds an
//! [`Administrator`]. Budgets look that up by name, so code that only knows for whom it works, such
//! as a worker process, needs nothing else to use a reserve.

use std::sync::Mutex;
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tailwater_fair_share::{FairBudget, Priority, Rejection, Usage};
use tailwater_security::Operation;
use tokio::time::timeout;

use crate::lock;

/// An administrator has priority while it holds less than this part of a budget, which is the size
/// of the reserve. Beyond that it is a user like any other, so that its runaway client, or a broker
/// without ACLs on which every user is an administrator, cannot exclude everyone else.
const PRIORITY_DIVISOR: usize = 16;
/// Maximum time by which the request for a user's permissions delays a sign-in.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of [`Administrator`]s of each principal.
static ADMINISTRATORS: Mutex<FairBudget<String>> = Mutex::new(FairBudget::new(usize::MAX));

/// A guard that lets a principal use the reserves of this process's budgets until it is dropped.
#[derive(Debug)]
pub struct Administrator(String);

impl Administrator {
    /// Registers `principal` as an administrator.
    #[must_use]
    pub fn new(principal: &str) -> Self {
        lock(&ADMINISTRATORS).charge(principal, 1);
        Self(principal.to_owned())
    }

    /// Asks the broker whether the user of `client` may `Alter` the cluster. Returns `None` if the
    /// broker does not say.
    pub async fn is_user_of(client: &mut Client<Tokio>) -> Option<bool> {
        let operations = timeout(LOOKUP_TIMEOUT, Box::pin(client.cluster_operations())).await;
        Some(operations.ok()?.ok()?.contains(&Operation::Alter))
    }
}

impl Clone for Administrator {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl Drop for Administrator {
    fn drop(&mut self) {
        lock(&ADMINISTRATORS).release(&self.0, 1);
    }
}

pub(crate) fn is_administrator(principal: &str) -> bool {
    lock(&ADMINISTRATORS).held_by(principal) > 0
}

/// Returns the priority of the next request of `principal`, whose view of the budget is `usage`.
pub(crate) fn priority(usage: Usage, principal: &str) -> Priority {
    let holds_little = usage.owned < usage.limit.div_ceil(PRIORITY_DIVISOR);
    if holds_little && is_administrator(principal) {
        Priority::Reserved
    } else {
        Priority::Normal
    }
}

/// Decides whether `principal` may take `units` more of a budget. This is for code that counts the
/// `usage` itself. Other code uses a [`Quota`](crate::Quota) or a [`Budget`](crate::Budget).
///
/// # Errors
/// The units do not fit in the budget, or in the principal's share of it.
pub fn check_share(usage: Usage, principal: &str, units: usize) -> Result<(), Rejection> {
    // Most requests fit in their share, and need not lock the table of administrators.
    usage
        .check(units, Priority::Normal)
        .or_else(|_| usage.check(units, priority(usage, principal)))
}

/// Returns whether `units` more fit outside the reserve, whatever their owner holds. That is the
/// limit where room can be made by evicting a larger holder.
#[must_use]
pub fn fits_outside_reserve(usage: Usage, units: usize) -> bool {
    !matches!(
        usage.check(units, Priority::Normal),
        Err(Rejection::Full(_))
    )
}
