//! The choice of the next messages for a client. It does no I/O, and asks its caller for the pages that are not in memory.

use std::num::NonZeroU16;
use std::ops::Range;
use std::sync::Arc;

use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::Packet;
use tailwater_feed::matches;
use tailwater_service::lock;

use super::Peer;
use super::outbox::Outbox;
use super::subscriptions::Subscriptions;
use crate::codec::release_ack;
use crate::delivery::{Lease, Listener, Page, Suspended};
use crate::message::Message;
use crate::session::{Delivery, InFlight, Location, SendOptions, Session};

/// The comparisons of a name with a filter in one round: in a turn of the user, and without waiting for one.
const TURN_WORK_MAX: usize = 4096;
const FREE_WORK_MAX: usize = 256;
/// The bytes of a name, a filter or a signed payload that count as one more comparison.
const WORK_UNIT_BYTES: usize = 64;
/// The [`Session::in_flight_bytes`] at which new messages wait, which keeps the session's record small.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 10;

/// The reason why a [`Sender`] has stopped.
pub(super) enum Pause {
    /// There is nothing to send, or the client cannot take more.
    Idle,
    /// There may be more, which needs a turn of the user.
    Yield,
    /// The page with this record is needed. The number is an index of [`Session::topics`].
    Load(usize, Location),
}

/// The part of the outgoing state that is not stored.
pub(super) struct Window {
    /// The client's Receive Maximum, or less.
    pub(super) size: usize,
    /// The unacknowledged messages of shared subscriptions.
    pub(super) leases: Vec<(NonZeroU16, Lease)>,
    /// The source whose turn it is: a topic, or after them the shared subscriptions.
    pub(super) turn: usize,
}

/// One round of filling the outbox.
pub(super) struct Sender<'a> {
    pub(super) peer: &'a Peer,
    pub(super) subscriptions: &'a Subscriptions,
    pub(super) session: &'a mut Session,
    pub(super) window: &'a mut Window,
    pub(super) outbox: &'a mut Outbox,
    /// The result of the last [`Pause::Load`], which the cache may have evicted already.
    pub(super) loaded: Option<(usize, Arc<Page>)>,
    pub(super) now_ms: u64,
    pub(super) has_turn: bool,
    pub(super) work: usize,
    /// [`Session::in_flight_bytes`], once the unfinished exchanges are repeated.
    pub(super) in_flight_bytes: usize,
    /// The [`unsent_source`] of each exchange that cannot be repeated in this round.
    pub(super) postponed: Vec<(usize, usize)>,
}

/// Returns the topic's index and the partition of a message that is yet to be repeated.
fn unsent_source(exchange: &InFlight) -> Option<(usize, usize)> {
    let delivery = exchange.delivery.as_ref().filter(|_| !exchange.is_sent)?;
    Some((delivery.topic, delivery.location.partition))
}

