//! The task that serves one client: it drives the state machines in `inbound` and `sender`.

mod handshake;
mod inbound;
mod outbox;
mod packets;
mod peer;
mod sender;
mod subscriptions;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use rmqtt_codec::v5::{Disconnect, DisconnectReasonCode, Packet};
use tailwater_feed::GapNotice;
use tailwater_service::{ConnectionPermit, MemoryReservation, lock, now_ms, reserve_memory};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use handshake::Accepted;
use inbound::Inbound;
use outbox::Outbox;
use peer::Peer;
use sender::{Pause, Sender, Window};
use subscriptions::Subscriptions;

use crate::access::RATE_UNIT_BYTES;
use crate::codec::PACKET_BYTES_MAX;
use crate::delivery::Page;
use crate::error::{MqttError, Result};
use crate::gateway::Gateway;
use crate::message::Message;
use crate::session::Session;
use crate::store::session_record;
use crate::transport::Transport;

/// The delay before acknowledgements are stored, and before the progress over other clients' messages is.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(5);
/// The pause for each message that the broker rejects, because finding it delays other clients.
const REJECTION_PAUSE: Duration = Duration::from_millis(100);
/// The time after a CONNACK that reports a gap in which a further gap does not yet close the connection.
const GAP_REPORT_INTERVAL: Duration = Duration::from_mins(1);
/// The unsent bytes at which no more requests are read.
const OUTPUT_BYTES_MAX: usize = 2 * PACKET_BYTES_MAX;
/// The unit in which a connection's memory is reserved. Less than one needs no reservation.
const RESERVATION_BYTES: usize = 16 << 10;

/// Serves a client until its connection ends.
pub(crate) async fn serve(
    gateway: Arc<Gateway>,
    transport: Transport,
    address: IpAddr,
    permit: ConnectionPermit,
) {
    // The rare steps are boxed, to keep an idle connection small.
    let Some(mut connection) =
        Box::pin(handshake::open(gateway, transport, address, &permit)).await
    else {
        return;
    };
    let ended = connection.run().await;
    Box::pin(connection.close(ended.err())).await;
}

/// A connection's memory in its principal's share.
#[derive(Default)]
struct Footprint(Option<MemoryReservation>);

impl Footprint {
    fn update(&mut self, principal: &str, bytes: usize) -> Result<()> {
        let bytes = bytes - bytes % RESERVATION_BYTES;
        let held = self.0.as_ref().map_or(0, MemoryReservation::units);
        if bytes != held {
            self.0 = None;
            self.0 = reserve_memory(principal, bytes).ok();
            if self.0.is_none() {
                // A connection outlives a rejected subscription, and keeps its memory.
                self.0 = reserve_memory(principal, held).ok();
                return Err(MqttError::Quota("memory for one user (--services-memory)"));
            }
        }
        Ok(())
    }
}

/// The outcome of a batch.
enum Written {
    Separately(Vec<Result<()>>),
    Atomically {
        outcome: Result<()>,
        messages: usize,
        has_session: bool,
    },
}

/// An index of [`Session::topics`], and a page of that topic.
type LoadedPage = Option<(usize, Arc<Page>)>;

/// An accepted connection.
struct Connection {
    peer: Peer,
    transport: Transport,
    outbox: Outbox,
    inbound: Inbound,
    window: Window,
    session: Session,
    subscriptions: Subscriptions,
    aliases: BTreeMap<NonZeroU16, String>,
    footprint: Footprint,
    writing: Option<BoxFuture<'static, Written>>,
    /// At most one task, which loads a page if one is needed and then waits for a turn of the user.
    loading: JoinSet<Result<LoadedPage>>,
    /// Whether the session is in the state topic: it is persistent, or has a will or a shared subscription.
    is_stored: bool,
    /// Whether the next batch includes the session.
    must_store: bool,
    /// Whether the next checkpoint must be stored even if no cursor has moved.
    has_acknowledgements: bool,
    /// Whether a write has failed, so that the session here may differ from the stored one and must not replace it.
    is_in_doubt: bool,
    /// One and a half times the Keep Alive.
    silence_max: Option<Duration>,
    last_heard: Instant,
    paused_until: Instant,
    next_checkpoint: Instant,
    /// The time from which a gap closes the connection.
    next_gap_report: Instant,
}

