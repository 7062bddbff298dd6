//! The handling of the MQTT packets that follow CONNECT, which the connection's loop calls for each
//! decoded packet.
//!
//! PUBLISH, PUBREL and PINGREQ join the inbound queue, which is written to Kafka in batches.
//! Acknowledgements at once advance the session's *exchanges*, the QoS 1 and 2 deliveries that are
//! in progress. SUBSCRIBE and UNSUBSCRIBE first wait for the queue to drain, and the connection
//! reads nothing else until they are complete.
//!
//! A shared subscription is a Kafka share group. Its stored record is a *share*, and a message that
//! it has lent to this connection is a *lease*.

use std::num::NonZeroU16;
use std::sync::Arc;

use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{
    self, DisconnectReasonCode, Packet, RetainHandling, SubscribeAckReason, UnsubscribeAckReason,
};
use tailwater_client::AcknowledgeType;
use tailwater_service::now_ms;

use super::Connection;
use super::inbound::Request;
use super::outbox::SendTime;
use super::subscriptions::track_shared_topics;
use crate::access::is_bridge_state;
use crate::codec::{release_ack, release_not_found};
use crate::delivery::open_share;
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::session::{Awaited, Filter, Session, Subscription};
use crate::store::{Part, Reservation, SessionSize, subscription_bytes};

/// The lowest reason code that reports a failure (MQTT 5, section 2.4).
const FAILURE_CODE_MIN: u8 = 0x80;

/// One entry of a SUBSCRIBE.
pub(super) struct RequestedSubscription {
    pub(super) subscription: Subscription,
    pub(super) retain_handling: RetainHandling,
}

/// Validates the entries of a SUBSCRIBE, and lowers each QoS to what the gateway grants.
pub(super) fn parse_subscribe(packet: &v5::Subscribe) -> Result<Vec<RequestedSubscription>> {
    let mut requested = Vec::new();
    for (filter, options) in &packet.topic_filters {
        let filter = Filter::parse(filter)?;
        if filter.is_shared() && options.no_local {
            return Err(MqttError::Protocol(
                "a shared subscription has the No Local option",
            ));
        }

        // A share group delivers at least once.
        let qos_max = if filter.is_shared() { 1 } else { 2 };
        let subscription = Subscription {
            filter,
            qos: options.qos.value().min(qos_max),
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
            id: packet.id,
        };
        requested.push(RequestedSubscription {
            subscription,
            retain_handling: options.retain_handling,
        });
    }
    Ok(requested)
}

/// Applies a client's DISCONNECT to the expiry and the will of its session (section 3.14).
pub(super) fn apply_disconnect(
    session: &mut Session,
    disconnect: &v5::Disconnect,
    expiry_max_s: u32,
) -> Result<()> {
    if let Some(expiry_s) = disconnect.session_expiry_interval_secs {
        if expiry_s > 0 && !session.is_persistent() {
            return Err(MqttError::Protocol(
                "the Session Expiry Interval was zero in CONNECT",
            ));
        }
        session.expiry_s = expiry_s.min(expiry_max_s);
    }

    if disconnect.reason_code == DisconnectReasonCode::NormalDisconnection {
        session.will = None;
    }
    Ok(())
}

impl Connection {
    /// Handles a packet that needs no waiting.
    pub(super) fn handle(&mut self, packet: Packet) -> Result<()> {
        match packet {
            Packet::Publish(publish) => self.handle_publish(*publish)?,
            Packet::PublishRelease(release) => {
                self.inbound.push(Request::Release(release.packet_id))
            }
            Packet::PingRequest => self.inbound.push(Request::Ping),

            // The remaining packets acknowledge the gateway's messages.
            Packet::PublishAck(ack) => match self.window.find_lease(ack.packet_id) {
                // After a negative PUBACK, no other member may get the message (section 4.8.2).
                Some(index) if ack.reason_code as u8 >= FAILURE_CODE_MIN => {
                    let sent = self.window.leases.remove(index);
                    sent.lease.settle(AcknowledgeType::Reject);
                }
                Some(index) => self.window.leases.remove(index).lease.accept(),
                None => self.complete(ack.packet_id, Awaited::Puback),
            },
            // A negative PUBREC ends the exchange without a PUBREL (section 4.3.3).
            Packet::PublishReceived(ack) if ack.reason_code as u8 >= FAILURE_CODE_MIN => {
                self.complete(ack.packet_id, Awaited::Pubrec)
            }
            Packet::PublishReceived(ack) => self.release(ack.packet_id),
            Packet::PublishComplete(ack) => self.complete(ack.packet_id, Awaited::Pubcomp),
            _ => return Err(MqttError::Protocol("unexpected packet")),
        }
        Ok(())
    }

