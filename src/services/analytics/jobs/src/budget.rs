//! The budgets that the owners of jobs share: the number of jobs, and the memory of their records
//! in the jobs topic, which every instance keeps.
//!
//! A new job needs room, and so does a change that makes a job's settings larger. Other changes,
//! pausing and deleting always work. A status is always stored, but it lists further partitions
//! only if there is room for them.

use tailwater_fair_share::{FairBudget, Priority, Rejection};
use tailwater_service::StateKind;

use crate::JobError;
use crate::state::{ClusterState, Definition};

const JOBS_MAX: usize = 256;
/// Maximum jobs of an owner who lacks `Alter` on the cluster, however few others have. A job also
/// uses CPU time, and topics that the service creates in its own name.
const JOBS_PER_OWNER_MAX: usize = 8;
/// An administrator can always have one part in this many of the bytes, which is the size of the
/// reserve. The parts of other owners' statuses that need no room may have grown into the
/// reserve itself.
const ADMINISTRATOR_DIVISOR: usize = 16;

/// What each owner's jobs use.
pub(crate) struct JobBudget {
    count: FairBudget<String>,
    bytes: FairBudget<String>,
}

impl JobBudget {
    pub(crate) fn of(state: &ClusterState) -> Self {
        let mut budget = Self {
            count: FairBudget::new(JOBS_MAX),
            bytes: FairBudget::new(StateKind::Jobs.bytes_max()),
        };
        for job in state.jobs() {
            budget.charge(&job.definition.owner, state.bytes_of(job.id));
        }
        budget
    }

    fn charge(&mut self, owner: &str, bytes: usize) {
        self.count.charge(owner, 1);
        self.bytes.charge(owner, bytes);
    }

    /// Fails unless `owner` may have a further job, whose records have `bytes`.
    pub(crate) fn check(
        &self,
        owner: &str,
        bytes: usize,
        priority: Priority,
    ) -> Result<(), JobError> {
        if priority == Priority::Normal && self.count.held_by(owner) >= JOBS_PER_OWNER_MAX {
            return Err(JobError::Conflict(format!(
                "a user without Alter on the cluster can own at most {JOBS_PER_OWNER_MAX} jobs"
            )));
        }

        let by_count = self.count.usage(owner).check(1, priority);
        by_count.map_err(|rejection| no_room("the cluster's number of jobs", rejection))?;
        self.check_growth(owner, bytes, priority)
    }

    /// Fails unless the records of `owner`'s jobs may grow by `bytes`.
    pub(crate) fn check_growth(
        &self,
        owner: &str,
        bytes: usize,
        priority: Priority,
    ) -> Result<(), JobError> {
        let usage = self.bytes.usage(owner);
        let holds_little = usage.owned + bytes <= usage.limit / ADMINISTRATOR_DIVISOR;
        if priority == Priority::Reserved && holds_little {
            return Ok(());
        }

        let by_size = usage.check(bytes, priority);
        by_size.map_err(|rejection| {
            no_room("the bytes for jobs, 1/32 of --services-memory", rejection)
        })
    }

    /// Charges `bytes` more to the owner of a job if there is room, and returns whether it did.
    pub(crate) fn try_grow(&mut self, job: &Definition, bytes: usize) -> bool {
        let has_room = self.check_growth(&job.owner, bytes, job.priority()).is_ok();
        if has_room {
            self.bytes.charge(&job.owner, bytes);
        }
        has_room
    }
}

fn no_room(budget: &str, rejection: Rejection) -> JobError {
    JobError::Conflict(format!(
        "no room in {budget}: {rejection}; delete unused indexes, views or other jobs"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrator_has_room_after_statuses_have_filled_the_budget() {
        let mut budget = JobBudget::of(&ClusterState::default());
        budget.bytes.set_limit(1600);
        budget.charge("user", 2000);
        assert!(budget.check_growth("user", 0, Priority::Normal).is_ok());
        assert!(budget.check_growth("user", 1, Priority::Normal).is_err());
        assert!(budget.check("root", 100, Priority::Reserved).is_ok());
        assert!(budget.check("root", 101, Priority::Reserved).is_err());
    }

    #[test]
    fn greedy_owners_leave_room_for_a_newcomer_and_an_administrator() {
        // Small jobs run into the limit on their number, and large jobs into that on their size.
        for (bytes, exhausted) in [(100, "number of jobs"), (100_000, "bytes for jobs")] {
            let mut budget = JobBudget::of(&ClusterState::default());
            budget.bytes.set_limit(4 << 20);
            for owner in 0..40 {
                let owner = owner.to_string();
                while budget.check(&owner, bytes, Priority::Normal).is_ok() {
                    budget.charge(&owner, bytes);
                }
            }

            let rejection = budget.check("39", bytes, Priority::Normal).unwrap_err();
            assert!(rejection.to_string().contains(exhausted));
            assert!(budget.check("newcomer", 1000, Priority::Normal).is_ok());
            assert!(budget.check("0", bytes, Priority::Reserved).is_ok());
        }
    }
}
