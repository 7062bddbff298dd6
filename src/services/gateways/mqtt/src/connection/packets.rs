//! The handling of the packets that follow CONNECT.

use std::num::NonZeroU16;
use std::sync::Arc;

use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{
    self, DisconnectReasonCode, Packet, RetainHandling, SubscribeAckReason, UnsubscribeAckReason,
};
use tailwater_service::now_ms;

use super::Connection;
use super::inbound::Request;
use super::subscriptions::track_shared_topics;
use crate::codec::release_ack;
use crate::delivery::open_share;
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::session::{Filter, Subscription, WildcardLayouts};

/// The gateway's Topic Alias Maximum.
pub(super) const ALIASES_MAX: u16 = 64;

impl Connection {
    /// Handles a packet that needs no waiting.
    pub(super) fn handle(&mut self, packet: Packet) -> Result<()> {
        match packet {
            Packet::Publish(publish) => self.handle_publish(*publish)?,
            Packet::PublishRelease(release) => {
                self.inbound.push(Request::Release(release.packet_id))
            }
            Packet::PingRequest => self.inbound.push(Request::Ping),
            Packet::PublishAck(ack) => match self
                .window
                .leases
                .iter()
                .position(|it| it.0 == ack.packet_id)
            {
                Some(index) => self.window.leases.remove(index).1.accept(),
                None => self.complete(ack.packet_id, Some(1)),
            },
            Packet::PublishReceived(ack) if ack.reason_code as u8 >= 0x80 => {
                self.complete(ack.packet_id, Some(2))
            }
            Packet::PublishReceived(ack) => {
                let is_first = self.session.find_exchange(ack.packet_id, Some(2)).is_some();
                let is_known = self.session.release(ack.packet_id);
                let release = Packet::PublishRelease(release_ack(ack.packet_id, is_known));
                self.outbox
                    .push(release, is_first && self.session.is_persistent());
            }
            Packet::PublishComplete(ack) => self.complete(ack.packet_id, None),
            _ => return Err(MqttError::Protocol("unexpected packet")),
        }
        Ok(())
    }

    fn complete(&mut self, id: NonZeroU16, qos: Option<u8>) {
        if self.session.complete(id, qos) {
            self.schedule_checkpoint();
        }
    }

    fn handle_publish(&mut self, publish: Publish) -> Result<()> {
        let id = publish.packet_id;
        let alias = publish.properties.as_ref().and_then(|it| it.topic_alias);
        let mut message = Box::new(Message::from_packet(
            publish,
            &self.peer.client_id,
            now_ms(),
        ));
        match alias {
            Some(alias) if alias.get() > ALIASES_MAX => return Err(MqttError::InvalidAlias),
            Some(alias) if message.name.is_empty() => {
                message.name.clone_from(
                    self.aliases
                        .get(&alias)
                        .ok_or(MqttError::Protocol("the topic alias is not set"))?,
                );
            }
            Some(alias) => _ = self.aliases.insert(alias, message.name.clone()),
            None => {}
        }
        message.signature = self.session.sign(&message);
        let admitted = self.admit(&mut message);
        match &admitted {
            Err(error @ MqttError::Unavailable(_)) => return Err(error.clone()),
            Err(error) => self.peer.reject_message(&message, error),
            Ok(()) => {}
        }
        let qos = message.qos;
        let message = admitted.map(|()| message);
        self.inbound.push(Request::Publish { qos, id, message });
        Ok(())
    }

    /// Checks a message's permission and quota, and sets its Kafka topic.
    fn admit(&self, message: &mut Message) -> Result<()> {
        message.topic = self.peer.device.authorize_publish(&message.name)?;
        if message.retain && !message.payload.is_empty() {
            let table = self.peer.instance.store.table();
            let principal = &self.peer.principal;
            let replaced = table
                .retained(&message.name)
                .filter(|it| it.principal == *principal);
            table.check_quota(
                principal,
                message
                    .bytes()
                    .saturating_sub(replaced.map_or(0, |it| it.message.bytes())),
            )?;
        }
        Ok(())
    }

    pub(super) fn handle_disconnect(&mut self, disconnect: &v5::Disconnect) -> Result<()> {
        if let Some(expiry_s) = disconnect.session_expiry_interval_secs {
            if expiry_s > 0 && !self.session.is_persistent() {
                return Err(MqttError::Protocol(
                    "the Session Expiry Interval was zero in CONNECT",
                ));
            }
            self.session.expiry_s =
                expiry_s.min(self.peer.instance.environment.config.session_expiry_max_s);
        }
        if disconnect.reason_code == DisconnectReasonCode::NormalDisconnection {
            self.session.will = None;
        }
        Ok(())
    }

