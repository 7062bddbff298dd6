//! The task that serves one MQTT client.
//!
//! [`serve`] runs the handshake and then [`Connection::run`], a loop that connects three state
//! machines without I/O to the socket and to Kafka:
//!
//! ```text
//!   socket --> Inbound --> batch --> Kafka
//!                 | responses          | pages of records
//!                 v                    v
//!   socket <-- Outbox <------------- Sender
//! ```
//!
//! A connection writes one *batch* of its client's messages at a time. If the session or a retained
//! message changes too, the batch is one transaction with the *state topic*, the Kafka topic in
//! which all gateways store those. Other terms:
//!
//! - A *claim* is the cluster-wide lock on the client ID.
//! - A *checkpoint* copies the progress of delivery into the session.
//! - A *gap* is a range of records that were deleted before the session had received them.
//! - A *page* has the messages of a range of one partition's offsets.
//! - A *lease* is a message of a shared subscription, lent to this connection until its PUBACK.
//! - A *turn* is a share of CPU time, for which all connections of a user queue.

mod admission;
mod aliases;
mod handshake;
mod inbound;
mod outbox;
mod packets;
mod peer;
mod sender;
mod subscriptions;
mod waits;
mod window;

use crate::message::Message;
use std::sync::Arc;
use std::time::Duration;
use tailwater_client::Record;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use rmqtt_codec::v5::{Disconnect, DisconnectReasonCode, Packet};
use tailwater_feed::GapNotice;
use tailwater_service::{ConnectionPermit, MemoryReservation, lock, now_ms, resize_memory};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use admission::SessionAdmission;
use aliases::TopicAliases;
use handshake::Accepted;
use inbound::Inbound;
use outbox::Outbox;
use peer::Peer;
use sender::{Pause, Sender};
use subscriptions::Subscriptions;
use waits::PredecessorWaits;
use window::Window;

use crate::access::{Origin, RATE_UNIT_BYTES};
use crate::codec::{Decoded, PACKET_BYTES_MAX};
use crate::delivery::Page;
use crate::error::{MqttError, Result};
use crate::gateway::Gateway;
use crate::session::{Awaited, Session};
use crate::store::{SessionSize, session_record};
use crate::transport::Transport;

/// The delay between a client's acknowledgement and the checkpoint that stores it.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
/// The interval of the checkpoints that only store the progress past unmatched records.
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(5);
/// The pause that a client gets for each of its messages that the broker rejects. Finding the
/// rejected message in a batch takes further writes, which delay other clients.
const REJECTION_PAUSE: Duration = Duration::from_millis(100);
/// After a CONNACK has reported a gap, the time for which a further gap does not close the
/// connection.
const GAP_REPORT_INTERVAL: Duration = Duration::from_mins(1);
/// The unsent bytes at which no more requests are read.
const OUTPUT_BYTES_MAX: usize = 2 * PACKET_BYTES_MAX;
/// The unit in which a connection's memory is reserved. A smaller connection reserves nothing.
const RESERVATION_BYTES: usize = 16 << 10;

/// Serves a client until its connection ends.
pub(crate) async fn serve(
    gateway: Arc<Gateway>,
    transport: Transport,
    origin: Origin,
    permit: ConnectionPermit,
) {
    // The rare steps are boxed, to keep an idle connection small.
    let Some(mut connection) = Box::pin(handshake::open(gateway, transport, origin, &permit)).await
    else {
        return;
    };
    let ended = connection.run().await;
    Box::pin(connection.close(ended.err())).await;
}

/// The reservation of a connection's memory, which counts against its principal's limit.
#[derive(Default)]
struct Footprint(Option<MemoryReservation>);

impl Footprint {
    /// Resizes the reservation to `bytes`, rounded down. Fails if the principal has no room.
    fn update(&mut self, principal: &str, bytes: usize) -> Result<()> {
        let bytes = bytes - bytes % RESERVATION_BYTES;
        let held = self.0.as_ref().map_or(0, MemoryReservation::units);
        if bytes == held {
            return Ok(());
        }

        resize_memory(principal, &mut self.0, bytes)
            .map_err(|_| MqttError::Quota("memory for one user (--services-memory)"))
    }
}

/// The outcome of a batch.
enum Written {
    /// The batch was written without a transaction, so each message has its own outcome.
    Separately(Vec<Result<()>>),
    /// The batch was written in a transaction, with this number of messages.
    Atomically {
        outcome: Result<()>,
        message_count: usize,
        has_session: bool,
    },
}

