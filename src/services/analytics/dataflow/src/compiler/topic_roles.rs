//! The roles in which a plan reads its topics.

use std::collections::BTreeSet;

use datafusion::logical_expr::LogicalPlan;
use serde::{Deserialize, Serialize};

use super::PlanContext;
use crate::temporal_join::{TemporalJoin, Version};

/// A query's topics by their role. A topic that is read twice can have both.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicRoles {
    /// The topics that describe a current state: tables, and the right sides of as-of joins and
    /// lookup joins. Their old records matter, so they are read from their beginning, and before
    /// the streams that are joined with them.
    pub tables: BTreeSet<String>,
    /// The other topics, whose records are events.
    pub streams: BTreeSet<String>,
    /// Whether a table is read by a lookup join, whose results depend on when records arrive.
    pub has_lookup: bool,
}

impl TopicRoles {
    /// Finds the roles in a plan that has no subqueries.
    pub(super) fn of(plan: &LogicalPlan, context: &PlanContext) -> Self {
        let mut roles = Self::default();
        roles.add(plan, false, context);
        roles
    }

    fn add(&mut self, plan: &LogicalPlan, is_looked_up: bool, context: &PlanContext) {
        if let LogicalPlan::TableScan(scan) = plan
            && let Some(source) = (context.source)(scan)
        {
            if is_looked_up || source.is_latest {
                self.tables.insert(source.topic);
            } else {
                self.streams.insert(source.topic);
            }
        } else if let Some(TemporalJoin { join, version }) = TemporalJoin::of(plan) {
            self.has_lookup |= *version == Version::Current;
            self.add(&join.left, is_looked_up, context);
            self.add(&join.right, true, context);
        } else {
            for input in plan.inputs() {
                self.add(input, is_looked_up, context);
            }
        }
    }
}
