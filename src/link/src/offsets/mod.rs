//! Copies committed offsets from a link's *source*, the cluster whose topics it mirrors. Each node
//! runs one such task, on shard 0, for the groups that it coordinates.
//!
//! A round has three steps, and none of them makes a round trip for each group:
//!
//! 1. `snapshot` reads the groups' offsets from the source.
//! 2. `ends` reads where the source's partitions end, and says when the mirrors have got there.
//!    Only then are the offsets safe, because everything that the groups had written is here.
//! 3. `copier` commits the offsets, through `local`.
//!
//! If the mirrors lag, the snapshot stays *pending* for later rounds. A newer one does not replace
//! it, because mirrors that are always a little behind would never reach the newest ends. The task
//! thus holds at most two snapshots.
//!
//! A switchover cannot wait for a mirror that has stopped, and that it leaves behind. Its round
//! copies the offsets in the *switching* topics once all other mirrors have caught up.
//!
//! The offsets wait for all topics, because Kafka does not record which topics a group writes. They
//! wait for the mirrors' last stable offsets and not their high watermarks: a transaction's offsets
//! can be visible before its other markers are written, and a promotion aborts open transactions.

mod copier;
mod ends;
mod local;
mod snapshot;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_broker::link::LinkReport;
use tailwater_metadata::link::{LinkStatus, Pattern};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep};
use uuid::Uuid;

use self::copier::Copier;
use self::ends::{Obstacle, SourceEnds};
use self::snapshot::{Snapshot, SyncedTopics};
use crate::error::LinkError;
use crate::shard::ShardLink;
use crate::shared_state::{Routes, TICK};
use crate::source::CachedClient;

/// How long a round waits for the mirrors before it leaves its snapshot pending.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for a switchover, which requests another round afterwards.
const SWITCHING_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause between two looks at the mirrors. Each look queries every node.
const CATCH_UP_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(40), Duration::from_millis(500));

/// The state of the offset sync.
struct Offsets {
    link: Rc<ShardLink>,
    client: CachedClient,
    copier: Copier,
    /// The topics that have been mirrored since this process started.
    mirrored: BTreeSet<Uuid>,
    /// The oldest snapshot that still waits for the mirrors.
    pending: Option<Snapshot>,
    /// A mirror for which the snapshot of the last round waits.
    obstacle: Option<Obstacle>,
}

/// What a round works on.
struct Round<'a> {
    routes: &'a Routes,
    groups: &'a Pattern,
    topics: SyncedTopics,
    /// The local IDs of `topics`.
    topic_ids: BTreeSet<Uuid>,
    /// The local IDs of the mirrors that a switchover is about to promote.
    switching: BTreeSet<Uuid>,
    /// Whether an operator's command waits for the round.
    is_requested: bool,
}

/// Runs the offset sync until it is dropped.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let mut offsets = Offsets {
        link: Rc::clone(&link),
        client: CachedClient::default(),
        copier: Copier::new(link.broker.clone()),
        mirrored: BTreeSet::new(),
        pending: None,
        obstacle: None,
    };
    let rounds = &link.offset_rounds;
    let mut ended = now();
    loop {
        rounds.pause(TICK).await;
        let config = link.config();
        let is_requested = rounds.is_requested();
        let is_early = config
            .as_ref()
            .is_some_and(|config| ended.elapsed() < config.refresh);
        if is_early && !is_requested {
            continue;
        }

        let round = rounds.start();
        let switching = link.requested_syncs.switching_in(round);
        let mut report = LinkReport::default();
        let mut outcome = Ok(());
        if let Some(groups) = config.as_ref().and_then(|config| config.groups.as_ref()) {
            outcome = Box::pin(offsets.sync(groups, &switching, is_requested)).await;
            offsets.describe(&mut report);
            report.groups_problem = match &outcome {
                // The obstacle is in the report already.
                Ok(()) | Err(LinkError::OffsetsWait(_)) => None,
                Err(error) => Some(error.to_string()),
            };
        } else {
            offsets.pending = None;
        }

        log_new_errors(&link, &report);
        link.offset_report.replace(report);
        link.requested_syncs.record_outcome(round, &outcome);
        rounds.finish();
        ended = now();
    }
}

/// Logs the problems in `report` that the previous round did not have.
fn log_new_errors(link: &ShardLink, report: &LinkReport) {
    let before = link.offset_report.borrow();
    let problems = [
        (&report.groups_problem, &before.groups_problem),
        (&report.groups_blocked, &before.groups_blocked),
    ];
    for (problem, earlier) in problems {
        if let Some(error) = problem
            && problem != earlier
        {
            tracing::warn!(link = %link.name, %error, "link: cannot sync group offsets");
        }
    }
}

