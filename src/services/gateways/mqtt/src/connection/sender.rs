//! The choice of the next messages for an MQTT client, without I/O.
//!
//! The connection's loop creates a [`Sender`] after every event, and calls [`Sender::run`] once.
//! That call is a *round*. It first repeats the *exchanges* (QoS 1 and 2 deliveries) that the
//! previous connection has left unfinished. Then it takes new messages from each *source* in
//! rotation:
//!
//! - Each Kafka topic of the session is a source. The topic's *hub*, one reader for all
//!   connections, gives this connection's *listener* a *backlog* of offsets that may match its
//!   filters. The messages themselves are in the hub's *pages*, which are cached ranges of a
//!   partition. A new subscription also has a *scan*, one pass over the retained messages.
//!   A resumed session skips the records of its absence that the topic's *index* rules out.
//! - The shared subscriptions together are the last source. Their messages arrive as *leases*,
//!   which go to another client unless this client accepts them.
//!
//! Matching costs CPU time, so a round counts its work. A little work is always allowed. For more,
//! the round needs a *turn*, a share of CPU time for which all connections of the user queue. A
//! round that needs a turn, a page that is not in memory or the index returns a [`Pause`]. The
//! connection waits for what is missing, and starts a new round.

use std::num::NonZeroU16;
use std::ops::Range;
use std::sync::Arc;

use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::Packet;
use tailwater_feed::matches;
use tailwater_service::lock;

use super::outbox::{Outbox, SendTime};
use super::subscriptions::Subscriptions;
use super::window::{SentLease, Window};
use super::{LoadedPage, Peer};
use crate::codec::release_ack;
use crate::delivery::{AbsenceStep, Listener, Page, PageRequest, PartitionRange, Suspended};
use crate::message::Message;
use crate::session::{Awaited, Delivery, InFlight, Location, SendOptions, Session};

/// The most comparisons of a topic name with a filter in a round that has a turn.
const TURN_WORK_MAX: usize = 4096;
/// The most comparisons in a round without a turn.
const FREE_WORK_MAX: usize = 256;
/// The bytes of a name, a filter or a signed payload that count as one more comparison.
const WORK_UNIT_BYTES: usize = 64;
/// The records that are fetched to repeat an unacknowledged message, in case others follow it.
const RESEND_RECORDS: i64 = 64;
/// The [`Session::in_flight_bytes`] at which new messages wait, which keeps the session's record
/// small.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 10;

/// The reason why a [`Sender`] has stopped early. It is returned as an `Err` only so that `?` ends
/// the round, and is no failure.
pub(super) enum Pause {
    /// The client cannot take more until its socket drains or it acknowledges messages.
    ClientFull,
    /// There may be more to send, in a new round that has a turn.
    NeedsTurn,
    /// A page is needed. The number is an index of [`Session::topics`].
    NeedsPage(usize, PageRequest),
    /// A topic's index must advance, at best past this record.
    NeedsIndex(usize, Location),
}

/// A partition that a session reads.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct SessionPartition {
    /// An index of [`Session::topics`].
    topic: usize,
    partition: usize,
}

/// The way in which a PUBLISH is sent.
#[derive(Clone, Copy, PartialEq)]
enum Transmission {
    /// For the first time, without waiting for the session to be stored.
    Immediate,
    /// For the first time, once the stored session has the exchange.
    AfterStore,
    /// Again, with the DUP flag.
    Repeat,
}

/// One round of filling the outbox.
pub(super) struct Sender<'a> {
    pub(super) peer: &'a Peer,
    pub(super) subscriptions: &'a Subscriptions,
    pub(super) session: &'a mut Session,
    pub(super) window: &'a mut Window,
    pub(super) outbox: &'a mut Outbox,
    /// The result of the last [`Pause::NeedsPage`], which the cache may have evicted already.
    pub(super) loaded: Option<LoadedPage>,
    pub(super) now_ms: u64,
    /// Whether the connection has waited for a turn, so that this round may do more work.
    pub(super) has_turn: bool,
    /// The comparisons that this round has made.
    pub(super) work: usize,
    /// [`Session::in_flight_bytes`], once the unfinished exchanges are repeated.
    pub(super) in_flight_bytes: usize,
    /// The partitions with exchanges that cannot be repeated in this round, for lack of a leader.
    pub(super) postponed: Vec<SessionPartition>,
}