impl Connection {
    fn new(transport: Transport, outbox: Outbox, accepted: Accepted) -> Self {
        let now = Instant::now();
        Self {
            peer: accepted.peer,
            transport,
            outbox,
            inbound: Inbound::default(),
            window: Window {
                size: accepted.window,
                leases: Vec::new(),
                turn: 0,
            },
            session: accepted.session,
            subscriptions: accepted.subscriptions,
            aliases: BTreeMap::new(),
            footprint: Footprint::default(),
            writing: None,
            loading: JoinSet::new(),
            is_stored: accepted.is_stored,
            must_store: false,
            has_acknowledgements: false,
            is_in_doubt: false,
            silence_max: Some(Duration::from_millis(
                1500 * u64::from(accepted.keep_alive_s),
            ))
            .filter(|it| !it.is_zero()),
            last_heard: now,
            paused_until: now,
            next_checkpoint: now + CHECKPOINT_INTERVAL,
            next_gap_report: now + GAP_REPORT_INTERVAL * u32::from(accepted.has_reported_gap),
        }
    }

    /// Serves until the client's DISCONNECT or an error.
    async fn run(&mut self) -> Result<()> {
        let mut turn = None;
        let mut was_reading = true;
        loop {
            let mut now = Instant::now();
            if !was_reading {
                self.last_heard = now;
            }
            while self.may_read(now)
                && let Some((packet, bytes)) =
                    self.outbox
                        .codec
                        .decode(&mut self.transport.input)
                        .inspect_err(|error| self.peer.log_rejection(None, error))?
            {
                self.charge(&packet, bytes, now);
                match packet {
                    Packet::Disconnect(disconnect) => return self.handle_disconnect(&disconnect),
                    Packet::Subscribe(subscribe) => {
                        Box::pin(self.handle_subscribe(subscribe)).await?
                    }
                    Packet::Unsubscribe(unsubscribe) => {
                        Box::pin(self.handle_unsubscribe(unsubscribe)).await?
                    }
                    packet => self.handle(packet)?,
                }
                now = Instant::now();
                self.last_heard = now;
            }
            was_reading = self.may_read(now);
            self.peer.mailbox.check()?;
            let notice = lock(&self.peer.mailbox.gap).take();
            if let Some(notice) = notice {
                Box::pin(self.store_gap(&notice)).await?;
            }
            self.send_messages(turn.take());
            let mut deadline = self.check_timers(now)?;
            match self.writes_paused_until() {
                Some(until) => deadline = deadline.min(until),
                None => self.start_write(),
            }
            self.update_footprint()?;
            if self.paused_until > now {
                deadline = deadline.min(self.paused_until);
                was_reading = false;
            }
            tokio::select! {
                biased;
                () = self.peer.device.changed() => self.peer.device.reauthorize(&mut self.session)?,
                Some(written) = OptionFuture::from(self.writing.as_mut()) => self.finish_write(written)?,
                Some(page) = self.loading.join_next() => turn = Some(page.map_err(MqttError::unavailable)??),
                transferred = self.transport.transfer(&mut self.outbox.ready, was_reading) => transferred?,
                () = self.peer.mailbox.changed.notified() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    /// Confirms a shared subscription's gap once the stored session has it, so that no failure loses the notice.
    async fn store_gap(&mut self, notice: &GapNotice) -> Result<()> {
        self.peer
            .report_gap(&mut self.session.gap, &notice.to_string());
        self.must_store |= self.session.is_persistent();
        self.drain().await?;
        notice.confirm();
        Ok(())
    }

    fn may_read(&self, now: Instant) -> bool {
        now >= self.paused_until
            && !self.inbound.is_full()
            && self.outbox.bytes() < OUTPUT_BYTES_MAX
    }

    /// Returns until when queued messages must wait, because the broker has rejected others of the same user.
    fn writes_paused_until(&self) -> Option<Instant> {
        let has_unwritten = self.writing.is_none() && self.inbound.bytes > 0;
        has_unwritten.then(|| self.peer.device.writes_paused_until())?
    }

    /// Applies the rate limit. A small acknowledgement that advances an exchange is free.
    fn charge(&mut self, packet: &Packet, bytes: usize, now: Instant) {
        let awaits = |id, qos| self.session.find_exchange(id, qos).is_some();
        let is_expected = match packet {
            Packet::PublishAck(ack) => {
                awaits(ack.packet_id, Some(1))
                    || self.window.leases.iter().any(|it| it.0 == ack.packet_id)
            }
            Packet::PublishReceived(ack) => awaits(ack.packet_id, Some(2)),
            Packet::PublishComplete(ack) => awaits(ack.packet_id, None),
            _ => false,
        };
        if !is_expected || bytes > RATE_UNIT_BYTES {
            self.paused_until = self.peer.device.charge(bytes, now).unwrap_or(now);
        }
    }

    /// Acts on the deadlines that have passed, and returns the next.
    fn check_timers(&mut self, now: Instant) -> Result<Instant> {
        let silent_at = self.silence_max.map(|it| self.last_heard + it);
        if silent_at.is_some_and(|at| now >= at) {
            return Err(MqttError::KeepAlive);
        }
        if now >= self.next_checkpoint {
            let has_moved = self.subscriptions.checkpoint(&mut self.session);
            self.must_store |=
                self.session.is_persistent() && (has_moved || self.has_acknowledgements);
            self.next_checkpoint = now + CHECKPOINT_INTERVAL;
            self.has_acknowledgements = false;
        }
        let next = silent_at.map_or(self.next_checkpoint, |at| at.min(self.next_checkpoint));
        // Only DISCONNECT and CONNACK can tell a client of a gap.
        match &self.session.gap {
            Some(gap) if now >= self.next_gap_report => Err(MqttError::Gap(Arc::clone(gap))),
            Some(_) => Ok(next.min(self.next_gap_report)),
            None => Ok(next),
        }
    }

    fn schedule_checkpoint(&mut self) {
        if !std::mem::replace(&mut self.has_acknowledgements, true) {
            self.next_checkpoint = Instant::now() + CHECKPOINT_DELAY;
        }
    }

    fn update_footprint(&mut self) -> Result<()> {
        let will = self.session.will.iter().map(|it| &it.message);
        let unsent: usize = lock(&self.peer.mailbox.leases)
            .iter()
            .map(|it| it.message.bytes())
            .sum();
        let messages = self
            .window
            .leases
            .iter()
            .map(|it| &*it.1.message)
            .chain(will)
            .map(Message::bytes);
        let kept: usize = messages.chain(self.aliases.values().map(String::len)).sum();
        let buffers = self.transport.bytes() + self.inbound.bytes + self.outbox.bytes();
        self.footprint.update(
            &self.peer.principal,
            unsent + kept + buffers + self.subscriptions.bytes + self.session.progress_bytes(),
        )
    }

    /// Fills the outbox. `turn` is the result of [`Self::loading`], if that has just ended.
    fn send_messages(&mut self, turn: Option<LoadedPage>) {
        let sender = Sender {
            peer: &self.peer,
            subscriptions: &self.subscriptions,
            session: &mut self.session,
            window: &mut self.window,
            outbox: &mut self.outbox,
            has_turn: turn.is_some(),
            loaded: turn.flatten(),
            now_ms: now_ms(),
            work: 0,
            in_flight_bytes: 0,
            postponed: Vec::new(),
        };
        let load = match sender.run() {
            Ok(()) | Err(Pause::Idle) => return,
            Err(_) if !self.loading.is_empty() => return,
            Err(Pause::Yield) => None,
            Err(Pause::Load(topic, location)) => self.subscriptions.listener(topic).map(|it| {
                let principal = Arc::clone(&self.peer.principal);
                (
                    topic,
                    Box::pin(Arc::clone(&it.hub).load(principal, location)),
                )
            }),
        };
        let limits = Arc::clone(self.peer.device.limits());
        self.loading.spawn(async move {
            let page = match load {
                Some((topic, load)) => load.await?.map(|page| (topic, page)),
                None => None,
            };
            limits.take_turn().await;
            Ok(page)
        });
    }

    /// Starts the next batch, unless one is being written or there is nothing to do.
    fn start_write(&mut self) {
        let must_store = self.must_store || self.outbox.is_holding();
        if self.writing.is_some() || self.inbound.is_empty() && !must_store {
            return;
        }
        let batch = self
            .inbound
            .begin(&mut self.session.received, self.outbox.codec.version);
        let has_session = must_store || batch.changes_session && self.session.is_persistent();
        if !has_session && !batch.messages.iter().any(|it| it.retain) {
            let messages = batch.messages.iter();
            let records = messages.map(|it| (Arc::clone(&it.topic), it.to_record()));
            let written = Arc::clone(&self.peer.instance.appender)
                .publish(records.collect(), Arc::clone(&self.peer.principal));
            self.writing = Some(written.map(Written::Separately).boxed());
            return;
        }
        let record = has_session.then(|| {
            self.subscriptions.checkpoint(&mut self.session);
            self.outbox.begin_store();
            self.must_store = false;
            self.has_acknowledgements = false;
            session_record(self.peer.claim.name(), Some(&self.session))
        });
        if let Some(record) = &record
            && let Some(until) = self.peer.device.charge_session(record)
        {
            self.paused_until = self.paused_until.max(until);
        }
        let messages = batch.messages.len();
        let written = self
            .peer
            .write_atomically(batch.messages.into_iter().cloned().collect(), record);
        self.writing = Some(
            written
                .map(move |outcome| Written::Atomically {
                    outcome,
                    messages,
                    has_session,
                })
                .boxed(),
        );
    }

    fn finish_write(&mut self, written: Written) -> Result<()> {
        self.writing = None;
        let outcomes = match written {
            Written::Separately(outcomes) => outcomes,
            Written::Atomically {
                outcome: Ok(()),
                messages,
                has_session,
            } => {
                if has_session {
                    self.outbox.finish_store();
                    let within_limit = self
                        .peer
                        .instance
                        .store
                        .table()
                        .check_hard_limit(&self.peer.principal);
                    within_limit.unwrap_or_else(|error| self.peer.mailbox.close(&error));
                }
                vec![Ok(()); messages]
            }
            Written::Atomically {
                outcome: Err(error @ MqttError::Rejected(_)),
                messages: 1..,
                has_session,
            } => {
                self.must_store |= has_session;
                if self.inbound.isolate(&mut self.session.received) {
                    return Ok(());
                }
                vec![Err(error)]
            }
            Written::Atomically {
                outcome: Err(error),
                ..
            } => {
                self.is_in_doubt = true;
                return Err(error);
            }
        };
        if let Some(unknown) = outcomes
            .iter()
            .find(|it| matches!(it, Err(MqttError::Unavailable(_))))
        {
            self.is_in_doubt = true;
            return unknown.clone();
        }
        let rejected = outcomes.iter().filter(|it| it.is_err()).count();
        if rejected > 0 {
            self.charge_rejections(&outcomes);
        }
        self.peer
            .registration
            .count_in((outcomes.len() - rejected) as u64);
        self.inbound
            .finish(outcomes, &mut self.session.received, &mut self.outbox)
    }

    /// Reports the rejected messages of the current batch, and delays the connection and its user for them.
    fn charge_rejections(&mut self, outcomes: &[Result<()>]) {
        let now = Instant::now();
        let mut pause = Duration::ZERO;
        for (message, outcome) in self.inbound.batch_messages().zip(outcomes) {
            if let Err(error) = outcome {
                self.peer.reject_message(message, error);
                pause += REJECTION_PAUSE;
            }
        }
        self.paused_until = self.paused_until.max(now) + pause;
        self.peer.device.charge_rejections(pause, now);
    }

    /// Completes all writes.
    async fn drain(&mut self) -> Result<()> {
        loop {
            if let Some(until) = self.writes_paused_until() {
                sleep_until(until).await;
            }
            self.start_write();
            let Some(writing) = &mut self.writing else {
                return Ok(());
            };
            let written = writing.await;
            self.finish_write(written)?;
        }
    }

    /// Writes what the client has sent and stores its session, then releases the claim, and only then closes the socket.
    async fn close(mut self: Box<Self>, mut error: Option<MqttError>) {
        if !self.is_in_doubt {
            error = error.or(self.drain().await.err());
        }
        self.subscriptions.checkpoint(&mut self.session);
        let Self {
            peer,
            transport,
            mut outbox,
            session,
            subscriptions,
            window,
            ..
        } = *self;
        drop((subscriptions, window));
        // Otherwise, or if this fails, the janitor settles the session as it was last stored.
        if self.is_stored && !self.is_in_doubt {
            error = error.or(peer.instance.settle(&peer.claim, session).await.err());
        }
        if let Some(error) = error.filter(|it| *it != MqttError::ConnectionLost) {
            tracing::debug!(client_id = &*peer.client_id, %error, "MQTT connection closed");
            _ = outbox.respond(Packet::Disconnect(Disconnect {
                reason_string: Some(error.to_string().into()),
                ..Disconnect::new(error.reason(DisconnectReasonCode::UnspecifiedError))
            }));
        }
        drop(peer);
        transport.close(outbox.ready).await;
    }
}