    /// Responds to a PUBREC with a PUBREL.
    fn release(&mut self, id: NonZeroU16) {
        let is_first = self.session.find_exchange(id, Awaited::Pubrec).is_some();
        let is_known = self.session.release(id);
        let ack = if is_known {
            release_ack(id)
        } else {
            release_not_found(id)
        };

        // Store the step before the first PUBREL. After the PUBREL, the client would take a
        // repeated PUBLISH for a new message.
        let time = if is_first && self.session.is_persistent() {
            SendTime::AfterStore
        } else {
            SendTime::InOrder
        };
        self.outbox.push(Packet::PublishRelease(ack), time);
    }

    /// Ends an exchange. An acknowledgement that no exchange waits for is ignored.
    fn complete(&mut self, id: NonZeroU16, awaited: Awaited) {
        if self.session.complete(id, awaited) {
            self.schedule_checkpoint();
        }
    }

    fn handle_publish(&mut self, publish: Publish) -> Result<()> {
        let id = publish.packet_id;
        let alias = publish
            .properties
            .as_ref()
            .and_then(|properties| properties.topic_alias);
        let mut message = Box::new(Message::from_packet(
            publish,
            &self.peer.client_id,
            now_ms(),
        ));
        if let Some(alias) = alias {
            self.aliases.resolve(alias, &mut message.name)?;
        }
        if is_bridge_state(&message.name, &self.peer.client_id) {
            let qos = message.qos;
            self.inbound.push(Request::Discard { qos, id });
            return Ok(());
        }
        message.signature = self.session.sign(&message);

        // Queue a rejected message too, so that its response keeps its place in the order.
        let admitted = self.admit(&mut message);
        match &admitted {
            Err(error @ MqttError::Unavailable(_)) => return Err(error.clone()),
            Err(error) => self.peer.reject_message(&message, error),
            Ok(_) => {}
        }
        self.inbound.push(Request::Publish {
            qos: message.qos,
            id,
            reservation: admitted.clone().unwrap_or_default(),
            message: admitted.map(|_| message),
        });
        Ok(())
    }

    /// Checks a message's permission, and sets its Kafka topic. Returns the memory that it needs if
    /// it is retained.
    fn admit(&self, message: &mut Message) -> Result<Option<Reservation>> {
        let peer = &self.peer;
        message.topic = peer.device.authorize_publish(&message.name)?;
        if !message.retain {
            return Ok(None);
        }

        let growth = peer
            .instance
            .store
            .table()
            .retained_growth(&peer.principal, message);
        peer.reserve(Part::Content, growth)
    }

    pub(super) fn handle_disconnect(&mut self, disconnect: &v5::Disconnect) -> Result<()> {
        let expiry_max_s = self.peer.instance.environment.config.session_expiry_max_s;
        apply_disconnect(&mut self.session, disconnect, expiry_max_s)
    }

    /// Adds subscriptions. Their starting offsets are stored before the SUBACK and any of their
    /// messages are sent.
    pub(super) async fn handle_subscribe(&mut self, packet: v5::Subscribe) -> Result<()> {
        let requested = parse_subscribe(&packet)?;
        self.complete_writes().await?;

        let mut status = Vec::new();
        let mut reason_string = None;
        let mut attached = Vec::new();
        for RequestedSubscription {
            subscription,
            retain_handling,
        } in requested
        {
            let granted =
                SubscribeAckReason::try_from(subscription.qos).expect("a QoS is a reason code");
            let subscribed = self
                .subscribe(subscription, retain_handling, &mut attached)
                .await;
            match subscribed {
                Ok(()) => status.push(granted),
                // An outage ends the connection. Any other error rejects only this filter.
                Err(error) if self.is_in_doubt || matches!(error, MqttError::Unavailable(_)) => {
                    return Err(error);
                }
                Err(error) => {
                    reason_string.get_or_insert_with(|| error.to_string().into());
                    status.push(error.reason(SubscribeAckReason::UnspecifiedError));
                }
            }

            // After each filter, stop if the connection must end, and yield the CPU to other users.
            self.peer.mailbox.check()?;
            self.peer.device.limits().take_turn().await;
        }

        if !attached.is_empty() {
            // Bring this gateway's copy of the retained messages up to date. All transactions
            // before the subscriptions' starting offsets have ended, so the copy then includes
            // their retained messages.
            self.peer.instance.store.catch_up().await?;
        }
        Box::pin(track_shared_topics(&self.peer, &mut self.session)).await?;
        self.store_subscriptions().await?;

        let ack = v5::SubscribeAck {
            packet_id: packet.packet_id,
            properties: Vec::new(),
            reason_string,
            status,
        };
        self.outbox.respond(Packet::SubscribeAck(ack))
    }

