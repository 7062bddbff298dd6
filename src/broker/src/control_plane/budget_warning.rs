//! Warns when the controller rejects a request because a metadata budget has no room for it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_metadata::{Budget, Controller};
use tailwater_shards::{Instant, now};

/// The minimum interval between two warnings about one budget. Clients can trigger them at will.
const INTERVAL: Duration = Duration::from_secs(60);

/// A rate-limited warning about the rejections of a [`Controller`].
#[derive(Debug, Default)]
pub struct BudgetWarning {
    /// When the last warning about each budget was logged.
    last: RefCell<BTreeMap<Budget, Instant>>,
}

impl BudgetWarning {
    /// Logs the rejection of the request that `controller` has just handled, if there was one.
    pub fn log_for(&self, controller: &Controller) {
        let Some(rejection) = controller.take_rejection() else {
            return;
        };

        let mut last = self.last.borrow_mut();
        let last_warning = last.get(&rejection.budget);
        if last_warning.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        last.insert(rejection.budget, now());

        let image = controller.state().image();
        let largest_owner = image.largest_owner(rejection.budget, rejection.unit);
        tracing::warn!(
            budget = rejection.budget.name(),
            unit = ?rejection.unit,
            used = rejection.usage.total,
            limit = rejection.usage.limit,
            principal = rejection.principal.as_deref(),
            principal_used = rejection.usage.owned,
            largest_owner = largest_owner.as_deref(),
            "metadata limit reached; rejecting additions of the largest owners; see `tailwater \
             users usage`"
        );
    }
}