/// A page that was fetched for this connection.
struct LoadedPage {
    /// An index of [`Session::topics`].
    topic: usize,
    page: Arc<Page>,
}

/// The result of waiting in the user's queue for CPU time. It allows the [`Sender`] one round of
/// expensive matching.
struct Turn {
    /// The page that the previous round has asked for.
    loaded: Option<LoadedPage>,
}

/// An accepted connection.
struct Connection {
    /// The client's identity, its claim, and the gateway's shared state.
    peer: Peer,
    transport: Transport,
    outbox: Outbox,
    inbound: Inbound,
    /// The limit on unacknowledged messages, and the leases among them.
    window: Window,
    session: Session,
    subscriptions: Subscriptions,
    aliases: TopicAliases,
    footprint: Footprint,
    /// The write of the current batch.
    writing: Option<BoxFuture<'static, Written>>,
    /// At most one task, which waits for a page or the index if need be, and then for a turn of the
    /// user.
    loading: JoinSet<Result<Turn>>,
    /// Whether the session is in the state topic: it is persistent, or has a will or a shared
    /// subscription.
    is_stored: bool,
    admission: SessionAdmission,
    /// Whether the next batch includes the session.
    must_store: bool,
    /// Whether the next checkpoint must be stored even if no cursor has moved.
    has_acknowledgements: bool,
    /// Whether a write was not admitted, or has failed with an unknown outcome. The session in
    /// memory may then differ from the stored session, and must not replace it.
    is_in_doubt: bool,
    /// The silence after which the client is disconnected: one and a half times the Keep Alive, or
    /// `None` without one.
    silence_max: Option<Duration>,
    last_heard: Instant,
    /// The time until which the rate limit stops reading.
    paused_until: Instant,
    next_checkpoint: Instant,
    /// The time from which a gap closes the connection. Closing is how the client is told of the
    /// gap.
    next_gap_report: Instant,
}

impl Connection {
    fn new(transport: Transport, outbox: Outbox, accepted: Accepted) -> Self {
        let now = Instant::now();
        let silence_max = match accepted.keep_alive_s {
            0 => None,
            seconds => Some(Duration::from_millis(1500 * u64::from(seconds))),
        };
        let next_gap_report = if accepted.has_reported_gap {
            now + GAP_REPORT_INTERVAL
        } else {
            now
        };

        Self {
            peer: accepted.peer,
            transport,
            outbox,
            inbound: Inbound::default(),
            window: Window {
                size: accepted.window,
                leases: Vec::new(),
                next_source: 0,
                waits: PredecessorWaits::default(),
            },
            session: accepted.session,
            subscriptions: accepted.subscriptions,
            aliases: TopicAliases::default(),
            footprint: Footprint::default(),
            writing: None,
            loading: JoinSet::new(),
            is_stored: accepted.is_stored,
            admission: accepted.admission,
            must_store: false,
            has_acknowledgements: false,
            is_in_doubt: false,
            silence_max,
            last_heard: now,
            paused_until: now,
            next_checkpoint: now + CHECKPOINT_INTERVAL,
            next_gap_report,
        }
    }

