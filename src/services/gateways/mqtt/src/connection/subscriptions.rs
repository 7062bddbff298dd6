//! Links a connected MQTT session to the Kafka topics and share groups that it reads. One reader
//! per Kafka topic matches the records for all connections, and tells each connection which offsets
//! to look at.
//!
//! - A *hub* is that reader.
//! - A *listener* is a connection's registration with a hub.
//! - To *attach* to a hub is to register a listener.
//! - The *backlog* is the offsets that a listener has collected because they may match.
//! - A *scan* is one pass over the retained messages, which a new subscription gets.
//!
//! The [`Session`] has what is stored: filters, cursors (the offsets up to which records are
//! delivered) and starting offsets. [`Subscriptions`] has what exists only while the client is
//! connected: the listeners, and a membership in each shared subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rmqtt_codec::v5::RetainHandling;

use super::Peer;
use crate::delivery::{Listener, Membership, ResumedQueue};
use crate::error::Result;
use crate::session::{Filter, Offsets, RetainedScan, Session, Subscription, TopicProgress};

/// A connection's membership in a shared subscription.
struct JoinedShare {
    filter: Filter,
    _membership: Membership,
    /// The group's ID. The device's permission for the group is checked for as long as this is
    /// kept.
    _group: Arc<str>,
}

/// The subscriptions of a connected session.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// One for each of [`Session::topics`], or `None` if the session no longer reads that topic.
    listeners: Vec<Option<Listener>>,
    shares: Vec<JoinedShare>,
    /// The approximate memory, as of the last [`Self::measure`].
    pub(super) bytes: usize,
}

impl Subscriptions {
    /// Resumes a session's subscriptions. Skips those that the device is no longer allowed.
    pub(super) async fn resume(peer: &Peer, session: &mut Session) -> Result<Self> {
        Box::pin(track_shared_topics(peer, session)).await?;
        let mut resumed = Self::default();
        let mut topics = Vec::new();
        resumed.listeners.resize_with(session.topics.len(), || None);

        // Join the shared subscriptions, and collect the topics of the other subscriptions.
        for Subscription { filter, .. } in &session.subscriptions {
            if !peer.device.resume(filter).await? {
                continue;
            }
            let filter_topics = peer.device.authorize_read(filter.pattern())?;
            if filter.is_shared() {
                let group = Box::pin(peer.device.authorize_group(filter)).await?;
                resumed.join(peer, filter, group)?;
            } else {
                topics.extend(filter_topics);
            }
        }

        // An unacknowledged message needs its topic to be sent again, even if the client has
        // unsubscribed since.
        for exchange in &session.in_flight {
            if let Some(delivery) = &exchange.delivery {
                topics.push(Arc::clone(&session.topics[delivery.topic].topic));
            }
        }

        for topic in peer.instance.environment.routes.topics() {
            if topics.contains(&topic) {
                Box::pin(resumed.attach(peer, session, &topic)).await?;
            }
        }
        resumed.measure();
        Ok(resumed)
    }

    pub(super) fn listener(&self, topic: usize) -> Option<&Listener> {
        self.listeners.get(topic)?.as_ref()
    }

    /// Recomputes [`Self::bytes`].
    pub(super) fn measure(&mut self) {
        self.bytes = self.listeners.iter().flatten().map(Listener::bytes).sum();
    }

    /// Waits until a topic's hub is up to date, and listens to it if the session does not yet.
    pub(super) async fn attach(
        &mut self,
        peer: &Peer,
        session: &mut Session,
        topic: &Arc<str>,
    ) -> Result<()> {
        let hub = peer.instance.hubs.get(topic).await?;
        let ends = hub.catch_up().await?;
        let known = session
            .topics
            .iter()
            .position(|progress| progress.topic == *topic);
        let index = known.unwrap_or(session.topics.len());
        if self.listener(index).is_some() {
            return Ok(());
        }

        // Add the topic to the session, or compare the stored progress with the log as it is now.
        let fresh = TopicProgress {
            topic: Arc::clone(topic),
            topic_id: hub.topic_id,
            ..TopicProgress::default()
        };
        if known.is_none() {
            hub.check_located()?;
            session.topics.push(fresh);
            self.listeners.push(None);
        } else if let Some(records) = reconcile_progress(session, index, fresh, &ends) {
            peer.report_gap(&mut session.gap, &records);
        }

        let routes = &peer.instance.environment.routes;
        let is_in_topic = |filter: &Filter| routes.topics_of(filter.pattern()).contains(topic);
        let mut filters = Vec::new();
        for Subscription { filter, .. } in &session.subscriptions {
            if !filter.is_shared() && is_in_topic(filter) {
                filters.push(filter.clone());
            }
        }

        // Only a session that was subscribed to the topic has a backlog to read.
        let has_backlog = known.is_some() && !filters.is_empty();
        let queue = has_backlog.then(|| ResumedQueue {
            cursor: &session.topics[index].cursor,
            filters: Vec::from_iter(
                session
                    .queued_filters()
                    .filter(|filter| is_in_topic(filter)),
            ),
        });
        self.listeners[index] = Some(Listener::new(hub, &peer.mailbox, filters, queue)?);
        Ok(())
    }

