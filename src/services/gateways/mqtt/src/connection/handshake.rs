//! The start of an MQTT connection, from CONNECT to CONNACK.
//!
//! [`open`] reads the CONNECT, authenticates the client and takes the *claim* on its client ID. A
//! claim is a lock among all gateways, and taking it ends any earlier connection with that ID. The
//! handshake then resumes or discards the stored session, and stores the new session before it
//! responds.
//!
//! A *gap* is a range of records that were deleted before the session had received them. The
//! CONNACK reports a gap in its Reason String.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use rmqtt_codec::v5::{Connect, ConnectAck, ConnectAckReason, Packet};
use tailwater_security::random_bytes;
use tailwater_service::{ConnectionPermit, now_ms};
use tokio::time::{Instant, sleep_until, timeout};

use super::admission::SessionAdmission;
use super::aliases::ALIASES_MAX;
use super::inbound::RECEIVE_MAX;
use super::outbox::Outbox;
use super::peer::truncated;
use super::subscriptions::Subscriptions;
use super::{Connection, Peer};
use crate::access::{Device, Origin, is_bridge_state};
use crate::codec::{Decoded, PACKET_BYTES_MAX, Version, will_packet};
use crate::error::{MqttError, Result};
use crate::gateway::Gateway;
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::session::{Session, Will};
use crate::store::{
    EXCHANGE_BYTES, PREPAID_WINDOW, Part, SessionSize, session_name, session_record,
};
use crate::transport::Transport;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CLIENT_ID_BYTES_MAX: usize = 1024;
/// The most messages of shared subscriptions that one client holds.
const LEASES_MAX: u16 = 16;

/// The state with which a connection starts.
pub(super) struct Accepted {
    pub(super) peer: Peer,
    pub(super) session: Session,
    pub(super) subscriptions: Subscriptions,
    /// Whether the session has a record in Kafka, which must be updated when the connection ends.
    pub(super) is_stored: bool,
    pub(super) admission: SessionAdmission,
    pub(super) has_reported_gap: bool,
    /// The most unacknowledged messages for this client.
    pub(super) window: usize,
    pub(super) keep_alive_s: u16,
}

/// Reads the CONNECT and answers it. Returns the connection if it is accepted.
pub(super) async fn open(
    gateway: Arc<Gateway>,
    mut transport: Transport,
    origin: Origin,
    permit: &ConnectionPermit,
) -> Option<Box<Connection>> {
    let mut outbox = Outbox::default();
    let accept = async {
        let read = timeout(CONNECT_TIMEOUT, read_connect(&mut transport, &mut outbox));
        let FirstPacket { connect, bytes } = read.await.map_err(|_| MqttError::KeepAlive)??;
        let client_id = client_id_of(&connect)?;
        let log_denial = |error: &MqttError| log_denial(&gateway, &connect, &origin, error);
        let authenticated = authenticate(&gateway, &connect, &client_id, &origin, permit);
        let device = Box::pin(authenticated).await.inspect_err(log_denial)?;
        if let Some(until) = device.charge(bytes, Instant::now()) {
            sleep_until(until).await;
        }
        let accepted = Box::pin(accept(&gateway, &connect, client_id, device, &mut outbox));
        accepted.await.inspect_err(log_denial)
    };

    match accept.await {
        Ok(accepted) => Some(Box::new(Connection::new(transport, outbox, accepted))),
        Err(error) => {
            tracing::debug!(address = %origin.address, %error, "MQTT connection rejected");
            _ = outbox.respond(Packet::ConnectAck(Box::new(ConnectAck {
                reason_code: error.reason(ConnectAckReason::ServerUnavailable),
                reason_string: Some(error.to_string().into()),
                ..ConnectAck::default()
            })));
            transport.close(outbox.ready).await;
            None
        }
    }
}

/// Logs why a client's credentials or permissions do not suffice, which MQTT 3.1.1 cannot tell it.
fn log_denial(gateway: &Gateway, connect: &Connect, origin: &Origin, error: &MqttError) {
    if matches!(
        error,
        MqttError::NotAuthorized(_) | MqttError::BadCredentials
    ) && let Some(suppressed) = gateway.rejection_log.admit(Instant::now())
    {
        tracing::warn!(
            client_id = truncated(&connect.client_id),
            user = connect.username.as_deref().map(truncated),
            address = %origin.address,
            %error,
            suppressed,
            "rejected an MQTT connection"
        );
    }
}

/// A CONNECT with its encoded size.
struct FirstPacket {
    connect: Box<Connect>,
    bytes: usize,
}

