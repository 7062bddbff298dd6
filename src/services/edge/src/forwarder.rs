//! Forwards the topics in turn, each in commits of its own, so that one that fails or has a backlog blocks no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Fetched, Record};
use tailwater_fleet::{EdgeSettings, ForwardedTopic};
use tailwater_source::{Loss, Verdict};
use tokio::time::{Instant, sleep, sleep_until};

use crate::checkpoint::{Checkpoint, Position};
use crate::error::{EdgeError, Result};
use crate::outgoing::Converter;
use crate::pacer::Pacer;
use crate::session::Session;
use crate::site::{Activity, Backoff, Site, connect};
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
        site.progress().errors.retain(|activity, _| !matches!(activity, Activity::Forward(topic) if !settings.forward.contains_key(topic)));
        // Being throttled would keep transactions open, and delay the heartbeats.
        let rate = settings
            .bandwidth
            .unwrap_or(u64::MAX)
            .min(settings.quota.rate);
        let forwarder = Forwarder {
            site: &site,
            settings: &settings,
            pacer: Pacer::new(rate),
            backoffs: BTreeMap::new(),
            round: 0,
        };
        tokio::select! {
            () = Box::pin(forwarder.run()) => {}
            _ = changes.changed() => {}
        }
    }
}

struct Forwarder<'a> {
    site: &'a Site,
    settings: &'a EdgeSettings,
    pacer: Pacer,
    backoffs: BTreeMap<Activity, Backoff>,
    /// Rotates the partition that is read first.
    round: usize,
}

/// The state that is discarded when an upstream write fails.
struct Connections {
    local: LogReader,
    session: Session,
    converter: Converter,
    /// The topics whose idle partitions have been compared with their positions too.
    checked: BTreeSet<Arc<str>>,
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
                sleep(if current.is_some() {
                    settings.linger
                } else {
                    settings.linger.min(RETRY_POLL)
                })
                .await;
            }
        }
    }

    fn is_due(&self, activity: &Activity) -> bool {
        self.backoffs.get(activity).is_none_or(Backoff::is_due)
    }

    fn report<T>(&mut self, activity: Activity, outcome: Result<T>) -> Option<T> {
        let delay_max = self.settings.heartbeat * RETRY_HEARTBEATS_MAX;
        self.backoffs
            .entry(activity.clone())
            .or_default()
            .record(outcome.is_ok(), delay_max);
        self.site.report(activity, outcome)
    }

    async fn connect_if_needed(&mut self, current: &mut Option<Connections>) {
        let has_conflict = self.site.progress().clones.has_conflict();
        current.take_if(|it| it.session.is_broken || has_conflict);
        if current.is_none() && !has_conflict && self.is_due(&Activity::Connect) {
            let connected = Box::pin(self.connect()).await;
            *current = self.report(Activity::Connect, connected);
        }
    }

    async fn connect(&self) -> Result<Connections> {
        let local = LogReader::new(connect(&self.site.local).await?);
        let session = Session::open(&self.site.upstream, self.settings, self.pacer.timeout).await?;
        let converter = Converter::new(self.site, self.settings, &session.cluster_id)?;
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

    /// Forwards some of a topic's records, and waits as the bandwidth limit requires. Returns whether it has more.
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
        let outcome = Box::pin(self.forward(connections, name, settings)).await;
        let sent_bytes = connections.session.sent_bytes() - sent_before;
        match &outcome {
            Ok(is_full) => self
                .pacer
                .handle_commit(sent_bytes, started.elapsed(), *is_full),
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

    async fn forward(
        &self,
        connections: &mut Connections,
        name: &str,
        settings: ForwardedTopic,
    ) -> Result<bool> {
        connections.session.open_topic(name).await?;
        let topic = TopicBounds::load(connections.local.client(), name).await?;
        self.correct_positions(connections, &topic).await?;
        let (fetched, has_backlog) = self.read(connections, &topic).await?;
        // A clone may have been detected while this process was connecting or reading.
        if fetched.is_empty() || self.site.progress().clones.has_conflict() {
            return Ok(false);
        }
        let Connections {
            local,
            session,
            converter,
            ..
        } = connections;
        // If the positions also hold after the fetch, the records are from the same logs.
        let topic = TopicBounds::load(local.client(), name).await?;
        let mut chunks = Vec::new();
        for fetched in fetched {
            let position = &session.checkpoint.positions[name][&fetched.partition];
            let found = local.check(&topic, fetched.partition, position).await?;
            if found.is_some_and(|found| found.verdict == Verdict::Reset) {
                return Err(EdgeError::AwaitingReset);
            }
            chunks.push(converter.convert(fetched, position, settings).await?);
        }
        let records: usize = chunks.iter().map(|chunk| chunk.records.len()).sum();
        session.forward(name, settings.delivery, chunks).await?;
        self.site.metrics.forwarded_records.inc_by(records as u64);
        Ok(has_backlog)
    }

    /// Gives each partition a position that is in its log, and commits the changes together with their report.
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
            // A replaced log can also have deleted records, so a corrected position is checked again.
            while let Some(position) = checkpoint.position(&topic.name, partition)
                && !(is_checked
                    && position.topic_id == topic.id
                    && position.offset == available.end)
                && let Some(found) = local.check(topic, partition, position).await?
            {
                // Clones would otherwise keep resetting each other's positions.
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

    /// Reads up to the budget. Also returns whether committed records were left.
    async fn read(
        &self,
        connections: &mut Connections,
        topic: &TopicBounds,
    ) -> Result<(Vec<Fetched>, bool)> {
        let positions = &connections.session.checkpoint.positions[&*topic.name];
        let mut ranges: Vec<_> = topic
            .bounds
            .iter()
            .map(|(index, available)| (*index, positions[index].offset..available.end))
            .collect();
        ranges.retain(|(_, offsets)| !offsets.is_empty());
        let first = self.round.checked_rem(ranges.len()).unwrap_or(0);
        ranges.rotate_left(first);
        let mut all = Vec::new();
        let mut budget = self.pacer.budget_bytes;
        let mut has_backlog = false;
        for (partition, offsets) in ranges {
            if budget == 0 {
                return Ok((all, true));
            }
            if let Some(fetched) = connections
                .local
                .read(&topic.name, partition, offsets.clone(), budget)
                .await?
            {
                budget = budget.saturating_sub(fetched.records.iter().map(memory_bytes).sum());
                has_backlog |= fetched.next_offset < fetched.end_offset.min(offsets.end);
                all.push(fetched);
            }
        }
        Ok((all, has_backlog))
    }
}

fn memory_bytes(record: &Record) -> usize {
    size_of::<Record>() + record.bytes()
}

/// Moves a position into the log, and records the incident. It skips no record that may not have been forwarded.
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
            "the log was rolled back below offset {from}; forwarding resumed at {offset}, so records may be repeated"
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
