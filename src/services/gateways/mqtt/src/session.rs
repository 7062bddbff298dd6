//! The state of an MQTT session (MQTT 5, section 4.1), without I/O. A [`Session`] stores no queued
//! messages. It stores how far it has got in each Kafka topic that it reads, and the location of
//! each record that is in flight.
//!
//! - A *cursor* is the session's progress in one Kafka topic: an offset for each partition.
//! - A *start* is the offsets from which a new subscription receives records.
//! - A *scan* is one pass over the retained messages, which a new subscription gets.
//! - A *name* is an MQTT topic name.
//! - A *hub* is the gateway's single reader of a Kafka topic, which matches the records against the
//!   filters of all connections.
//! - An *exchange* is the sequence of packets that delivers one message to the client (section
//!   4.3):
//!
//! ```text
//!   QoS 1:  PUBLISH --> PUBACK
//!   QoS 2:  PUBLISH --> PUBREC --> PUBREL --> PUBCOMP
//! ```
//!
//! The types that derive `Serialize` are stored in the *state topic*, the Kafka topic that all
//! gateways share, so their fields are part of a stored format.

mod subscription_set;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tailwater_feed::{is_valid_filter, is_valid_name};
use tailwater_security::random_bytes;

pub(crate) use subscription_set::{SubscriptionLimits, SubscriptionSet};

use crate::access::WillAuthorization;
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::store::RESOURCE_PREFIX;

pub(crate) const SHARE_PREFIX: &str = "$share/";
/// The approximate memory for one level of a filter in a hub.
const LEVEL_BYTES: usize = 384;
/// The [`Session::pending_bytes`] at which subscriptions are rejected. This is half of the largest
/// record that the state topic accepts.
const PENDING_BYTES_MAX: usize = 2 << 20;
/// The most bytes of an integer in CBOR.
const INTEGER_BYTES: usize = 9;

/// A valid topic filter, possibly that of a shared subscription.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Filter(Arc<str>);

impl Borrow<str> for Filter {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// The parts of a shared subscription's filter, `$share/NAME/PATTERN`.
#[derive(Default)]
struct SharedFilter<'a> {
    name: &'a str,
    pattern: &'a str,
}

impl Filter {
    /// Validates the filter of a SUBSCRIBE or UNSUBSCRIBE (sections 4.7.1 and 4.8.2).
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let filter = Self(text.into());
        let has_valid_share = !filter.is_shared()
            || filter
                .split()
                .is_some_and(|shared| is_valid_name(shared.name));
        if has_valid_share && is_valid_filter(filter.pattern()) {
            Ok(filter)
        } else {
            Err(MqttError::InvalidFilter)
        }
    }

    /// Splits `$share/NAME/PATTERN` into the share name and the pattern.
    fn split(&self) -> Option<SharedFilter<'_>> {
        let (name, pattern) = self.0.strip_prefix(SHARE_PREFIX)?.split_once('/')?;
        Some(SharedFilter { name, pattern })
    }

    /// Returns the filter as the client has sent it.
    pub(crate) fn text(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.0.starts_with(SHARE_PREFIX)
    }

    /// Returns the part that names are matched against.
    pub(crate) fn pattern(&self) -> &str {
        self.split().map_or(&*self.0, |shared| shared.pattern)
    }

    /// Returns the ID of a shared subscription's share group, such as `tailwater-mqtt.workers.HASH`
    /// for `$share/workers/jobs/#`. The hash covers only the pattern, so a prefixed ACL can allow
    /// all groups of one share name.
    pub(crate) fn group_id(&self) -> Arc<str> {
        let SharedFilter { name, pattern } = self.split().unwrap_or_default();
        let hash = digest(&SHA256, pattern.as_bytes());
        let hash = u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
        format!("{RESOURCE_PREFIX}{name}.{hash:032x}").into()
    }

    /// Returns the approximate memory of a subscription in one hub.
    pub(crate) fn bytes(&self) -> usize {
        2 * self.0.len() + LEVEL_BYTES * self.0.split('/').count()
    }
}