/// Waits for the CONNECT. Its bytes count in the listener's pool for unauthenticated connections.
async fn read_connect(transport: &mut Transport, outbox: &mut Outbox) -> Result<FirstPacket> {
    loop {
        let decoded = outbox.codec.decode(&mut transport.input)?;
        if let Some(Decoded {
            packet: Packet::Connect(connect),
            bytes,
        }) = decoded
        {
            return Ok(FirstPacket { connect, bytes });
        }

        // Wait for more input (`may_read` is `true`).
        transport.transfer(&mut outbox.ready, true).await?;
    }
}

/// Rejects enhanced authentication (MQTT 5, section 4.12), which the gateway does not support.
pub(super) fn check_authentication_method(connect: &Connect) -> Result<()> {
    if connect.auth_method.is_some() {
        return Err(MqttError::BadAuthenticationMethod);
    }
    if connect.auth_data.is_some() {
        return Err(MqttError::Protocol("the authentication data has no method"));
    }
    Ok(())
}

/// Returns the client's ID, or a random ID if the client has sent none (section 3.1.3.1).
pub(super) fn client_id_of(connect: &Connect) -> Result<Arc<str>> {
    match connect.client_id.len() {
        0 => Ok(format!("auto-{:032x}", u128::from_be_bytes(random_bytes())).into()),
        1..=CLIENT_ID_BYTES_MAX => Ok(Arc::from(&*connect.client_id)),
        _ => Err(MqttError::InvalidClientId),
    }
}

/// Returns the most unacknowledged messages for a client: its Receive Maximum, up to
/// `in_flight_max`.
pub(super) fn window_size(connect: &Connect, in_flight_max: u16) -> u16 {
    let receive_max = connect.receive_max.map_or(u16::MAX, NonZeroU16::get);
    receive_max.min(in_flight_max)
}

/// Verifies the credentials, and counts the connection against its user's limit.
async fn authenticate(
    gateway: &Gateway,
    connect: &Connect,
    client_id: &Arc<str>,
    origin: &Origin,
    permit: &ConnectionPermit,
) -> Result<Device> {
    check_authentication_method(connect)?;
    let user = connect.username.as_deref().unwrap_or_default();
    let password = connect.password.as_deref().unwrap_or_default();
    let device = gateway
        .access
        .authenticate(user, password, client_id, origin)
        .await?;

    // Count the connection against its user. Exempt it from the listener's idle timeout, because
    // MQTT has its own Keep Alive.
    permit.assign(&device.caller)?;
    permit.keep_open();
    Ok(device)
}

/// Claims the client ID, sets the session up, and adds the CONNACK to the outbox.
async fn accept(
    gateway: &Gateway,
    connect: &Connect,
    client_id: Arc<str>,
    device: Device,
    outbox: &mut Outbox,
) -> Result<Accepted> {
    let will = authorize_will(connect, &client_id, &device)?;
    let mut window = window_size(connect, gateway.environment.config.in_flight_max);
    let mailbox = Mailbox::new(window.min(LEASES_MAX).into());
    let peer = Box::pin(claim(gateway, &client_id, device, mailbox)).await?;

    // Continue the previous session, if there is one, with the expiry and will of this CONNECT.
    let Loaded {
        previous,
        mut admission,
    } = Box::pin(load_session(&peer, connect.clean_start)).await?;
    let session_present = previous.is_some();
    let mut session = Session {
        principal: Arc::clone(&peer.principal),
        expiry_s: connect
            .session_expiry_interval_secs
            .min(gateway.environment.config.session_expiry_max_s),
        disconnected_ms: None,
        will_room_bytes: will.as_ref().map_or(0, |will| will.message.bytes()),
        will,
        ..previous.unwrap_or_default()
    };
    let subscriptions = Box::pin(Subscriptions::resume(&peer, &mut session)).await?;

    // Store the session before the CONNACK, so that it and its will survive a crash of the gateway.
    let is_stored = session_present || session.is_persistent() || session.will.is_some();
    if is_stored {
        subscriptions.checkpoint(&mut session);
        admission.admit(&peer, SessionSize::of(peer.claim.name(), &session))?;

        // The charge delays the client's next packet or CONNECT.
        let record = session_record(peer.claim.name(), Some(&session));
        peer.device.charge_session(&record);
        peer.write_atomically(Vec::new(), Some(record), admission.take_reservations())
            .await?;

        // If the user has no room for a full window, keep the session usable with a small one.
        if peer
            .reserve(Part::Progress, usize::from(window) * EXCHANGE_BYTES)
            .is_err()
        {
            window = window.min(PREPAID_WINDOW);
        }
    } else {
        // Give up the memory of a discarded session.
        admission = SessionAdmission::default();
    }
    peer.registration
        .set_details(describe(outbox.codec.version, &session));

    // Report the messages that the session has lost in the Reason String.
    let has_reported_gap = session.gap.is_some();
    let gap = session.gap.take().or(session.undecodable.take());
    let is_expiry_shortened = session.expiry_s != connect.session_expiry_interval_secs;
    outbox.respond(Packet::ConnectAck(Box::new(ConnectAck {
        session_present,
        reason_string: gap.map(|records| MqttError::Gap(records).to_string().into()),
        session_expiry_interval_secs: is_expiry_shortened.then_some(session.expiry_s),
        receive_max: RECEIVE_MAX,
        max_packet_size: Some(PACKET_BYTES_MAX as u32),
        assigned_client_id: connect.client_id.is_empty().then(|| (&*client_id).into()),
        topic_alias_max: ALIASES_MAX,
        ..ConnectAck::default()
    })))?;

    Ok(Accepted {
        peer,
        session,
        subscriptions,
        is_stored,
        admission,
        has_reported_gap,
        window: window.into(),
        keep_alive_s: connect.keep_alive,
    })
}

