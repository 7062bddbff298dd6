//! The ties between a connected session and the hubs and share groups that it reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rmqtt_codec::v5::RetainHandling;

use super::Peer;
use crate::delivery::{Listener, Membership};
use crate::error::Result;
use crate::session::{Filter, RetainedScan, Session, Subscription, TopicProgress};

/// The subscriptions of a connected session.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// One for each of [`Session::topics`], or `None` if the session no longer reads that topic.
    listeners: Vec<Option<Listener>>,
    /// With the group ID that keeps the permission checked.
    memberships: Vec<(Filter, Membership, Arc<str>)>,
    /// The approximate memory, as of the last [`Self::measure`].
    pub(super) bytes: usize,
}

impl Subscriptions {
    /// Resumes a session's subscriptions. Fails if the device has lost the permission for one.
    pub(super) async fn resume(peer: &Peer, session: &mut Session) -> Result<Self> {
        Box::pin(track_shared_topics(peer, session)).await?;
        let mut resumed = Self::default();
        let mut topics = Vec::new();
        resumed.listeners.resize_with(session.topics.len(), || None);
        for Subscription { filter, .. } in &session.subscriptions {
            let of_filter = peer.device.authorize_read(filter.pattern())?;
            if filter.is_shared() {
                resumed.join(
                    peer,
                    filter,
                    Box::pin(peer.device.authorize_group(filter)).await?,
                )?
            } else {
                topics.extend(of_filter)
            }
        }
        let unfinished = session
            .in_flight
            .iter()
            .filter_map(|it| it.delivery.as_ref());
        topics.extend(unfinished.map(|it| Arc::clone(&session.topics[it.topic].topic)));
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
        let known = session.topics.iter().position(|it| it.topic == *topic);
        let index = known.unwrap_or(session.topics.len());
        if self.listener(index).is_some() {
            return Ok(());
        }
        let empty = TopicProgress {
            topic: Arc::clone(topic),
            topic_id: hub.topic_id,
            ..TopicProgress::default()
        };
        let routes = &peer.instance.environment.routes;
        let all = session.subscriptions.iter().map(|it| &it.filter);
        let filters = Vec::from_iter(
            all.filter(|it| !it.is_shared() && routes.topics_of(it.pattern()).contains(topic))
                .cloned(),
        );
        match session.topics.get_mut(index) {
            None => {
                hub.check_located()?;
                session.topics.push(empty);
                self.listeners.push(None);
            }
            Some(progress) if progress.topic_id != hub.topic_id => {
                let cursor = &progress.cursor.0;
                peer.report_gap(
                    &mut session.gap,
                    &format!("{topic} was deleted, with the session at offsets {cursor:?}"),
                );
                *progress = empty;
            }
            // An unclean leader election has truncated the log.
            Some(progress)
                if !ends.has_reached(&progress.cursor)
                    && ends.0.len() >= progress.cursor.0.len() =>
            {
                let to = &ends.0;
                let from = &progress.cursor.0;
                peer.report_gap(
                    &mut session.gap,
                    &format!(
                        "{topic} was truncated to offsets {to:?}, with the session at {from:?}"
                    ),
                );
                let unfinished = session
                    .in_flight
                    .iter_mut()
                    .filter_map(|it| it.delivery.as_mut());
                for lost in
                    unfinished.filter(|it| it.topic == index && !it.location.is_before(&ends))
                {
                    lost.topic_id = 0;
                }
                *progress = TopicProgress {
                    cursor: progress.cursor.merge(&ends, i64::min),
                    ..empty
                };
            }
            Some(_) => {}
        }
        let cursor = known
            .filter(|_| !filters.is_empty())
            .map(|it| &session.topics[it].cursor);
        self.listeners[index] = Some(hub.listen(&peer.mailbox, filters, cursor)?);
        Ok(())
    }

    /// Adds or replaces an unshared subscription in its topics, which must be attached. A new one needs an offset in
    /// every partition.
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
            let Some(listener) = listener
                .as_mut()
                .filter(|_| topics.contains(&progress.topic))
            else {
                continue;
            };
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
            if handling == RetainHandling::AtSubscribe
                || handling == RetainHandling::AtSubscribeNew && is_new
            {
                progress.scans.retain(|it| it.filter != *filter);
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
        self.memberships.push((filter.clone(), membership, group));
        Ok(())
    }

    /// Removes a subscription, and returns whether it existed.
    pub(super) fn remove(&mut self, session: &mut Session, filter: &Filter) -> bool {
        self.listeners
            .iter_mut()
            .flatten()
            .for_each(|it| it.remove(filter));
        self.memberships.retain(|it| it.0 != *filter);
        session.unsubscribe(filter)
    }

    /// Copies the progress of the backlogs into the session, and returns whether there was any.
    pub(super) fn checkpoint(&self, session: &mut Session) -> bool {
        let mut has_moved = false;
        for (progress, listener) in session.topics.iter_mut().zip(&self.listeners) {
            if let Some(cursor) = listener
                .as_ref()
                .map(|it| it.cursor().merge(&progress.cursor, i64::max))
            {
                for starts in [&mut progress.starts, &mut progress.unretained_starts] {
                    starts.retain(|(_, start)| !cursor.has_reached(start));
                }
                has_moved |= cursor != progress.cursor;
                progress.cursor = cursor;
            }
        }
        has_moved
    }
}

/// Updates [`Session::shared_topics`], and reports those that have been deleted since. Creates missing topics.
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
            .is_some_and(|it| *it != id)
        {
            let records = format!("{topic} was deleted, with the queue of a shared subscription");
            peer.report_gap(&mut session.gap, &records);
        }
        ids.insert(topic, id);
    }
    session.shared_topics = ids;
    Ok(())
}