    /// Serves until the client's DISCONNECT or an error.
    async fn run(&mut self) -> Result<()> {
        let mut turn = None;
        let mut is_reading = true;
        loop {
            let mut now = Instant::now();
            if !is_reading {
                // The client is not silent while the gateway itself does not read.
                self.last_heard = now;
            }

            // Handle the packets that have arrived.
            while self.may_read(now)
                && let Some(Decoded { packet, bytes }) = self.decode()?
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
            is_reading = self.may_read(now);

            // Act on the notifications from other tasks.
            self.peer.mailbox.check()?;
            let notice = lock(&self.peer.mailbox.gap).take();
            if let Some(notice) = notice {
                Box::pin(self.store_gap(&notice)).await?;
            }

            // Produce output for the client, and start the next write to Kafka.
            self.send_messages(turn.take());
            let mut deadline = self.check_timers(now)?;
            match self.writes_paused_until() {
                Some(until) => deadline = deadline.min(until),
                None => self.start_write()?,
            }
            self.update_footprint()?;

            // Wait for the next event.
            if self.paused_until > now {
                deadline = deadline.min(self.paused_until);
                is_reading = false;
            }
            tokio::select! {
                biased;
                () = self.peer.device.changed() => self.peer.device.reauthorize(&mut self.session)?,
                Some(written) = OptionFuture::from(self.writing.as_mut()) => self.finish_write(written)?,
                Some(joined) = self.loading.join_next() => turn = Some(joined.map_err(MqttError::unavailable)??),
                transferred = self.transport.transfer(&mut self.outbox.ready, is_reading) => transferred?,
                () = self.peer.mailbox.changed.notified() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    /// Takes the next packet from the input, if it is complete.
    fn decode(&mut self) -> Result<Option<Decoded>> {
        let decoded = self.outbox.codec.decode(&mut self.transport.input);
        decoded.inspect_err(|error| self.peer.log_rejection(None, error))
    }

    /// Stores a shared subscription's gap in the session, and then confirms the notice. An
    /// unconfirmed gap is reported again, so a failure in between loses nothing.
    async fn store_gap(&mut self, notice: &GapNotice) -> Result<()> {
        self.peer
            .report_gap(&mut self.session.gap, &notice.to_string());
        self.must_store |= self.session.is_persistent();
        self.complete_writes().await?;
        notice.confirm();
        Ok(())
    }

    fn may_read(&self, now: Instant) -> bool {
        now >= self.paused_until
            && !self.inbound.is_full()
            && self.outbox.bytes() < OUTPUT_BYTES_MAX
    }

    /// Returns the time until which queued messages must wait, because the broker has rejected
    /// other messages of the same user.
    fn writes_paused_until(&self) -> Option<Instant> {
        let has_unwritten = self.writing.is_none() && self.inbound.bytes > 0;
        if !has_unwritten {
            return None;
        }
        self.peer.device.writes_paused_until()
    }

    /// Applies the rate limit. A small acknowledgement that advances an exchange is free.
    fn charge(&mut self, packet: &Packet, bytes: usize, now: Instant) {
        let awaits = |id, awaited| self.session.find_exchange(id, awaited).is_some();
        let advances_exchange = match packet {
            Packet::PublishAck(ack) => {
                awaits(ack.packet_id, Awaited::Puback)
                    || self.window.find_lease(ack.packet_id).is_some()
            }
            Packet::PublishReceived(ack) => awaits(ack.packet_id, Awaited::Pubrec),
            Packet::PublishComplete(ack) => awaits(ack.packet_id, Awaited::Pubcomp),
            _ => false,
        };

        if !advances_exchange || bytes > RATE_UNIT_BYTES {
            self.paused_until = self.peer.device.charge(bytes, now).unwrap_or(now);
        }
    }

    /// Acts on the deadlines that have passed, and returns the next deadline.
    fn check_timers(&mut self, now: Instant) -> Result<Instant> {
        let silent_at = self.silence_max.map(|silence| self.last_heard + silence);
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

        let mut next = silent_at.map_or(self.next_checkpoint, |at| at.min(self.next_checkpoint));
        if let Some(wake_ms) = self.window.waits.wake_ms {
            let remaining = Duration::from_millis(wake_ms.saturating_sub(now_ms()));
            next = next.min(Instant::now() + remaining);
        }

        // Close the connection after a gap. Only DISCONNECT and CONNACK can tell the client of it.
        match &self.session.gap {
            Some(gap) if now >= self.next_gap_report => Err(MqttError::Gap(Arc::clone(gap))),
            Some(_) => Ok(next.min(self.next_gap_report)),
            None => Ok(next),
        }
    }

    /// Brings the next checkpoint forward after an acknowledgement, unless that has been done.
    fn schedule_checkpoint(&mut self) {
        if !self.has_acknowledgements {
            self.has_acknowledgements = true;
            self.next_checkpoint = Instant::now() + CHECKPOINT_DELAY;
        }
    }

    /// Reserves the memory that the connection now uses. Fails if its principal has no room.
    fn update_footprint(&mut self) -> Result<()> {
        let will = self
            .session
            .will
            .as_ref()
            .map_or(0, |will| will.message.bytes());
        let unsent: usize = lock(&self.peer.mailbox.leases)
            .iter()
            .map(|lease| lease.message.bytes())
            .sum();
        let unacknowledged: usize = self
            .window
            .leases
            .iter()
            .map(|sent| sent.lease.message.bytes())
            .sum();
        let messages = will + unsent + unacknowledged;

        let buffers = self.transport.memory_bytes() + self.inbound.bytes + self.outbox.bytes();
        let state = self.aliases.bytes() + self.subscriptions.bytes + self.session.progress_bytes();
        self.footprint
            .update(&self.peer.principal, messages + buffers + state)
    }

    /// Fills the outbox. `turn` is the result of [`Self::loading`], if that has just ended.
    fn send_messages(&mut self, turn: Option<Turn>) {
        let sender = Sender {
            peer: &self.peer,
            subscriptions: &self.subscriptions,
            session: &mut self.session,
            window: &mut self.window,
            outbox: &mut self.outbox,
            has_turn: turn.is_some(),
            loaded: turn.and_then(|turn| turn.loaded),
            now_ms: now_ms(),
            work: 0,
            in_flight_bytes: 0,
            postponed: Vec::new(),
        };

        // A sender that can continue always needs a turn, and may need more before that.
        let pause = match sender.run() {
            Ok(()) | Err(Pause::ClientFull) => return,
            // A turn has already been requested.
            Err(_) if !self.loading.is_empty() => return,
            Err(pause) => pause,
        };
        let hub = match pause {
            Pause::NeedsPage(topic, _) | Pause::NeedsIndex(topic, _) => {
                let listener = self.subscriptions.listener(topic);
                listener.map(|listener| Arc::clone(&listener.hub))
            }
            Pause::NeedsTurn | Pause::ClientFull => None,
        };

        // Load and wait in a task, so that the connection keeps handling packets meanwhile.
        let principal = Arc::clone(&self.peer.principal);
        let limits = Arc::clone(self.peer.device.limits());
        self.loading.spawn(async move {
            let mut loaded = None;
            match (pause, hub) {
                (Pause::NeedsPage(topic, request), Some(hub)) => {
                    let page = Box::pin(hub.load(principal, request)).await?;
                    loaded = page.map(|page| LoadedPage { topic, page });
                }
                (Pause::NeedsIndex(_, location), Some(hub)) => {
                    hub.index.until_indexed(location).await;
                }
                _ => {}
            }
            limits.take_turn().await;
            Ok(Turn { loaded })
        });
    }

    /// Starts the next batch, unless one is being written or there is nothing to do. Fails if the
    /// session has grown beyond the user's share.
    fn start_write(&mut self) -> Result<()> {
        let must_store = self.must_store || self.outbox.is_holding();
        let has_work = must_store || !self.inbound.is_empty();
        if self.writing.is_some() || !has_work {
            return Ok(());
        }
        let batch = self
            .inbound
            .begin(&mut self.session.received, self.outbox.codec.version);
        let has_session = must_store || (batch.changes_session && self.session.is_persistent());
        let messages: Vec<Message> = batch.messages.into_iter().cloned().collect();

        // A batch needs no transaction unless it also writes to the state topic.
        if !has_session && !messages.iter().any(|message| message.retain) {
            let written = Arc::clone(&self.peer.instance.appender)
                .publish(messages, Arc::clone(&self.peer.principal));
            self.writing = Some(written.map(Written::Separately).boxed());
            return Ok(());
        }

        let message_count = messages.len();
        let mut reservations = batch.reservations;
        let mut record = None;
        if has_session {
            record = Some(self.begin_storing_session()?);
            reservations.extend(self.admission.take_reservations());
        }
        let written = self
            .peer
            .write_atomically(messages, record, reservations)
            .map(move |outcome| Written::Atomically {
                outcome,
                message_count,
                has_session,
            });
        self.writing = Some(written.boxed());
        Ok(())
    }

    /// Returns the record of the session as it is now, and charges the client for its size.
    fn begin_storing_session(&mut self) -> Result<Record> {
        self.subscriptions.checkpoint(&mut self.session);
        let size = SessionSize::of(self.peer.claim.name(), &self.session);
        if let Err(error) = self.admission.admit(&self.peer, size) {
            self.is_in_doubt = true;
            return Err(error);
        }

        self.outbox.begin_store();
        self.must_store = false;
        self.has_acknowledgements = false;

        let record = session_record(self.peer.claim.name(), Some(&self.session));
        if let Some(until) = self.peer.device.charge_session(&record) {
            self.paused_until = self.paused_until.max(until);
        }
        Ok(record)
    }

    /// Responds to the requests of the batch that has been written. Fails if the outcome is
    /// unknown, or the client cannot be told of a rejection.
    fn finish_write(&mut self, written: Written) -> Result<()> {
        self.writing = None;
        let outcomes = match written {
            Written::Separately(outcomes) => outcomes,
            Written::Atomically {
                outcome,
                message_count,
                has_session,
            } => match outcome {
                Ok(()) => {
                    if has_session {
                        self.outbox.finish_store();
                    }
                    vec![Ok(()); message_count]
                }
                // Nothing was committed. Repeat the requests one by one to find the rejected
                // message: `isolate` leaves them queued for the next batches. If the batch has only
                // one request, that request is the rejected one.
                Err(error @ MqttError::Rejected(_)) if message_count > 0 => {
                    self.must_store |= has_session;
                    if self.inbound.isolate(&mut self.session.received) {
                        return Ok(());
                    }
                    vec![Err(error)]
                }
                Err(error) => {
                    self.is_in_doubt = true;
                    return Err(error);
                }
            },
        };

        // Acknowledge nothing if any outcome is unknown. The client will send the messages again.
        for outcome in &outcomes {
            if matches!(outcome, Err(MqttError::Unavailable(_))) {
                self.is_in_doubt = true;
                return outcome.clone();
            }
        }

        let rejected = outcomes.iter().filter(|outcome| outcome.is_err()).count();
        if rejected > 0 {
            self.charge_rejections(&outcomes);
        }
        self.peer
            .registration
            .count_in((outcomes.len() - rejected) as u64);
        self.inbound
            .finish(outcomes, &mut self.session.received, &mut self.outbox)
    }

    /// Reports the rejected messages of the current batch, and delays the connection and its user
    /// for them.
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

    /// Finishes the current batch, and writes further batches until nothing is left to write.
    async fn complete_writes(&mut self) -> Result<()> {
        loop {
            if let Some(until) = self.writes_paused_until() {
                sleep_until(until).await;
            }

            self.start_write()?;
            let Some(writing) = &mut self.writing else {
                return Ok(());
            };
            let written = writing.await;
            self.finish_write(written)?;
        }
    }

    /// Writes what the client has sent, stores the session, releases the claim, and closes the
    /// socket, in that order.
    async fn close(mut self: Box<Self>, mut error: Option<MqttError>) {
        if error.as_ref().is_some_and(MqttError::is_client_gone) {
            self.window.fail_oldest_lease();
        }
        if !self.is_in_doubt {
            error = error.or(self.complete_writes().await.err());
        }
        self.subscriptions.checkpoint(&mut self.session);

        // Stop the deliveries. Dropping the window gives its leases to other members.
        let Self {
            peer,
            transport,
            mut outbox,
            session,
            subscriptions,
            window,
            admission,
            ..
        } = *self;
        drop((subscriptions, window));

        // Store the session. If this is skipped or fails, the session stays as it was last stored,
        // and the background task in `janitor` publishes its will and expires it.
        if self.is_stored && !self.is_in_doubt {
            error = error.or(settle(&peer, session, admission).await.err());
        }

        // Tell the client why the connection ends.
        if let Some(error) = error
            && error != MqttError::ConnectionLost
        {
            tracing::debug!(client_id = &*peer.client_id, %error, "MQTT connection closed");
            _ = outbox.respond(Packet::Disconnect(Disconnect {
                reason_string: Some(error.to_string().into()),
                ..Disconnect::new(error.reason(DisconnectReasonCode::UnspecifiedError))
            }));
        }

        // Dropping the peer releases the claim.
        drop(peer);
        transport.close(outbox.ready).await;
    }
}

/// Stores or deletes the session of a connection that has ended.
async fn settle(peer: &Peer, mut session: Session, mut admission: SessionAdmission) -> Result<()> {
    let store = &peer.instance.store;
    let name = peer.claim.name();

    // Without room for the messages in flight, keep the progress that was stored last. The client
    // then gets some messages of QoS 1 again, as after a crash.
    let size = SessionSize::of(name, &session);
    if session.is_persistent() && admission.admit(peer, size).is_err() {
        store.catch_up().await?;
        let stored = store.table().session(name)?;
        session = Session {
            will: session.will,
            expiry_s: session.expiry_s,
            ..stored.unwrap_or_default()
        };
    }
    peer.instance.settle(&peer.claim, session).await.map(drop)
}

#[cfg(test)]
mod tests;