/// Returns the details that the list of connected clients shows.
fn describe(version: Option<Version>, session: &Session) -> String {
    let version = match version {
        Some(Version::V5) => "5",
        _ => "3.1.1",
    };
    if session.is_persistent() {
        format!("MQTT {version}, persistent session")
    } else {
        format!("MQTT {version}, clean session")
    }
}

/// Returns the will of a CONNECT. Fails if the device may not publish it.
fn authorize_will(
    connect: &Connect,
    client_id: &Arc<str>,
    device: &Device,
) -> Result<Option<Box<Will>>> {
    let Some(will) = &connect.last_will else {
        return Ok(None);
    };

    // The timestamp is 0 for now. A will gets its timestamp when it is published.
    let mut message = Message::from_packet(will_packet(will.clone()), client_id, 0);
    if is_bridge_state(&message.name, client_id) {
        return Ok(None);
    }
    message.topic = device.authorize_publish(&message.name)?;
    Ok(Some(Box::new(Will {
        authorization: device.will_authorization(&message.topic)?,
        message,
        delay_s: will.will_delay_interval_sec.unwrap_or(0),
    })))
}

/// Waits until this connection holds the claim on its client ID.
async fn claim(
    gateway: &Gateway,
    client_id: &Arc<str>,
    device: Device,
    mailbox: Arc<Mailbox>,
) -> Result<Peer> {
    let instance = gateway.instance().await?;
    let caller = &device.caller;
    let name = session_name(client_id, caller.owner());
    Ok(Peer {
        claim: instance.store.claim_for_connection(&name, &mailbox).await?,
        client_id: Arc::clone(client_id),
        registration: gateway.environment.context.register_client(
            caller.name(),
            caller.address(),
            client_id,
        ),
        principal: caller.principal().into(),
        instance,
        device,
        mailbox,
    })
}

/// What a client ID has left from its previous connection.
#[derive(Default)]
struct Loaded {
    /// The stored session, or `None` if there is none, it has expired, or a clean start has
    /// discarded it.
    previous: Option<Session>,
    /// The memory that the new session takes over, also from a discarded one.
    admission: SessionAdmission,
}

/// Loads the stored session, after publishing a will that is due.
async fn load_session(peer: &Peer, clean_start: bool) -> Result<Loaded> {
    let store = &peer.instance.store;
    let name = peer.claim.name();
    let stored = store.table().session(name)?;
    let Some(mut session) = stored else {
        return Ok(Loaded::default());
    };

    // A clean start makes the session expire now, which also makes its will due.
    if clean_start {
        session.expiry_s = 0;
    }
    session.disconnected_ms.get_or_insert(now_ms());

    let mut size = SessionSize::of(name, &session);

    // `settle` publishes the will and deletes an expired session. It returns the session if that
    // lives on. The memory that a retained will takes along is not free for the new session.
    let previous = if !session.is_persistent() || session.is_due(now_ms()) {
        if let Some(will) = &session.will {
            size.content -= store
                .table()
                .retained_growth(&session.principal, &will.message);
        }
        peer.instance.settle(&peer.claim, session).await?
    } else {
        Some(session)
    };
    Ok(Loaded {
        previous,
        admission: SessionAdmission::new(size),
    })
}