impl Offsets {
    /// Syncs the groups that match `groups`, continuing after failures. Returns the first error.
    /// Offsets that remain pending are an error only if they are in the topics `switching`.
    async fn sync(
        &mut self,
        groups: &Pattern,
        switching: &[String],
        is_requested: bool,
    ) -> Result<(), LinkError> {
        let routes = self.link.routes().ok_or(LinkError::NoMetadata)?;
        let topics = self.synced_topics(&routes);
        if topics.is_empty() {
            self.pending = None;
            self.obstacle = None;
            self.copier.group_ahead = None;
            return Ok(());
        }
        let image = self.link.broker.image();
        let switching = switching.iter().filter_map(|name| image.topic(name));
        let round = Round {
            routes: &routes,
            groups,
            topic_ids: topics.values().copied().collect(),
            topics,
            switching: switching.map(|topic| topic.id).collect(),
            is_requested,
        };

        // Try the pending snapshot first, which also works while the source is down. A failure to
        // commit shows again with the new snapshot.
        if let Some(pending) = &self.pending {
            let status = self.link.broker.link_status(&self.link.name).await?;
            self.obstacle = pending.ends.obstacles(&status).into_iter().next();
            if self.obstacle.is_none()
                && let Some(pending) = self.pending.take()
            {
                _ = self.copy_all(&round, &pending, &status).await;
            }
        }

        // Read the offsets, and only then the ends. Offsets that have not changed are safe already.
        let client = self.client.get(&routes.source).await?;
        let broker = &self.link.broker;
        let mut snapshot =
            Snapshot::read(broker, client, groups, &round.topics, &round.switching).await?;
        let changed = self.copier.changed_topics(&snapshot).await;
        // The mutant is a deliberate bug, which only the simulator's self-test enables.
        if !changed.is_empty() && !mutant::is_injected(Mutant::OffsetsSyncedBeforeOutputs) {
            snapshot.ends = Box::pin(SourceEnds::read(&self.link, round.routes, client)).await?;
        }

        let read = snapshot.error.clone().map_or(Ok(()), Err);
        let must_switch = !changed.is_disjoint(&round.switching);
        let copied = self.copy_when_safe(&round, snapshot, must_switch).await;
        read.and(copied)
    }

    /// Returns the topics whose offsets are synced: the mirrors, and the topics that have been
    /// promoted since this process started.
    fn synced_topics(&mut self, routes: &Routes) -> SyncedTopics {
        let image = self.link.broker.image();
        self.mirrored.retain(|id| image.topic_by_id(*id).is_some());

        let mut topics = SyncedTopics::new();
        for topic in image.topics_of_link(&self.link.name) {
            if topic.followed().is_some() {
                self.mirrored.insert(topic.id);
            }
            if let Some(at_source) = routes.source_of(topic)
                && self.mirrored.contains(&topic.id)
                && !topic.config.is_frozen
            {
                topics.insert(Arc::clone(&at_source.name), topic.id);
            }
        }
        topics
    }

    /// Copies `snapshot` if the mirrors reach its ends soon, and otherwise leaves it pending. With
    /// `must_switch`, fails unless at least its offsets in the switching topics are copied.
    async fn copy_when_safe(
        &mut self,
        round: &Round<'_>,
        snapshot: Snapshot,
        must_switch: bool,
    ) -> Result<(), LinkError> {
        let link = Rc::clone(&self.link);
        let wait_max = if must_switch {
            SWITCHING_WAIT_MAX
        } else {
            CATCH_UP_WAIT_MAX
        };
        let deadline = now() + wait_max;
        let mut backoff = CATCH_UP_BACKOFF;
        let outcome = loop {
            let status = link.broker.link_status(&link.name).await?;
            let obstacles = snapshot.ends.obstacles(&status);
            self.obstacle = obstacles.first().cloned();
            let Some(first) = obstacles.first() else {
                self.pending = None;
                return self.copy_all(round, &snapshot, &status).await;
            };

            // Find the obstacle that this round must wait for.
            let is_left_behind = |obstacle: &&Obstacle| {
                let mirror = status.topic(&obstacle.topic);
                obstacle.is_stopped()
                    && mirror.is_none_or(|mirror| !round.switching.contains(&mirror.topic_id))
            };
            let awaited = if round.switching.is_empty() {
                Some(first)
            } else {
                let mut others = obstacles
                    .iter()
                    .filter(|obstacle| !is_left_behind(obstacle));
                others.next().filter(|_| must_switch)
            };
            let Some(awaited) = awaited else {
                // The pending snapshot is older, and would undo this copy.
                self.pending = None;
                let topics = &round.switching;
                let copy = self.copier.copy(&snapshot, topics, &status, round.groups);
                break Box::pin(copy).await;
            };

            // A periodic round also makes way for a requested one.
            let makes_way = !round.is_requested && link.offset_rounds.is_requested();
            if awaited.is_stopped() || makes_way || now() >= deadline {
                let error = LinkError::OffsetsWait(awaited.to_string());
                Box::pin(self.copier.copy_lower_bounds(&snapshot, &status)).await;
                break if must_switch { Err(error) } else { Ok(()) };
            }
            sleep(backoff.next_delay()).await;
        };

        let earlier = self.pending.take();
        let mut earlier = earlier.filter(|earlier| earlier.ends.lead_to(&snapshot.ends));
        if let Some(earlier) = &mut earlier {
            earlier.follow_rewinds(&snapshot);
        }
        self.pending = Some(earlier.unwrap_or(snapshot));
        outcome
    }

    /// Copies all offsets of a snapshot whose ends the mirrors have reached.
    async fn copy_all(
        &mut self,
        round: &Round<'_>,
        snapshot: &Snapshot,
        status: &LinkStatus,
    ) -> Result<(), LinkError> {
        let topics = &round.topic_ids;
        Box::pin(self.copier.copy(snapshot, topics, status, round.groups)).await?;
        if snapshot.error.is_none() {
            self.link.offsets_read_at.set(Some(snapshot.read_at));
        }
        Ok(())
    }

    /// Adds the state after a round to `report`.
    fn describe(&self, report: &mut LinkReport) {
        report.groups = self.copier.group_count();
        if let Some(group) = &self.copier.group_ahead {
            report.notes.push(format!(
                "some groups, such as {group}, have offsets here that are ahead of the source's \
                 or that it lacks; they keep them unless you delete the groups here"
            ));
        }
        match &self.obstacle {
            Some(obstacle) if obstacle.is_stopped() => {
                report.groups_blocked = Some(obstacle.to_string());
            }
            Some(obstacle) => report.groups_waiting = Some(obstacle.to_string()),
            None => {}
        }
    }
}
