//! The task that forwards the topics of an edge *site* (this broker) to the central *upstream*
//! cluster.
//!
//! The topics take *turns*, and a *round* is one turn for each. Each turn is a transaction of its
//! own, so a topic that fails or has a backlog blocks no other. A turn is [`Forwarder::forward`]:
//!
//! 1. Compare the *positions* (the next offsets to forward) with the local log. If the log has lost
//!    records, move the positions and record an *incident* for the site's status.
//! 2. Read as many bytes as the *pacer*, which limits the bandwidth, allows.
//! 3. Check the positions again, and commit the records upstream together with the new positions.
//!
//! If the upstream topic rejects the commit because of a record, the next turns send fewer records,
//! until the [`RejectionSearch`] has found that record.
//!
//! The *session* owns the site's transactional ID, and its *checkpoint* has the committed
//! positions. A *clone* is another process with this site's credentials, such as a copy of its
//! disk. Forwarding pauses while a clone is running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Fetched, Record};
use tailwater_fleet::{EdgeSettings, ForwardedTopic, RejectionPolicy};
use tailwater_source::{Loss, Verdict};
use tokio::time::{Instant, sleep, sleep_until};

use crate::checkpoint::{Checkpoint, Position};
use crate::error::{EdgeError, Result};
use crate::outgoing::{Converter, Destination};
use crate::pacer::Pacer;
use crate::rejections::RejectionSearch;
use crate::session::Session;
use crate::site::{Activity, RetrySchedule, Site, connect};
use crate::source::{Discontinuity, LogReader, TopicBounds};

/// The longest delay between attempts, in heartbeat intervals.
const RETRY_HEARTBEATS_MAX: u32 = 3;
/// The longest pause after a failure before the next check whether an attempt is due.
const RETRY_POLL: Duration = Duration::from_secs(1);

/// Forwards for ever. New settings start a new session, which aborts any open transaction.
pub(crate) async fn run(site: Arc<Site>) {
    let mut changes = site.settings.subscribe();
    loop {
        let settings = Arc::clone(&changes.borrow_and_update());

        // Forget the errors of topics that are no longer forwarded.
        site.progress().errors.retain(|activity, _| match activity {
            Activity::Forward(topic) => settings.forward.contains_key(topic),
            _ => true,
        });

        // Stay within the upstream quota too. Being throttled would keep transactions open, and
        // delay the heartbeats.
        let rate = settings
            .bandwidth
            .unwrap_or(u64::MAX)
            .min(settings.quota.rate);
        let forwarder = Forwarder {
            site: &site,
            settings: &settings,
            pacer: Pacer::new(rate),
            retries: BTreeMap::new(),
            searches: BTreeMap::new(),
            round: 0,
        };
        tokio::select! {
            () = Box::pin(forwarder.run()) => {}
            _ = changes.changed() => {}
        }
    }
}

/// The forwarding under one version of the settings.
struct Forwarder<'a> {
    site: &'a Site,
    settings: &'a EdgeSettings,
    pacer: Pacer,
    retries: BTreeMap<Activity, RetrySchedule>,
    /// The search for a rejected record, by topic. It outlasts the session, which a rejection ends.
    searches: BTreeMap<String, RejectionSearch>,
    /// The number of rounds so far, which rotates the partition that is read first.
    round: usize,
}

/// The state that is discarded when an upstream write fails.
struct Connections {
    local: LogReader,
    session: Session,
    converter: Converter,
    /// The topics whose positions have all been compared with the log. After that, idle partitions
    /// are not compared again.
    checked: BTreeSet<Arc<str>>,
}

/// The records that one turn has read.
struct Backlog {
    fetched: Vec<Fetched>,
    /// Whether the topic has committed records that this turn has not read.
    has_more: bool,
}

impl Backlog {
    fn has_record(&self, matches: impl FnMut(&Record) -> bool) -> bool {
        let mut records = self.fetched.iter().flat_map(|fetched| &fetched.records);
        records.any(matches)
    }