/// An offset for each partition of a topic. Partitions that were added later are at 0.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Offsets(pub(crate) Vec<i64>);

impl Offsets {
    pub(crate) fn of(&self, partition: usize) -> i64 {
        self.0.get(partition).copied().unwrap_or(0)
    }

    /// Changes a partition's offset. Any partitions that this adds before it are at 0.
    pub(crate) fn set(&mut self, partition: usize, offset: i64) {
        if partition >= self.0.len() {
            self.0.resize(partition + 1, 0);
        }
        self.0[partition] = offset;
    }

    /// Returns whether no partition is behind `other`.
    pub(crate) fn has_reached(&self, other: &Self) -> bool {
        other
            .0
            .iter()
            .enumerate()
            .all(|(partition, offset)| self.of(partition) >= *offset)
    }

    /// Combines the offsets of each partition.
    pub(crate) fn merge(&self, other: &Self, choose: fn(i64, i64) -> i64) -> Self {
        let partitions = 0..self.0.len().max(other.0.len());
        Self(
            partitions
                .map(|partition| choose(self.of(partition), other.of(partition)))
                .collect(),
        )
    }
}

/// The place of a record in its topic.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) partition: usize,
    pub(crate) offset: i64,
}

impl Location {
    pub(crate) fn is_before(self, offsets: &Offsets) -> bool {
        self.offset < offsets.of(self.partition)
    }
}

/// A subscription with its options. Those that are not set are not stored, because a session can
/// have thousands of subscriptions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Subscription {
    pub(crate) filter: Filter,
    pub(crate) qos: u8,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) no_local: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) retain_as_published: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<NonZeroU32>,
}

impl Subscription {
    pub(crate) fn options_for(&self, message: &Message) -> SendOptions {
        SendOptions {
            qos: self.qos.min(message.qos),
            retain: self.retain_as_published && message.retain,
            subscription_ids: Vec::from_iter(self.id),
        }
    }
}

/// The fields of a PUBLISH that depend on the subscriptions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SendOptions {
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: Vec<NonZeroU32>,
}

/// A session's progress in one Kafka topic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TopicProgress {
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: u128,
    /// The offsets before which every message is delivered or in flight.
    pub(crate) cursor: Offsets,
    /// The subscriptions that begin after the cursor, each with its first offsets.
    pub(crate) starts: Vec<(Filter, Offsets)>,
    /// Like `starts`, but only for messages without RETAIN.
    ///
    /// An open transaction can hold the hub back during a SUBSCRIBE, say at offset 90 with the high
    /// watermark at 100. Ordinary messages then begin at 100, which is kept here. The scan covers
    /// only the retained messages before 90, so `starts` has 90, and the messages with RETAIN from
    /// 90 to 99 are still delivered.
    #[serde(default)]
    pub(crate) unretained_starts: Vec<(Filter, Offsets)>,
    /// The pending scans, oldest first.
    pub(crate) scans: VecDeque<RetainedScan>,
}

/// A new subscription's pass over the retained messages.
///
/// The scan runs when the cursor is at `at`, so that no older message follows a retained message.
/// The retained messages from `at` on arrive as ordinary messages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RetainedScan {
    pub(crate) filter: Filter,
    pub(crate) at: Offsets,
    /// The last name that was considered.
    pub(crate) after: Option<Arc<str>>,
}

/// The location and options of a message that may have to be sent again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Delivery {
    /// An index of [`Session::topics`].
    pub(crate) topic: usize,
    pub(crate) topic_id: u128,
    pub(crate) location: Location,
    /// The name of a retained message, which may have outlived its record.
    pub(crate) retained_name: Option<Arc<str>>,
    pub(crate) options: SendOptions,
}

impl Delivery {
    /// Returns the approximate size of the fields whose length varies.
    pub(crate) fn bytes(&self) -> usize {
        self.retained_name.as_deref().map_or(0, str::len)
            + INTEGER_BYTES * self.options.subscription_ids.len()
    }
}

