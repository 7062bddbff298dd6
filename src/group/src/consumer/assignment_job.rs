//! The computation of one target assignment of a consumer-protocol (KIP-848) group.
//!
//! When the group epoch has advanced, the group copies its members, subscriptions and topics into
//! an [`AssignmentJob`]. [`AssignmentJob::run`] needs nothing else, so a large group's job can run
//! on another thread (KIP-1263). The group then stores the [`ComputedAssignment`], which has the
//! new *target* of each member: the partitions that the member should eventually own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_coordinator::Record;
use uuid::Uuid;

use super::member::{Target, target_record};
use crate::assignor::{Assignor, Partitions, Subscriber};

/// A snapshot of everything that determines a group's next target assignment.
#[derive(Debug)]
pub struct AssignmentJob {
    pub(super) group: Arc<str>,
    pub(super) epoch: i32,
    pub(super) assignor: Assignor,
    /// Sorted by member ID.
    pub(super) members: Vec<MemberSnapshot>,
    /// The topics that match each regular expression.
    pub(super) matches: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    pub(super) topic_ids: BTreeMap<Arc<str>, Uuid>,
    pub(super) partition_counts: BTreeMap<Uuid, i32>,
}

/// One member of an [`AssignmentJob`].
#[derive(Debug)]
pub(super) struct MemberSnapshot {
    pub(super) id: Arc<str>,
    pub(super) instance: Option<Arc<str>>,
    pub(super) topic_names: Arc<[Arc<str>]>,
    pub(super) regex: Option<Arc<str>>,
    pub(super) target: Option<Arc<Target>>,
}

/// The result of an [`AssignmentJob`].
#[derive(Debug)]
pub struct ComputedAssignment {
    pub(crate) group: Arc<str>,
    pub(super) epoch: i32,
    /// The targets that differ from those in the snapshot, with their member IDs and encoded
    /// records.
    pub(super) changed: Vec<(Arc<str>, Arc<Target>, Record)>,
    pub(super) partition_counts: BTreeMap<Uuid, i32>,
}

impl AssignmentJob {
    /// Runs the assignor and encodes its result. The time grows with the number of partitions, and
    /// with members times topics.
    ///
    /// Dropping the job can take just as long, because it may hold the last references to the
    /// targets that the group has replaced.
    pub fn run(&self) -> ComputedAssignment {
        // Members with identical subscriptions, the common case, share one set of topic IDs.
        let mut subscriptions = BTreeMap::new();
        for member in &self.members {
            subscriptions
                .entry((&member.topic_names, &member.regex))
                .or_insert_with(|| self.subscribed_ids(member));
        }

        let none = Partitions::new();
        let subscribers = self.members.iter().map(|member| Subscriber {
            id: &member.id,
            instance: member.instance.as_deref(),
            topics: &subscriptions[&(&member.topic_names, &member.regex)],
            target: member
                .target
                .as_ref()
                .map_or(&none, |target| &target.partitions),
        });
        let targets = self
            .assignor
            .assign(&Vec::from_iter(subscribers), &self.partition_counts);

        // Keep only the targets that have changed.
        let mut changed = Vec::new();
        for (member, target) in std::iter::zip(&self.members, targets) {
            let previous = member.target.as_ref();
            if previous.is_none_or(|previous| previous.partitions != target) {
                let record = target_record(&self.group, &member.id, &target);
                changed.push((member.id.clone(), Target::new(target), record));
            }
        }

        ComputedAssignment {
            group: self.group.clone(),
            epoch: self.epoch,
            changed,
            partition_counts: self.partition_counts.clone(),
        }
    }

    /// Returns the IDs of the existing topics to which a member subscribes, by name or by regular
    /// expression.
    fn subscribed_ids(&self, member: &MemberSnapshot) -> BTreeSet<Uuid> {
        let matched = member
            .regex
            .iter()
            .filter_map(|regex| self.matches.get(regex))
            .flatten();
        let names = member.topic_names.iter().chain(matched);
        names
            .filter_map(|name| self.topic_ids.get(name).copied())
            .collect()
    }
}