    /// Leaves the records to later turns that this turn's commit should not have.
    fn fit_to(&mut self, destination: &Destination<'_>) {
        for fetched in &mut self.fetched {
            let fitting_count = destination.limits.fitting_count(&fetched.records);
            let count = fitting_count.min(destination.search.count_max(fetched));
            if let Some(first_left) = fetched.records.get(count) {
                fetched.next_offset = first_left.offset;
                fetched.records.truncate(count);
                self.has_more = true;
            }
        }
    }
}

impl Forwarder<'_> {
    async fn run(mut self) {
        let settings = self.settings;
        let mut current = None;
        loop {
            let mut has_backlog = false;
            self.connect_if_needed(&mut current).await;
            for (name, topic) in &settings.forward {
                if let Some(connections) = &mut current {
                    has_backlog |= self.take_turn(connections, name, *topic).await;
                    self.connect_if_needed(&mut current).await;
                }
            }
            self.round = self.round.wrapping_add(1);

            if !has_backlog {
                let pause = if current.is_some() {
                    settings.linger
                } else {
                    settings.linger.min(RETRY_POLL)
                };
                sleep(pause).await;
            }
        }
    }

    fn is_due(&self, activity: &Activity) -> bool {
        self.retries.get(activity).is_none_or(RetrySchedule::is_due)
    }

    /// Shows the outcome of an activity in the status, and schedules its next attempt.
    fn report<T>(&mut self, activity: Activity, outcome: Result<T>) -> Option<T> {
        let delay_max = self.settings.heartbeat * RETRY_HEARTBEATS_MAX;
        self.retries
            .entry(activity.clone())
            .or_default()
            .record(outcome.is_ok(), delay_max);
        self.site.report(activity, outcome)
    }

    /// Replaces broken connections. Stays disconnected while a clone is running, because the two
    /// processes would keep fencing each other's sessions.
    async fn connect_if_needed(&mut self, current: &mut Option<Connections>) {
        let has_conflict = self.site.progress().clones.has_conflict();
        current.take_if(|connections| connections.session.is_broken || has_conflict);
        if current.is_none() && !has_conflict && self.is_due(&Activity::Connect) {
            let connected = Box::pin(self.connect()).await;
            *current = self.report(Activity::Connect, connected);
        }
    }

    async fn connect(&self) -> Result<Connections> {
        let local = LogReader::new(connect(&self.site.local).await?);
        let session = Session::open(&self.site.upstream, self.settings, self.pacer.timeout).await?;
        let converter = Converter::new(self.site, self.settings, &session.cluster_id)?;

        // Show the checkpoint to the status reporter. Each turn does that, but without topics there
        // are no turns.
        if self.settings.forward.is_empty() {
            self.site.progress().checkpoint = Some(Arc::clone(&session.checkpoint));
        }
        Ok(Connections {
            local,
            session,
            converter,
            checked: BTreeSet::new(),
        })
    }

    /// Forwards some of a topic's records, and waits as the bandwidth limit requires. Returns
    /// whether the topic has more records.
    async fn take_turn(
        &mut self,
        connections: &mut Connections,
        name: &str,
        settings: ForwardedTopic,
    ) -> bool {
        let activity = Activity::Forward(name.to_owned());
        if !self.is_due(&activity) {
            return false;
        }

        let started = Instant::now();
        let sent_before = connections.session.sent_bytes();
        let mut search = self.searches.remove(name).unwrap_or_default();
        let outcome = Box::pin(self.forward(connections, name, settings, &mut search)).await;
        self.searches.insert(name.to_owned(), search);
        let sent_bytes = connections.session.sent_bytes() - sent_before;

        // Adapt the size of the next commit. A slow failure counts as a timeout.
        match &outcome {
            Ok(has_more) => self
                .pacer
                .handle_commit(sent_bytes, started.elapsed(), *has_more),
            Err(_) if started.elapsed() > self.pacer.timeout / 2 => {
                self.pacer.handle_timeout(sent_bytes)
            }
            Err(_) => {}
        }

        let has_backlog = self.report(activity, outcome).unwrap_or(false);
        self.site.progress().checkpoint = Some(Arc::clone(&connections.session.checkpoint));
        if sent_bytes > 0 {
            self.site.metrics.sent_bytes.inc_by(sent_bytes as u64);
            sleep_until(started + self.pacer.time_for(sent_bytes)).await;
        }
        has_backlog
    }

    /// Forwards one commit of a topic's records. Returns whether the topic has more.
    async fn forward(
        &self,
        connections: &mut Connections,
        name: &str,
        settings: ForwardedTopic,
        search: &mut RejectionSearch,
    ) -> Result<bool> {
        connections.session.open_topic(name).await?;
        let topic = TopicBounds::load(connections.local.client(), name).await?;
        self.correct_positions(connections, &topic).await?;

        // Wait for the first status to be accepted, which reveals the upstream time.
        let Some(upstream_clock) = self.site.progress().upstream_clock else {
            return Ok(false);
        };

        let mut backlog = self.read(connections, &topic, search.partition()).await?;
        // A clone may have been detected while this process was connecting or reading.
        if backlog.fetched.is_empty() || self.site.progress().clones.has_conflict() {
            *search = RejectionSearch::Idle;
            return Ok(false);
        }

        let Connections {
            local,
            session,
            converter,
            ..
        } = connections;

        // Change or skip records only by the upstream topic's current configuration.
        let mut destination = Destination {
            settings,
            limits: session.limits(name).await?,
            now_ms: upstream_clock.now_ms(),
            search,
        };
        if backlog.has_record(|record| destination.affects(record)) {
            destination.limits = session.reload_limits(name).await?;
        }
        backlog.fit_to(&destination);
        let Backlog { fetched, has_more } = backlog;
        let search_if_rejected = RejectionSearch::after_rejection_of(&fetched);
        let next_offset = fetched[0].next_offset;

        // Check the positions again. If they also hold after the fetch, the log was not replaced or
        // rolled back meanwhile. Otherwise the next turn corrects them.
        let topic = TopicBounds::load(local.client(), name).await?;
        let mut chunks = Vec::new();
        for fetched in fetched {
            let position = &session.checkpoint.positions[name][&fetched.partition];
            let found = local.check(&topic, fetched.partition, position).await?;
            if found.is_some_and(|found| found.verdict == Verdict::Reset) {
                return Err(EdgeError::AwaitingReset);
            }
            chunks.push(converter.convert(fetched, position, &destination).await?);
        }

        let records: usize = chunks.iter().map(|chunk| chunk.records.len()).sum();
        match session.forward(name, settings.delivery, chunks).await {
            Err(EdgeError::Rejected(error)) if settings.rejected == RejectionPolicy::Skip => {
                *search = search_if_rejected.with_reason(error.to_string());
                return Ok(true);
            }
            outcome => outcome?,
        }
        search.handle_commit(next_offset);
        self.site.metrics.forwarded_records.inc_by(records as u64);
        Ok(has_more)
    }

    /// Gives each partition a position that is in its log, and commits the changes together with
    /// their incidents.
    async fn correct_positions(
        &self,
        connections: &mut Connections,
        topic: &TopicBounds,
    ) -> Result<()> {
        let Connections {
            local,
            session,
            checked,
            ..
        } = connections;

        // The checkpoint is copied only if a position changes.
        let mut checkpoint = Arc::clone(&session.checkpoint);
        let is_checked = checked.contains(&topic.name);
        for (&partition, available) in &topic.bounds {
            if checkpoint.position(&topic.name, partition).is_none() {
                let first = Position {
                    topic_id: topic.id,
                    ..Position::default()
                };
                Arc::make_mut(&mut checkpoint).set_position(&topic.name, partition, first)?;
            }

            // Check a corrected position again, because a replaced log can also have deleted
            // records.
            while let Some(position) = checkpoint.position(&topic.name, partition) {
                let is_idle = position.topic_id == topic.id && position.offset == available.end;
                if is_checked && is_idle {
                    break;
                }
                let Some(found) = local.check(topic, partition, position).await? else {
                    break;
                };

                // Reset a position only when it is certain that no clone is running. Clones have
                // different logs, and would keep resetting each other's positions.
                if found.verdict == Verdict::Reset && !self.site.progress().clones.is_alone() {
                    return Err(EdgeError::AwaitingReset);
                }
                correct(Arc::make_mut(&mut checkpoint), topic, partition, &found)?;
            }
        }

        if !Arc::ptr_eq(&checkpoint, &session.checkpoint) {
            session
                .replace_checkpoint(Arc::unwrap_or_clone(checkpoint))
                .await?;
        }
        if !is_checked {
            checked.insert(Arc::clone(&topic.name));
        }
        Ok(())
    }

    /// Fetches once from each partition that has records, until the budget is used up. With
    /// `only_partition`, no other partition is read.
    async fn read(
        &self,
        connections: &mut Connections,
        topic: &TopicBounds,
        only_partition: Option<i32>,
    ) -> Result<Backlog> {
        let positions = &connections.session.checkpoint.positions[&*topic.name];
        let mut ranges = Vec::new();
        for (&partition, available) in &topic.bounds {
            let unread = positions[&partition].offset..available.end;
            if !unread.is_empty() && only_partition.is_none_or(|only| only == partition) {
                ranges.push((partition, unread));
            }
        }
        // Begin with another partition in each round, so that a busy one does not starve the
        // others.
        let first = self.round.checked_rem(ranges.len()).unwrap_or(0);
        ranges.rotate_left(first);

        let mut backlog = Backlog {
            fetched: Vec::new(),
            has_more: only_partition.is_some(),
        };
        let mut budget = self.pacer.budget_bytes;
        for (partition, offsets) in ranges {
            if budget == 0 {
                backlog.has_more = true;
                break;
            }
            let reading = connections
                .local
                .read(&topic.name, partition, offsets.clone(), budget);
            let Some(fetched) = reading.await? else {
                continue;
            };
            budget = budget.saturating_sub(fetched.records.iter().map(memory_bytes).sum());
            backlog.has_more |= fetched.next_offset < fetched.end_offset.min(offsets.end);
            backlog.fetched.push(fetched);
        }
        Ok(backlog)
    }
}