impl Sender<'_> {
    /// Adds packets until it has to pause.
    pub(super) fn run(mut self) -> Result<(), Pause> {
        self.resend()?;
        self.postponed = Vec::from_iter(self.session.in_flight.iter().filter_map(unsent_source));
        self.in_flight_bytes = self.session.in_flight_bytes();
        let sources = self.session.topics.len() + 1;
        let mut empty = 0;
        while empty < sources {
            self.check_room_for_new()?;
            let turn = self.window.turn % sources;
            let has_progressed = match self.subscriptions.listener(turn) {
                Some(listener) => self.send_backlog(turn, listener)? || self.send_retained(turn),
                None => self.send_shared(),
            };
            self.window.turn = turn + 1;
            empty = if has_progressed { 0 } else { empty + 1 };
            self.work += 1;
        }
        Ok(())
    }

    fn check_room_for_new(&self) -> Result<(), Pause> {
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return Err(Pause::Idle);
        }
        self.check_room(self.session.in_flight.len())
    }

    fn check_room(&self, in_flight: usize) -> Result<(), Pause> {
        if self.outbox.is_full() || in_flight + self.window.leases.len() >= self.window.size {
            return Err(Pause::Idle);
        }
        let work_max = if self.has_turn {
            TURN_WORK_MAX
        } else {
            FREE_WORK_MAX
        };
        (self.work < work_max).then_some(()).ok_or(Pause::Yield)
    }

    /// Returns an estimate of the work to match a message with all subscriptions.
    fn work_for(&self, message: &Message) -> usize {
        let signed_bytes = usize::from(self.may_be_own(message)) * message.payload.len();
        (1 + self.session.subscriptions.len()) * (1 + message.name.len() / WORK_UNIT_BYTES)
            + signed_bytes / WORK_UNIT_BYTES
    }

    fn report_deleted(&mut self, topic: usize, partition: usize, offsets: Range<i64>) {
        let topic = &self.session.topics[topic].topic;
        let first = offsets.start;
        let last = offsets.end - 1;
        let records = format!("offsets {first} to {last} of {topic}-{partition} were deleted");
        self.peer.report_gap(&mut self.session.gap, &records);
    }

    /// Reports the deleted and undecodable records among a page's `offsets`, unless the session has passed them.
    fn report_missing(&mut self, topic: usize, page: &Page, offsets: &Range<i64>) {
        let progress = &self.session.topics[topic];
        let partition = page.partition;
        let unread =
            offsets.start.max(progress.cursor.of(partition))..offsets.end.min(page.offsets.end);
        if let Some(offset) = page.first_undecodable(&unread) {
            let record = format!(
                "offset {offset} of {}-{partition} cannot be decoded",
                progress.topic
            );
            self.session
                .undecodable
                .get_or_insert_with(|| record.into());
        }
        if page.is_deleted && !unread.is_empty() {
            self.report_deleted(topic, partition, unread);
        } else if let Some(compacted) = page.first_compacted(&unread) {
            self.report_deleted(topic, partition, compacted);
        }
    }

    fn page(
        &self,
        topic: usize,
        listener: &Listener,
        location: Location,
    ) -> Result<Arc<Page>, Pause> {
        match &self.loaded {
            Some((index, page)) if *index == topic && page.contains(location) => {
                Ok(Arc::clone(page))
            }
            _ => listener
                .hub
                .cached(location)
                .ok_or(Pause::Load(topic, location)),
        }
    }

    /// Repeats the unfinished exchanges of the previous connection (section 4.4).
    fn resend(&mut self) -> Result<(), Pause> {
        for released in self
            .session
            .in_flight
            .iter_mut()
            .filter(|it| !it.is_sent && it.delivery.is_none())
        {
            released.is_sent = true;
            self.outbox.push(
                Packet::PublishRelease(release_ack(released.id, true)),
                false,
            );
        }
        while let Some(index) = self.next_to_resend() {
            self.check_room(
                self.session
                    .in_flight
                    .iter()
                    .filter(|it| it.is_sent)
                    .count(),
            )?;
            let InFlight { id, delivery, .. } = &self.session.in_flight[index];
            let id = *id;
            let delivery = delivery.clone().expect("the releases are sent");
            let message = self
                .find(&delivery)?
                .filter(|it| self.peer.device.authorize_read(&it.name).is_ok());
            if message.is_some_and(|it| self.push(&it, &delivery.options, Some(id), true, false)) {
                self.session.in_flight[index].is_sent = true;
            } else if !self.session.complete(id, Some(1)) {
                // The client may have the message, and would then discard the next with this ID.
                self.session.release(id);
                self.outbox
                    .push(Packet::PublishRelease(release_ack(id, true)), true);
            }
        }
        Ok(())
    }

    /// Returns the first unsent exchange whose partition has a leader, as an index of [`Session::in_flight`].
    fn next_to_resend(&self) -> Option<usize> {
        let has_leader = |(topic, partition)| {
            let listener = self.subscriptions.listener(topic);
            listener.is_none_or(|it| !it.hub.is_leaderless(partition))
        };
        let mut sources = self.session.in_flight.iter().map(unsent_source);
        let source = sources.clone().flatten().find(|it| has_leader(*it))?;
        // The leader may have returned during the search.
        sources.position(|it| it == Some(source))
    }

    /// Returns a message that was sent before, unless it has been deleted.
    fn find(&mut self, delivery: &Delivery) -> Result<Option<Message>, Pause> {
        let Delivery {
            topic,
            topic_id,
            location,
            ..
        } = *delivery;
        let retained = delivery
            .retained_name
            .as_ref()
            .and_then(|name| self.peer.instance.store.table().retained(name));
        if let Some(retained) =
            retained.filter(|it| (it.topic_id, it.location) == (topic_id, location))
        {
            return Ok(Some(retained.message.clone()));
        }
        if let Some(listener) = self
            .subscriptions
            .listener(topic)
            .filter(|it| it.hub.topic_id == topic_id)
            && let [(_, message)] = self
                .page(topic, listener, location)?
                .messages(location.offset..location.offset + 1)
        {
            return Ok(Some(message.clone()));
        }
        self.report_deleted(
            topic,
            location.partition,
            location.offset..location.offset + 1,
        );
        Ok(None)
    }

    /// Reads on in the backlog, up to the next retained messages. Returns `false` if there is nothing before them.
    fn send_backlog(&mut self, topic: usize, listener: &Listener) -> Result<bool, Pause> {
        let limit = self.session.topics[topic].scans.front().map(|it| &it.at);
        let (partition, offsets) = match listener.first(limit) {
            Ok(Some(first)) => first,
            Ok(None) => return Ok(false),
            Err(Suspended) if self.has_turn => {
                listener.resume();
                self.work += self.session.subscriptions.len();
                return Ok(true);
            }
            Err(Suspended) => return Err(Pause::Yield),
        };
        // The leader has returned during this round, and the repeated messages come first.
        if self.postponed.contains(&(topic, partition)) {
            return Err(Pause::Yield);
        }
        let at = |offset| Location { partition, offset };
        let page = self.page(topic, listener, at(offsets.start))?;
        if listener.has_filters() {
            self.report_missing(topic, &page, &offsets);
        }
        let attached_at = listener.attached_at(partition);
        let mut next_offset = offsets.end.min(page.offsets.end);
        for (offset, message) in page.messages(offsets) {
            if self.check_room_for_new().is_err() {
                next_offset = *offset;
                break;
            }
            self.work += self.work_for(message);
            if !self.has_turn && self.work > FREE_WORK_MAX {
                listener.advance(partition, *offset);
                return Err(Pause::Yield);
            }
            let location = at(*offset);
            // This hub may be behind the previous connection's, which may also have sent QoS 0 without storing that.
            if !location.is_before(&self.session.topics[topic].cursor)
                && let Some(options) =
                    self.session
                        .select(topic, location, message, self.is_own(message))
                && (options.qos > 0 || *offset >= attached_at)
            {
                self.send(
                    message,
                    Delivery {
                        topic,
                        topic_id: listener.hub.topic_id,
                        location,
                        retained_name: None,
                        options,
                    },
                );
            }
        }
        listener.advance(partition, next_offset);
        Ok(true)
    }

    fn may_be_own(&self, message: &Message) -> bool {
        message.signature.is_some() && message.client_id == self.peer.client_id
    }

    /// Returns whether this session has published a record. Any producer can write its client ID, but not its signature.
    fn is_own(&self, message: &Message) -> bool {
        self.may_be_own(message) && message.signature == self.session.sign(message)
    }

    /// Considers the next retained message of a topic's first scan. Returns `false` if there is no scan.
    fn send_retained(&mut self, topic: usize) -> bool {
        let progress = &mut self.session.topics[topic];
        let instance = &self.peer.instance;
        let Some(scan) = progress.scans.front_mut() else {
            return false;
        };
        let next = instance
            .store
            .table()
            .next_retained(scan.filter.pattern(), scan.after.as_deref());
        let Some((name, retained)) = next else {
            progress.scans.pop_front();
            return true;
        };
        scan.after = Some(Arc::clone(&name));
        let message = &retained.message;
        let filter = scan.filter.clone();
        self.work += (name.len() + filter.pattern().len() + self.session.subscriptions.len())
            / WORK_UNIT_BYTES;
        let arrives_later = !retained.location.is_before(&scan.at);
        if message.topic == progress.topic
            && retained.topic_id == progress.topic_id
            && !arrives_later
            && !message.has_expired(self.now_ms)
            && matches(filter.pattern(), &name)
            && let Some(subscription) = self.session.subscription(&filter)
            && !(subscription.no_local && self.peer.has_published(&retained))
        {
            let options = SendOptions {
                retain: true,
                ..subscription.options_for(message)
            };
            self.send(
                message,
                Delivery {
                    topic,
                    topic_id: retained.topic_id,
                    location: retained.location,
                    retained_name: Some(name),
                    options,
                },
            );
        }
        true
    }

    /// Sends the next message of a shared subscription. Returns `false` if there is none.
    fn send_shared(&mut self) -> bool {
        let next = lock(&self.peer.mailbox.leases).pop_front();
        let Some(lease) = next else { return false };
        if let Some(options) = self
            .session
            .subscription(&lease.filter)
            .map(|it| it.options_for(&lease.message))
        {
            let id = self.next_packet_id(&options);
            match (self.push(&lease.message, &options, id, false, false), id) {
                (true, Some(id)) => self.window.leases.push((id, lease)),
                _ => lease.accept(),
            }
        }
        true
    }

    fn next_packet_id(&mut self, options: &SendOptions) -> Option<NonZeroU16> {
        let is_leased = |id| self.window.leases.iter().any(|it| it.0 == id);
        (options.qos > 0).then(|| self.session.next_packet_id(is_leased))
    }

    fn send(&mut self, message: &Message, delivery: Delivery) {
        let id = self.next_packet_id(&delivery.options);
        let needs_store = id.is_some() && self.session.is_persistent();
        if self.push(message, &delivery.options, id, false, needs_store)
            && let Some(id) = id
        {
            self.in_flight_bytes += delivery.bytes();
            self.session.in_flight.push_back(InFlight {
                id,
                delivery: Some(delivery),
                is_sent: true,
            });
        }
    }

    /// Adds a PUBLISH. Returns `false` if it is too large for the client, or has expired before its first attempt.
    fn push(
        &mut self,
        message: &Message,
        options: &SendOptions,
        id: Option<NonZeroU16>,
        is_repeat: bool,
        needs_store: bool,
    ) -> bool {
        let mut packet = Box::new(message.to_packet(options.subscription_ids.clone(), self.now_ms));
        packet.dup = is_repeat;
        packet.retain = options.retain;
        packet.packet_id = id;
        packet.qos = QoS::try_from(options.qos).unwrap_or(QoS::ExactlyOnce);
        let is_added = (is_repeat || !message.has_expired(self.now_ms))
            && self.outbox.push(Packet::Publish(packet), needs_store);
        if is_added {
            self.peer.registration.count_out(1)
        } else {
            _ = self
                .peer
                .instance
                .environment
                .metrics
                .dropped_messages
                .inc()
        }
        is_added
    }
}