    /// Fixes the start of each subscription and stores it, before the SUBACK and any of its messages.
    pub(super) async fn handle_subscribe(&mut self, packet: v5::Subscribe) -> Result<()> {
        let mut requested = Vec::new();
        for (filter, options) in &packet.topic_filters {
            let filter = Filter::parse(filter)?;
            if filter.is_shared() && options.no_local {
                return Err(MqttError::Protocol(
                    "a shared subscription has the No Local option",
                ));
            }
            let subscription = Subscription {
                qos: options
                    .qos
                    .value()
                    .min(if filter.is_shared() { 1 } else { 2 }),
                filter,
                no_local: options.no_local,
                retain_as_published: options.retain_as_published,
                id: packet.id,
            };
            requested.push((subscription, options.retain_handling));
        }
        self.drain().await?;
        let mut status = Vec::new();
        let mut reason_string = None;
        let mut attached = Vec::new();
        let mut layouts = WildcardLayouts::of(&self.session);
        for (subscription, handling) in requested {
            let granted =
                SubscribeAckReason::try_from(subscription.qos).expect("a QoS is a reason code");
            status.push(
                match self
                    .subscribe(subscription, handling, &mut attached, &mut layouts)
                    .await
                {
                    Ok(()) => granted,
                    Err(error)
                        if self.is_in_doubt || matches!(error, MqttError::Unavailable(_)) =>
                    {
                        return Err(error);
                    }
                    Err(error) => {
                        reason_string.get_or_insert_with(|| error.to_string().into());
                        error.reason(SubscribeAckReason::UnspecifiedError)
                    }
                },
            );
            self.peer.mailbox.check()?;
            self.peer.device.limits().take_turn().await;
        }
        if !attached.is_empty() {
            // The transactions before the start have ended, so this finds their retained messages.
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

    /// Adds one subscription. `attached` has the topics that were brought up to date for the same packet.
    async fn subscribe(
        &mut self,
        subscription: Subscription,
        handling: RetainHandling,
        attached: &mut Vec<Arc<str>>,
        layouts: &mut WildcardLayouts,
    ) -> Result<()> {
        let filter = subscription.filter.clone();
        let topics = self.peer.device.authorize_read(filter.pattern())?;
        if topics.is_empty() {
            return Err(MqttError::InvalidFilter);
        }
        self.session.check_pending()?;
        let is_new = self.session.subscription(&filter).is_none();
        if is_new {
            self.session.check_room_for(&filter)?;
            layouts.add(&filter)?;
            self.subscriptions.bytes += filter.bytes() * topics.len();
            self.update_footprint()?;
            if self.is_stored || filter.is_shared() {
                self.peer
                    .instance
                    .store
                    .table()
                    .check_quota(&self.peer.principal, filter.pattern().len())?;
            }
        }
        match (filter.is_shared(), is_new) {
            (true, false) => self.session.subscribe(subscription),
            (true, true) => {
                let group = Box::pin(self.peer.device.authorize_group(&filter)).await?;
                let _claim = Box::pin(open_share(
                    &self.peer.instance,
                    &filter,
                    &self.peer.principal,
                ))
                .await?;
                self.subscriptions.join(&self.peer, &filter, group)?;
                self.session.subscribe(subscription);
                self.is_stored = true;
                self.store_subscriptions().await?;
            }
            (false, _) => {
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
                    .add(&mut self.session, subscription, &topics, handling)?;
            }
        }
        Ok(())
    }

    pub(super) async fn handle_unsubscribe(&mut self, packet: v5::Unsubscribe) -> Result<()> {
        let filters: Vec<_> = packet
            .topic_filters
            .iter()
            .map(|it| Filter::parse(it))
            .collect::<Result<_>>()?;
        self.drain().await?;
        let mut status = Vec::new();
        for filter in filters {
            status.push(if self.subscriptions.remove(&mut self.session, &filter) {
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

    async fn store_subscriptions(&mut self) -> Result<()> {
        self.subscriptions.measure();
        self.subscriptions.checkpoint(&mut self.session);
        self.must_store |= self.is_stored;
        self.drain().await
    }
}