fn memory_bytes(record: &Record) -> usize {
    size_of::<Record>() + record.bytes()
}

/// Moves a position to where forwarding can resume, and records the incident. Records may then be
/// repeated, but no record is skipped that is still in the log and may not have been forwarded.
fn correct(
    checkpoint: &mut Checkpoint,
    topic: &TopicBounds,
    partition: i32,
    found: &Discontinuity,
) -> Result<()> {
    let mut position = checkpoint.positions[&*topic.name][&partition].clone();
    let from = position.offset;
    let offset = found.resume_at;
    let incident = match found.loss {
        Loss::Deleted { .. } => format!(
            "offsets {from} to {} were deleted before they were forwarded",
            offset - 1
        ),
        Loss::Recreated => format!(
            "the topic was replaced; any records of the old one from offset {from} on are missing"
        ),
        _ => format!(
            "the log was rolled back below offset {from}; forwarding resumed at {offset}, so \
             records may be repeated"
        ),
    };

    if found.verdict == Verdict::Reset {
        checkpoint.incidents.resets += 1;
        position.generation += 1;
    } else {
        checkpoint.incidents.lost += offset.abs_diff(from);
    }

    position.topic_id = topic.id;
    position.offset = offset;
    position
        .fingerprints
        .retain(|fingerprint| fingerprint.offset() < offset);
    checkpoint.add_incident(format!("{}-{partition}: {incident}", topic.name));
    checkpoint.set_position(&topic.name, partition, position)
}