/// The client's packet that an exchange waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// The response to a PUBLISH with QoS 1.
    Puback,
    /// The response to a PUBLISH with QoS 2.
    Pubrec,
    /// The response to a PUBREL.
    Pubcomp,
}

impl InFlight {
    fn awaits(&self, packet: Awaited) -> bool {
        let qos = self.delivery.as_ref().map(|delivery| delivery.options.qos);
        match packet {
            Awaited::Puback => qos == Some(1),
            Awaited::Pubrec => qos == Some(2),
            Awaited::Pubcomp => qos.is_none(),
        }
    }
}

/// An outgoing message whose exchange is not complete.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InFlight {
    pub(crate) id: NonZeroU16,
    /// `None` after PUBREC, when only the PUBREL is repeated.
    pub(crate) delivery: Option<Delivery>,
    /// Whether it was sent on the current connection.
    #[serde(skip)]
    pub(crate) is_sent: bool,
}

/// A will message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Will {
    pub(crate) message: Message,
    pub(crate) delay_s: u32,
    /// What the MQTT rules are applied to again before the will is published.
    pub(crate) authorization: WillAuthorization,
}

/// The result of [`Session::settle`].
#[derive(Debug, PartialEq)]
pub(crate) struct Settled {
    /// The will, if it must be published now.
    pub(crate) will: Option<Message>,
    pub(crate) has_expired: bool,
}

/// The state of one user's client ID.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Session {
    /// The principal whose quota the session uses.
    pub(crate) principal: Arc<str>,
    /// The Session Expiry Interval. `u32::MAX` means never, and needs no special case: it is 136
    /// years.
    pub(crate) expiry_s: u32,
    /// `None` if the session was last stored by a connection that was still open.
    pub(crate) disconnected_ms: Option<u64>,
    pub(crate) will: Option<Box<Will>>,
    /// The bytes that stay charged for the last CONNECT's will after it is published or discarded,
    /// so that the client can resume with the same will when its user has no room.
    #[serde(default)]
    pub(crate) will_room_bytes: usize,
    pub(crate) subscriptions: SubscriptionSet,
    pub(crate) topics: Vec<TopicProgress>,
    /// The IDs of incoming QoS 2 messages that are written and not released.
    pub(crate) received: BTreeSet<NonZeroU16>,
    /// The unfinished exchanges, in the order in which they must be repeated.
    pub(crate) in_flight: VecDeque<InFlight>,
    pub(crate) last_packet_id: u16,
    /// The secret for [`Message::sign`]. The first subscription with No Local creates it.
    pub(crate) signing_key: Option<u128>,
    /// The description of the first records that were deleted before their delivery, since the last
    /// CONNACK. It is sent to the client as a Reason String.
    pub(crate) gap: Option<Arc<str>>,
    /// Like `gap`, for an undecodable record. Unlike a gap, it does not close the connection,
    /// because any producer could then disconnect all subscribers.
    pub(crate) undecodable: Option<Arc<str>>,
    /// The IDs of the topics that the shared subscriptions read.
    #[serde(default)]
    pub(crate) shared_topics: BTreeMap<Arc<str>, u128>,
}

impl Session {
    /// Returns whether the session outlives its connection.
    pub(crate) fn is_persistent(&self) -> bool {
        self.expiry_s > 0
    }