    /// Adds one subscription. `attached` has the Kafka topics that earlier filters of the same
    /// SUBSCRIBE have attached, so that each topic is attached only once.
    async fn subscribe(
        &mut self,
        subscription: Subscription,
        handling: RetainHandling,
        attached: &mut Vec<Arc<str>>,
    ) -> Result<()> {
        let filter = subscription.filter.clone();
        let topics = self.peer.device.authorize_read(filter.pattern())?;
        if topics.is_empty() {
            return Err(MqttError::InvalidFilter);
        }

        // Check the limits. Replacing a subscription takes no further room.
        self.session.check_pending()?;
        let is_new = self.session.subscription(&filter).is_none();
        if is_new {
            let limits = self.peer.instance.environment.config.subscription_limits;
            self.session.subscriptions.check_room_for(&filter, limits)?;
            self.subscriptions.bytes += filter.bytes() * topics.len();
            self.update_footprint()?;
            if self.session.is_persistent() || filter.is_shared() {
                let mut size = SessionSize::of(self.peer.claim.name(), &self.session);
                size.content += subscription_bytes(&filter);
                self.admission.admit(&self.peer, size)?;
            }
        }

        // A new shared subscription joins its share group. A repeated one only changes its options.
        if filter.is_shared() {
            if is_new || self.peer.device.is_suspended(&filter) {
                return self.join_share(subscription).await;
            }
            self.session.subscribe(subscription);
            return Ok(());
        }

        // Attach each topic: wait until the gateway's reader is at the topic's end, and register
        // the connection with that reader.
        for topic in &topics {
            if !attached.contains(topic) {
                Box::pin(
                    self.subscriptions
                        .attach(&self.peer, &mut self.session, topic),
                )
                .await?;
                attached.push(Arc::clone(topic));
            }
        }
        self.subscriptions
            .add(&mut self.session, subscription, &topics, handling)
    }

    /// Adds a new shared subscription, and stores the session.
    async fn join_share(&mut self, subscription: Subscription) -> Result<()> {
        let filter = &subscription.filter;
        let group = Box::pin(self.peer.device.authorize_group(filter)).await?;

        // Keep the claim, a lock on the share, until the session is stored. Otherwise the
        // background cleanup could delete the share, because no stored session subscribes to it
        // yet.
        let _claim = Box::pin(open_share(
            &self.peer.instance,
            filter,
            &self.peer.principal,
            self.peer.device.caller.priority(),
        ))
        .await?;
        self.subscriptions.join(&self.peer, filter, group)?;
        self.session.subscribe(subscription);
        self.is_stored = true;
        self.must_store = true;
        self.store_subscriptions().await
    }

    pub(super) async fn handle_unsubscribe(&mut self, packet: v5::Unsubscribe) -> Result<()> {
        let filters: Vec<_> = packet
            .topic_filters
            .iter()
            .map(|text| Filter::parse(text))
            .collect::<Result<_>>()?;
        self.complete_writes().await?;

        let mut status = Vec::new();
        for filter in filters {
            let has_existed = self.subscriptions.remove(&mut self.session, &filter);
            self.must_store |= has_existed && filter.is_shared();
            status.push(if has_existed {
                UnsubscribeAckReason::Success
            } else {
                UnsubscribeAckReason::NoSubscriptionExisted
            });
            self.peer.device.limits().take_turn().await;
        }

        if status.contains(&UnsubscribeAckReason::Success) {
            Box::pin(track_shared_topics(&self.peer, &mut self.session)).await?;
            self.store_subscriptions().await?;
        }

        let ack = v5::UnsubscribeAck {
            packet_id: packet.packet_id,
            properties: Vec::new(),
            reason_string: None,
            status,
        };
        self.outbox.respond(Packet::UnsubscribeAck(ack))
    }

    /// Updates the session after a change of its subscriptions, and waits until it is stored.
    ///
    /// A session that ends with its connection is stored only if the caller has asked for that,
    /// because other gateways need none of its subscriptions but the shared ones.
    async fn store_subscriptions(&mut self) -> Result<()> {
        self.subscriptions.measure();
        self.subscriptions.checkpoint(&mut self.session);
        self.must_store |= self.session.is_persistent();
        self.complete_writes().await
    }
}