/// Returns the partition of an exchange's message, if the message has yet to be repeated.
fn unsent_partition(exchange: &InFlight) -> Option<SessionPartition> {
    if exchange.is_sent {
        return None;
    }
    let delivery = exchange.delivery.as_ref()?;
    Some(SessionPartition {
        topic: delivery.topic,
        partition: delivery.location.partition,
    })
}

impl Sender<'_> {
    /// Adds packets to the outbox. Returns `Ok` when no source has anything left, and otherwise the
    /// reason for stopping early. The connection treats `Ok` like [`Pause::ClientFull`]: it waits
    /// for its next event.
    pub(super) fn run(mut self) -> Result<(), Pause> {
        self.window.waits.wake_ms = None;
        self.resend()?;
        self.postponed = Vec::from_iter(self.session.in_flight.iter().filter_map(unsent_partition));
        self.in_flight_bytes = self.session.in_flight_bytes();

        // Rotate through the sources until all of them in a row have had nothing to send.
        let source_count = self.session.topics.len() + 1;
        let mut idle_sources = 0;
        while idle_sources < source_count {
            self.check_room_for_new()?;
            let source = self.window.next_source % source_count;

            // An index without a listener stands for the shared subscriptions. That is the last
            // index, which is past the topics, and also any topic that the session no longer reads.
            let has_progressed = match self.subscriptions.listener(source) {
                Some(listener) => {
                    self.send_backlog(source, listener)?
                        || (!self.window.waits.is_waiting(source) && self.send_retained(source))
                }
                None => self.send_shared(),
            };

            self.window.next_source = source + 1;
            idle_sources = if has_progressed { 0 } else { idle_sources + 1 };
            self.work += 1;
        }
        Ok(())
    }

    /// Like [`Self::check_room`], for a message that starts a new exchange.
    fn check_room_for_new(&self) -> Result<(), Pause> {
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return Err(Pause::ClientFull);
        }
        self.check_room(self.session.in_flight.len())
    }

    /// Pauses if the outbox or the window is full, or the round has used up its work.
    fn check_room(&self, in_flight: usize) -> Result<(), Pause> {
        if self.outbox.is_full() || self.window.is_full(in_flight) {
            return Err(Pause::ClientFull);
        }

        let work_max = if self.has_turn {
            TURN_WORK_MAX
        } else {
            FREE_WORK_MAX
        };
        if self.work >= work_max {
            return Err(Pause::NeedsTurn);
        }
        Ok(())
    }

    /// Returns an estimate of the work to match a message with the subscriptions.
    fn work_for(&self, message: &Message) -> usize {
        let comparisons = 1 + self.session.subscriptions.placement_count();
        let work_per_comparison = 1 + message.name.len() / WORK_UNIT_BYTES;
        let signed_bytes = if self.may_be_own(message) {
            message.payload.len()
        } else {
            0
        };
        comparisons * work_per_comparison + signed_bytes / WORK_UNIT_BYTES
    }

    fn report_deleted(&mut self, topic: usize, partition: usize, offsets: Range<i64>) {
        let topic = &self.session.topics[topic].topic;
        let first = offsets.start;
        let last = offsets.end - 1;
        let records = format!("offsets {first} to {last} of {topic}-{partition} were deleted");
        self.peer.report_gap(&mut self.session.gap, &records);
    }

    /// Notes the deleted and undecodable records among a page's `offsets` in the session, so that
    /// the client is told of them. Ignores the records before the session's cursor.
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

    /// Returns the page with a record, or pauses to load it.
    fn page(
        &self,
        topic: usize,
        listener: &Listener,
        request: PageRequest,
    ) -> Result<Arc<Page>, Pause> {
        let location = request.location;
        match &self.loaded {
            Some(loaded) if loaded.topic == topic && loaded.page.contains(location) => {
                Ok(Arc::clone(&loaded.page))
            }
            _ => listener
                .hub
                .cached(location)
                .ok_or(Pause::NeedsPage(topic, request)),
        }
    }

    /// Repeats the unfinished exchanges of the previous connection (section 4.4).
    fn resend(&mut self) -> Result<(), Pause> {
        // Repeat the PUBRELs first, which need neither a record nor room in the window.
        for exchange in &mut self.session.in_flight {
            if !exchange.is_sent && exchange.delivery.is_none() {
                exchange.is_sent = true;
                self.outbox.push(
                    Packet::PublishRelease(release_ack(exchange.id)),
                    SendTime::InOrder,
                );
            }
        }

        // Repeat the PUBLISH packets, in their original order within each partition.
        while let Some(index) = self.next_to_resend() {
            let sent_count = self
                .session
                .in_flight
                .iter()
                .filter(|exchange| exchange.is_sent)
                .count();
            self.check_room(sent_count)?;

            let InFlight { id, delivery, .. } = &self.session.in_flight[index];
            let id = *id;
            let delivery = delivery.clone().expect("the releases are sent");
            if let Some(message) = self.find_for_resend(&delivery)?
                && self.push(&message, &delivery.options, Some(id), Transmission::Repeat)
            {
                self.session.in_flight[index].is_sent = true;
            } else {
                self.abandon(id);
            }
        }
        Ok(())
    }

    /// Gives up an exchange whose message is deleted, forbidden or too large for the client.
    fn abandon(&mut self, id: NonZeroU16) {
        let was_qos_1 = self.session.complete(id, Awaited::Puback);
        if !was_qos_1 {
            // End the QoS 2 exchange with a PUBREL. The client may have the message, and would
            // otherwise discard the next message with this ID as a duplicate.
            self.session.release(id);
            self.outbox.push(
                Packet::PublishRelease(release_ack(id)),
                SendTime::AfterStore,
            );
        }
    }

    /// Returns the first unsent exchange whose partition has a leader, as an index of
    /// [`Session::in_flight`].
    fn next_to_resend(&self) -> Option<usize> {
        let has_leader = |unsent: &SessionPartition| {
            let listener = self.subscriptions.listener(unsent.topic);
            listener.is_none_or(|listener| !listener.hub.is_leaderless(unsent.partition))
        };
        let mut partitions = self.session.in_flight.iter().map(unsent_partition);
        let available = partitions.clone().flatten().find(has_leader)?;

        // Search again, for the first unsent exchange of that partition. The hub's task updates the
        // leaders concurrently. If a leader returns during the first search, that search can skip
        // one exchange of a partition and then find a later one, which would reorder the messages.
        partitions.position(|partition| partition == Some(available))
    }

    /// Returns a message that was sent before. If the message has been deleted, notes the loss in
    /// the session and returns `Ok(None)`.
    fn find_for_resend(&mut self, delivery: &Delivery) -> Result<Option<Message>, Pause> {
        let Delivery {
            topic,
            topic_id,
            location,
            ..
        } = *delivery;
        let offsets = location.offset..location.offset + 1;

        // A retained message can outlive its record. Use it unless it has been replaced.
        if let Some(name) = &delivery.retained_name {
            let retained = self.peer.instance.store.table().retained(name);
            if let Some(retained) = retained
                && retained.topic_id == topic_id
                && retained.location == location
            {
                return Ok(Some(retained.message.clone()));
            }
        }

        // Otherwise read the record, unless the topic has been recreated.
        if let Some(listener) = self.subscriptions.listener(topic)
            && listener.hub.topic_id == topic_id
        {
            let end = Some(location.offset + RESEND_RECORDS);
            let page = self.page(topic, listener, PageRequest { location, end })?;
            if let [(_, message)] = page.messages(offsets.clone()) {
                return Ok(Some(message.clone()));
            }
        }

        self.report_deleted(topic, location.partition, offsets);
        Ok(None)
    }

    /// Sends the next messages of a topic's backlog, from at most one page. Returns whether it has
    /// made progress, even if no message matched.
    fn send_backlog(&mut self, topic: usize, listener: &Listener) -> Result<bool, Pause> {
        // Stop at the offsets of the oldest pending scan. The retained messages must be sent there,
        // before any newer record.
        let limit = self.session.topics[topic]
            .scans
            .front()
            .map(|scan| &scan.at);
        let progress_of = |location| listener.progress_of(location);
        let waits = &mut self.window.waits;
        let waiting = waits.waiting_partitions(topic, progress_of, self.now_ms);
        self.work += waiting.len();

        let PartitionRange { partition, offsets } = match listener.first(limit, waiting) {
            Ok(Some(first)) => first,
            Ok(None) => return Ok(waits.is_waiting(topic) && waits.unblock(topic, progress_of)),
            // The backlog is used up, but the hub has stopped matching for this listener, which had
            // fallen behind. Resuming adds all records since then to the backlog. That is
            // expensive, so it needs a turn.
            Err(Suspended) if self.has_turn => {
                listener.resume();
                self.work += self.session.subscriptions.len();
                return Ok(true);
            }
            Err(Suspended) => return Err(Pause::NeedsTurn),
        };

        // The partition's leader has returned during this round. Start a new round, which repeats
        // the unfinished exchanges first.
        if self
            .postponed
            .contains(&SessionPartition { topic, partition })
        {
            return Err(Pause::NeedsTurn);
        }

        let attached_at = listener.attached_at(partition);
        if offsets.start < attached_at {
            let absent = offsets.start..offsets.end.min(attached_at);
            self.send_queued(topic, listener, partition, absent)?;
        } else {
            let location = Location {
                partition,
                offset: offsets.start,
            };
            let page = self.page(
                topic,
                listener,
                PageRequest {
                    location,
                    end: None,
                },
            )?;
            self.send_page(topic, listener, &page, offsets)?;
        }
        Ok(true)
    }

    /// Takes one step through `offsets`, which are from the session's absence.
    fn send_queued(
        &mut self,
        topic: usize,
        listener: &Listener,
        partition: usize,
        offsets: Range<i64>,
    ) -> Result<(), Pause> {
        let at = |offset| Location { partition, offset };
        match listener.absence_step(partition, &offsets) {
            AbsenceStep::SkipTo(offset) => listener.advance(partition, offset),
            AbsenceStep::LookUp => {
                self.spend(listener.queued_filter_count())?;
                if !listener.look_up(partition, offsets.clone()) {
                    return Err(Pause::NeedsIndex(topic, at(offsets.end - 1)));
                }
            }
            AbsenceStep::Read { end, fetch_end } => {
                let request = PageRequest {
                    location: at(offsets.start),
                    end: Some(fetch_end),
                };
                let page = self.page(topic, listener, request)?;

                // Report deleted records all at once, rather than once for each queued message.
                let end = if page.is_deleted { offsets.end } else { end };
                self.send_page(topic, listener, &page, offsets.start..end)?;
            }
        }
        Ok(())
    }

    /// Counts work that is about to be done. Pauses if that needs a turn which the round lacks.
    fn spend(&mut self, work: usize) -> Result<(), Pause> {
        self.work += work;
        if !self.has_turn && self.work > FREE_WORK_MAX {
            return Err(Pause::NeedsTurn);
        }
        Ok(())
    }

    /// Matches and sends a page's messages among `offsets`, and removes them from the backlog.
    fn send_page(
        &mut self,
        topic: usize,
        listener: &Listener,
        page: &Page,
        offsets: Range<i64>,
    ) -> Result<(), Pause> {
        // Without filters, the client has unsubscribed from this topic, so missing records are no
        // loss.
        if listener.has_filters() {
            self.report_missing(topic, page, &offsets);
        }

        let partition = page.partition;
        let attached_at = listener.attached_at(partition);
        let mut next_offset = offsets.end.min(page.offsets.end);
        let mut examined = 0;
        let mut outcome = Ok(());

        // `next_offset` becomes the first offset that remains in the backlog.
        for (offset, message) in page.messages(offsets) {
            let location = Location {
                partition,
                offset: *offset,
            };
            if self.check_room_for_new().is_err() {
                next_offset = *offset;
                break;
            }

            outcome = self.spend(self.work_for(message));
            if outcome.is_err() || !self.offer(topic, listener, location, message, attached_at) {
                next_offset = *offset;
                break;
            }
            examined += 1;
        }

        let metrics = &self.peer.instance.environment.metrics;
        metrics.examined_records.inc_by(examined);
        listener.advance(partition, next_offset);
        outcome
    }

    /// Sends a message of the backlog if the session takes it. Returns `false` if the message must
    /// wait for a predecessor instead.
    fn offer(
        &mut self,
        topic: usize,
        listener: &Listener,
        location: Location,
        message: &Message,
        attached_at: i64,
    ) -> bool {
        // Skip the records before the session's cursor. The previous connection has handled them,
        // possibly on a gateway whose hub was ahead of this one.
        let progress = &self.session.topics[topic];
        if location.is_before(&progress.cursor) {
            return true;
        }

        // An open transaction can hold a retained message back until the scan has sent its
        // replacement from another partition. The client must not end with the older of the two.
        if message.retain
            && !progress.unretained_starts.is_empty()
            && self.peer.is_replaced_elsewhere(message, location)
            && self
                .session
                .is_before_subscriptions(topic, location, message)
        {
            return true;
        }

        let is_own = self.is_own(message);
        let selected = self.session.select(topic, location, message, is_own);

        // Even a message that No Local skips must wait, because its successor relies on that.
        let progress_of = |predecessor| listener.progress_of(predecessor);
        let waits = &mut self.window.waits;
        if (selected.is_some() || is_own)
            && waits.begin(topic, location, message, progress_of, self.now_ms)
        {
            return false;
        }

        // Skip QoS 0 messages that are older than this connection. The previous connection may have
        // sent them without storing its progress.
        if let Some(options) = selected
            && (options.qos > 0 || location.offset >= attached_at)
        {
            let delivery = Delivery {
                topic,
                topic_id: listener.hub.topic_id,
                location,
                retained_name: None,
                options,
            };
            self.send(message, delivery);
        }
        true
    }

    /// Makes the cheap checks of [`Self::is_own`].
    fn may_be_own(&self, message: &Message) -> bool {
        message.signature.is_some() && message.client_id == self.peer.client_id
    }

    /// Returns whether this session has published a message, which matters for the No Local option.
    /// Any Kafka producer can forge the client ID in a record, but only this session has the key
    /// for the signature.
    fn is_own(&self, message: &Message) -> bool {
        self.may_be_own(message) && message.signature == self.session.sign(message)
    }

    /// Advances a topic's oldest scan by one retained message, and sends that message if it
    /// matches. Returns `false` if there is no scan.
    fn send_retained(&mut self, topic: usize) -> bool {
        let progress = &mut self.session.topics[topic];
        let instance = &self.peer.instance;
        let Some(scan) = progress.scans.front_mut() else {
            return false;
        };

        // Advance the scan by one name.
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
        self.work += (name.len() + filter.pattern().len()) / WORK_UNIT_BYTES;

        // Send the message if it is current and the subscription wants it. A message from after the
        // scan's offsets will arrive through the backlog.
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

        // If the client has unsubscribed, dropping the lease gives it to another member.
        let Some(subscription) = self.session.subscription(&lease.filter) else {
            return true;
        };
        let options = subscription.options_for(&lease.message);
        let id = self.next_packet_id(&options);
        let is_sent = self.push(&lease.message, &options, id, Transmission::Immediate);

        // No PUBACK follows QoS 0 or a dropped message, so those are accepted at once.
        if is_sent && let Some(id) = id {
            self.window.leases.push(SentLease { id, lease });
        } else {
            lease.accept();
        }
        true
    }

    /// Allocates a packet ID, unless the QoS is 0.
    fn next_packet_id(&mut self, options: &SendOptions) -> Option<NonZeroU16> {
        if options.qos == 0 {
            return None;
        }
        Some(
            self.session
                .next_packet_id(|id| self.window.find_lease(id).is_some()),
        )
    }

    /// Sends a message for the first time, and starts its exchange.
    fn send(&mut self, message: &Message, delivery: Delivery) {
        let id = self.next_packet_id(&delivery.options);
        let transmission = if id.is_some() && self.session.is_persistent() {
            Transmission::AfterStore
        } else {
            Transmission::Immediate
        };

        if self.push(message, &delivery.options, id, transmission)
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

    /// Adds a PUBLISH. Returns `false` if the client may not receive it, it is too large for the
    /// client, or it has expired before its first attempt.
    fn push(
        &mut self,
        message: &Message,
        options: &SendOptions,
        id: Option<NonZeroU16>,
        transmission: Transmission,
    ) -> bool {
        if !self.peer.device.may_receive(&message.name) {
            return false;
        }

        let is_repeat = transmission == Transmission::Repeat;
        let mut packet = Box::new(message.to_packet(options.subscription_ids.clone(), self.now_ms));
        packet.dup = is_repeat;
        packet.retain = options.retain;
        packet.packet_id = id;
        packet.qos = QoS::try_from(options.qos).unwrap_or(QoS::ExactlyOnce);

        // Expiry does not stop a delivery that has begun (section 3.3.2.3.3).
        let has_expired = !is_repeat && message.has_expired(self.now_ms);
        let time = match transmission {
            Transmission::AfterStore => SendTime::AfterStore,
            Transmission::Immediate | Transmission::Repeat => SendTime::InOrder,
        };
        let is_added = !has_expired && self.outbox.push(Packet::Publish(packet), time);
        if is_added {
            self.peer.registration.count_out(1);
        } else {
            self.peer
                .instance
                .environment
                .metrics
                .dropped_messages
                .inc();
        }
        is_added
    }
}