    /// Returns the Unix time from which [`Self::settle`] changes something: the will is due, or the
    /// session expires.
    pub(crate) fn due_ms(&self) -> u64 {
        let Some(disconnected_ms) = self.disconnected_ms else {
            // The connection has ended without storing the session, for example in a crash. The
            // session is due at once, so that `settle` records a time of disconnection.
            return 0;
        };
        let will_delay_s = self.will.as_ref().map_or(u32::MAX, |will| will.delay_s);
        disconnected_ms + 1000 * u64::from(will_delay_s.min(self.expiry_s))
    }

    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        self.due_ms() <= now_ms
    }

    /// Marks the session as disconnected, and removes its will if that is due.
    pub(crate) fn settle(&mut self, now_ms: u64) -> Settled {
        let disconnected_ms = *self.disconnected_ms.get_or_insert(now_ms);
        let elapsed_s = now_ms.saturating_sub(disconnected_ms) / 1000;
        let has_expired = elapsed_s >= u64::from(self.expiry_s);

        // The will is due after its delay or at the end of the session (section 3.1.3.2.2).
        let due = self
            .will
            .take_if(|will| has_expired || elapsed_s >= u64::from(will.delay_s));
        let will = due.map(|will| Message {
            timestamp_ms: now_ms,
            signature: self.sign(&will.message),
            ..will.message
        });
        Settled { will, has_expired }
    }

    /// Returns the signature of a message of this session, if it needs one.
    pub(crate) fn sign(&self, message: &Message) -> Option<u64> {
        self.signing_key.map(|key| message.sign(key))
    }

    pub(crate) fn subscription(&self, filter: &Filter) -> Option<&Subscription> {
        self.subscriptions.get(filter)
    }

    /// Returns the filters whose messages wait in their Kafka topics while the client is away.
    /// Those of shared subscriptions wait in a share group instead, and QoS 0 is not queued.
    pub(crate) fn queued_filters(&self) -> impl Iterator<Item = &Filter> {
        self.subscriptions
            .iter()
            .filter(|subscription| subscription.qos > 0 && !subscription.filter.is_shared())
            .map(|subscription| &subscription.filter)
    }

    /// Returns the memory that is charged for a will.
    pub(crate) fn will_bytes(&self) -> usize {
        let will = self.will.as_ref();
        will.map_or(self.will_room_bytes, |will| will.message.bytes())
    }

    /// Returns the approximate size of the cursors, starts and scans.
    pub(crate) fn position_bytes(&self) -> usize {
        let mut total = self.pending_bytes();
        for progress in &self.topics {
            total += progress.topic.len() + INTEGER_BYTES * progress.cursor.0.len();
            for scan in &progress.scans {
                total += scan.after.as_deref().map_or(0, str::len);
            }
        }
        total
    }

    /// Returns the sum of [`Delivery::bytes`].
    pub(crate) fn in_flight_bytes(&self) -> usize {
        let unfinished = self
            .in_flight
            .iter()
            .filter_map(|exchange| exchange.delivery.as_ref());
        unfinished.map(Delivery::bytes).sum()
    }

    /// Returns the approximate size of the starts and scans of new subscriptions.
    fn pending_bytes(&self) -> usize {
        let bytes = |filter: &Filter, at: &Offsets| {
            size_of::<RetainedScan>() + filter.0.len() + INTEGER_BYTES * at.0.len()
        };

        let mut total = 0;
        for progress in &self.topics {
            for (filter, start) in progress.starts.iter().chain(&progress.unretained_starts) {
                total += bytes(filter, start);
            }
            for scan in &progress.scans {
                total += bytes(&scan.filter, &scan.at);
            }
        }
        total
    }

    /// Returns the approximate memory of the unfinished exchanges, starts and scans.
    pub(crate) fn progress_bytes(&self) -> usize {
        self.in_flight_bytes()
            + self.pending_bytes()
            + size_of::<InFlight>() * self.in_flight.len()
            + INTEGER_BYTES * self.received.len()
    }

    /// Fails if there is no room for a further start or scan.
    pub(crate) fn check_pending(&self) -> Result<()> {
        if self.pending_bytes() >= PENDING_BYTES_MAX {
            return Err(MqttError::Quota(
                "subscriptions whose delivery has not begun",
            ));
        }
        Ok(())
    }

    /// Adds or replaces a subscription.
    pub(crate) fn subscribe(&mut self, subscription: Subscription) {
        if subscription.no_local {
            self.signing_key
                .get_or_insert_with(|| u128::from_be_bytes(random_bytes()));
        }
        self.subscriptions.insert(subscription);
    }

    /// Removes a subscription, and returns whether it existed.
    pub(crate) fn unsubscribe(&mut self, filter: &Filter) -> bool {
        for progress in &mut self.topics {
            progress.starts.retain(|(started, _)| started != filter);
            progress
                .unretained_starts
                .retain(|(started, _)| started != filter);
            progress.scans.retain(|scan| scan.filter != *filter);
        }
        self.subscriptions.remove(filter)
    }

    /// Returns how to send a record, or `None` if no unshared subscription takes it. `topic` is an
    /// index of [`Self::topics`], and `is_own` says whether this session has published the message.
    pub(crate) fn select(
        &self,
        topic: usize,
        location: Location,
        message: &Message,
        is_own: bool,
    ) -> Option<SendOptions> {
        let progress = &self.topics[topic];
        let starts_later = |starts: &[(Filter, Offsets)], filter: &Filter| {
            starts
                .iter()
                .any(|(started, start)| location.is_before(start) && started == filter)
        };

        let mut selected: Option<SendOptions> = None;
        for subscription in self.subscriptions.matching(&message.name) {
            let filter = &subscription.filter;
            if subscription.no_local && is_own {
                continue;
            }

            // Skip the records that are older than the subscription.
            if starts_later(&progress.starts, filter)
                || (!message.retain && starts_later(&progress.unretained_starts, filter))
            {
                continue;
            }

            // Overlapping subscriptions get one copy, with the highest QoS and all their
            // identifiers (section 3.3.4).
            let options = subscription.options_for(message);
            match &mut selected {
                None => selected = Some(options),
                Some(merged) => {
                    merged.qos = merged.qos.max(options.qos);
                    merged.retain |= options.retain;
                    merged.subscription_ids.extend(options.subscription_ids);
                    merged.subscription_ids.sort_unstable();
                }
            }
        }
        selected
    }

    /// Returns whether a record was written before all subscriptions that match it were made.
    pub(crate) fn is_before_subscriptions(
        &self,
        topic: usize,
        location: Location,
        message: &Message,
    ) -> bool {
        let progress = &self.topics[topic];
        let mut matching = self.subscriptions.matching(&message.name);
        matching.all(|subscription| {
            let mut starts = progress.starts.iter().chain(&progress.unretained_starts);
            starts
                .any(|(filter, start)| *filter == subscription.filter && location.is_before(start))
        })
    }

    /// Returns the next packet ID that is neither in flight nor `is_taken`.
    pub(crate) fn next_packet_id(&mut self, is_taken: impl Fn(NonZeroU16) -> bool) -> NonZeroU16 {
        loop {
            self.last_packet_id = self.last_packet_id.wrapping_add(1);
            if let Some(id) = NonZeroU16::new(self.last_packet_id)
                && !is_taken(id)
                && self.in_flight.iter().all(|exchange| exchange.id != id)
            {
                return id;
            }
        }
    }

    /// Returns the index in [`Self::in_flight`] of the exchange `id`, if it waits for this packet.
    pub(crate) fn find_exchange(&self, id: NonZeroU16, awaited: Awaited) -> Option<usize> {
        self.in_flight
            .iter()
            .position(|exchange| exchange.id == id && exchange.awaits(awaited))
    }

    /// Ends the exchange that [`Self::find_exchange`] finds, and returns whether there was one.
    pub(crate) fn complete(&mut self, id: NonZeroU16, awaited: Awaited) -> bool {
        let index = self.find_exchange(id, awaited);
        if let Some(index) = index {
            self.in_flight.remove(index);
        }

        // Free the queue's buffer, to keep an idle connection small.
        if self.in_flight.is_empty() {
            self.in_flight = VecDeque::new();
        }
        index.is_some()
    }

    /// Moves a QoS 2 exchange to its PUBREL step, at the end of the queue. Returns `false` if there
    /// is no such exchange.
    pub(crate) fn release(&mut self, id: NonZeroU16) -> bool {
        // A repeated PUBREC finds the exchange already waiting for PUBCOMP.
        let is_known = self.complete(id, Awaited::Pubrec) || self.complete(id, Awaited::Pubcomp);
        if is_known {
            self.in_flight.push_back(InFlight {
                id,
                delivery: None,
                is_sent: true,
            });
        }
        is_known
    }
}

#[cfg(test)]
mod tests;