    /// Adds or replaces an unshared subscription in its topics, which must be attached. A new
    /// subscription fails unless the hubs have an offset in every partition.
    pub(super) fn add(
        &mut self,
        session: &mut Session,
        subscription: Subscription,
        topics: &[Arc<str>],
        handling: RetainHandling,
    ) -> Result<()> {
        let filter = &subscription.filter;
        let is_new = session.subscription(filter).is_none();
        for Listener { hub, .. } in self.listeners.iter().flatten() {
            if is_new && topics.contains(&hub.topic) {
                hub.check_located()?;
            }
        }

        for (progress, listener) in session.topics.iter_mut().zip(&mut self.listeners) {
            let Some(listener) = listener else { continue };
            if !topics.contains(&progress.topic) {
                continue;
            }

            // `at` is the first record that the hub will match against the filter, and the scan
            // covers the retained messages before it. A new subscription starts at the high
            // watermarks, `end`. If an open transaction holds the hub back, say at 90 with `end` at
            // 100, the scan misses the messages with RETAIN from 90 to 99. The subscription then
            // starts at 90 for those messages, and at 100 for all others.
            let at = listener.add(filter).merge(&progress.cursor, i64::max);
            if is_new {
                let end = listener.hub.last_high_watermarks().merge(&at, i64::max);
                if end == at || handling == RetainHandling::NoAtSubscribe {
                    progress.starts.push((filter.clone(), end));
                } else {
                    progress.starts.push((filter.clone(), at.clone()));
                    progress.unretained_starts.push((filter.clone(), end));
                }
            }

            // Schedule the retained messages (MQTT 5, section 3.8.3.1).
            let wants_retained = match handling {
                RetainHandling::AtSubscribe => true,
                RetainHandling::AtSubscribeNew => is_new,
                RetainHandling::NoAtSubscribe => false,
            };
            if wants_retained {
                if !is_new {
                    progress.scans.retain(|scan| scan.filter != *filter);
                }
                progress.scans.push_back(RetainedScan {
                    filter: filter.clone(),
                    at,
                    after: None,
                });
            }
        }

        session.subscribe(subscription);
        Ok(())
    }

    /// Starts to receive the messages of a stored shared subscription.
    pub(super) fn join(&mut self, peer: &Peer, filter: &Filter, group: Arc<str>) -> Result<()> {
        let membership = peer
            .instance
            .share_workers
            .join(&peer.instance, filter, &peer.mailbox)?;
        self.shares.push(JoinedShare {
            filter: filter.clone(),
            _membership: membership,
            _group: group,
        });
        Ok(())
    }

    /// Removes a subscription, and returns whether it existed.
    pub(super) fn remove(&mut self, session: &mut Session, filter: &Filter) -> bool {
        for listener in self.listeners.iter_mut().flatten() {
            listener.remove(filter);
        }
        self.shares.retain(|share| share.filter != *filter);
        session.unsubscribe(filter)
    }

    /// Copies the progress of the backlogs into the session, and returns whether there was any.
    pub(super) fn checkpoint(&self, session: &mut Session) -> bool {
        let mut has_moved = false;
        for (progress, listener) in session.topics.iter_mut().zip(&self.listeners) {
            let Some(listener) = listener else { continue };
            let cursor = listener.cursor().merge(&progress.cursor, i64::max);

            // Forget the starting offsets that the cursor has passed.
            progress
                .starts
                .retain(|(_, start)| !cursor.has_reached(start));
            progress
                .unretained_starts
                .retain(|(_, start)| !cursor.has_reached(start));

            has_moved |= cursor != progress.cursor;
            progress.cursor = cursor;
        }
        has_moved
    }
}

/// Resets a session's progress in the topic at `index` if that topic has been recreated or
/// truncated, and then returns a description of the loss.
///
/// `fresh` is an empty progress with the topic's current ID, and `ends` are its high watermarks.
pub(super) fn reconcile_progress(
    session: &mut Session,
    index: usize,
    fresh: TopicProgress,
    ends: &Offsets,
) -> Option<String> {
    let topic = &fresh.topic;
    let progress = &mut session.topics[index];
    let from = &progress.cursor.0;
    if progress.topic_id != fresh.topic_id {
        let records = format!("{topic} was deleted, with the session at offsets {from:?}");
        *progress = fresh;
        return Some(records);
    }

    // A cursor beyond the end means that an unclean leader election has truncated the log.
    let to = &ends.0;
    let is_truncated = !ends.has_reached(&progress.cursor) && to.len() >= from.len();
    if !is_truncated {
        return None;
    }
    let records = format!("{topic} was truncated to offsets {to:?}, with the session at {from:?}");

    // New records will take the truncated offsets. Clear the topic ID of each unacknowledged
    // message that was there. An ID that is not the topic's makes the sender treat the message as
    // deleted, rather than send a new record in its place.
    for exchange in &mut session.in_flight {
        if let Some(delivery) = &mut exchange.delivery
            && delivery.topic == index
            && !delivery.location.is_before(ends)
        {
            delivery.topic_id = 0;
        }
    }
    *progress = TopicProgress {
        cursor: progress.cursor.merge(ends, i64::min),
        ..fresh
    };
    Some(records)
}

/// Updates [`Session::shared_topics`], the IDs of the topics that the shared subscriptions read. A
/// changed ID means that the topic was deleted, which is reported as lost records. Creates missing
/// topics.
pub(super) async fn track_shared_topics(peer: &Peer, session: &mut Session) -> Result<()> {
    let mut topics = BTreeSet::new();
    let mut ids = BTreeMap::new();
    for Subscription { filter, .. } in &session.subscriptions {
        if filter.is_shared() {
            topics.extend(peer.instance.environment.routes.topics_of(filter.pattern()));
        }
    }

    for topic in topics {
        let current = peer.instance.topics.get(&topic, Duration::ZERO).await?;
        let id = current.id.as_u128();
        if session
            .shared_topics
            .get(&topic)
            .is_some_and(|stored_id| *stored_id != id)
        {
            let records = format!("{topic} was deleted, with the queue of a shared subscription");
            peer.report_gap(&mut session.gap, &records);
        }
        ids.insert(topic, id);
    }
    session.shared_topics = ids;
    Ok(())
}
