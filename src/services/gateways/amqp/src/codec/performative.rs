//! The fields of received performatives that the gateway uses (AMQP 1.0, 2.7).
//!
//! A performative is the command at the start of a frame's body. It is encoded as a list whose
//! descriptor names the command. [`Performative::read`] picks the decoder for the descriptor, and
//! the decoder takes the fields by their position and fills in the specification's defaults.

use tailwater_client::AcknowledgeType;

use super::value::{Descriptor, Value};
use crate::error::{Failure, Result};

pub(crate) enum Performative<'a> {
    Open(Open<'a>),
    Begin(Begin),
    Attach(Attach<'a>),
    Flow(Flow),
    Transfer(Transfer),
    Disposition(Disposition),
    Detach { handle: u32, is_closed: bool },
    End,
    Close,
}

pub(crate) struct Open<'a> {
    pub(crate) container_id: &'a str,
    pub(crate) frame_bytes_max: usize,
    pub(crate) channel_max: u16,
    /// 0 if the client needs no heartbeats.
    pub(crate) idle_timeout_ms: u32,
}

pub(crate) struct Begin {
    pub(crate) next_outgoing_id: u32,
    pub(crate) incoming_window: u32,
    pub(crate) handle_max: u32,
}

pub(crate) struct Attach<'a> {
    pub(crate) name: &'a str,
    pub(crate) handle: u32,
    pub(crate) is_receiver: bool,
    /// The `snd-settle-mode`: 0 for unsettled, 1 for settled, and 2 for mixed.
    pub(crate) sender_settle_mode: Option<u8>,
    /// Whether the receiver settles only after the sender has settled (`rcv-settle-mode` second).
    pub(crate) settles_second: bool,
    pub(crate) source: Value<'a>,
    pub(crate) target: Value<'a>,
    pub(crate) initial_delivery_count: u32,
    pub(crate) message_bytes_max: u64,
}

pub(crate) struct Flow {
    /// The ID of the next transfer frame that the client expects.
    pub(crate) next_incoming_id: u32,
    pub(crate) incoming_window: u32,
    /// The link that the remaining fields describe, or `None` if the frame is only about the
    /// session.
    pub(crate) handle: Option<u32>,
    pub(crate) delivery_count: Option<u32>,
    pub(crate) credit: Option<u32>,
    /// Whether the sender must use up its credit now, or else give it back.
    pub(crate) drain: bool,
    /// Whether the client asks for a flow frame in response.
    pub(crate) echo: bool,
}

pub(crate) struct Transfer {
    pub(crate) handle: u32,
    pub(crate) delivery_id: Option<u32>,
    pub(crate) message_format: u32,
    pub(crate) is_settled: bool,
    pub(crate) has_more: bool,
    pub(crate) is_resumed: bool,
    pub(crate) is_aborted: bool,
}

/// The state of the deliveries from `first` to `last`, inclusive. A *delivery* is one transferred
/// message, and a peer *settles* it when it is done with it.
pub(crate) struct Disposition {
    pub(crate) is_receiver: bool,
    pub(crate) first: u32,
    pub(crate) last: u32,
    pub(crate) is_settled: bool,
    pub(crate) outcome: Option<AcknowledgeType>,
}

type Decoder = for<'a> fn(Value<'a>) -> Result<Performative<'a>>;

const DECODERS: &[(Descriptor, Decoder)] = &[
    (Descriptor::new(0x10, "amqp:open:list"), open),
    (Descriptor::new(0x11, "amqp:begin:list"), begin),
    (Descriptor::new(0x12, "amqp:attach:list"), attach),
    (Descriptor::new(0x13, "amqp:flow:list"), flow),
    (Descriptor::new(0x14, "amqp:transfer:list"), transfer),
    (Descriptor::new(0x15, "amqp:disposition:list"), disposition),
    (Descriptor::new(0x16, "amqp:detach:list"), detach),
    (Descriptor::new(0x17, "amqp:end:list"), |_| {
        Ok(Performative::End)
    }),
    (Descriptor::new(0x18, "amqp:close:list"), |_| {
        Ok(Performative::Close)
    }),
];

impl<'a> Performative<'a> {
    /// Takes the performative from a frame's body, which leaves the payload.
    pub(crate) fn read(body: &mut &'a [u8]) -> Result<Self> {
        let (decode, list) = Value::read(body)?.one_of(DECODERS)?;
        decode(list)
    }
}

fn open(list: Value<'_>) -> Result<Performative<'_>> {
    let [container, _, frame_size, channel_max, idle_timeout] = list.fields()?;
    Ok(Performative::Open(Open {
        container_id: container.optional_text()?.unwrap_or_default(),
        frame_bytes_max: frame_size.optional_integer()?.unwrap_or(usize::MAX),
        channel_max: channel_max.optional_integer()?.unwrap_or(u16::MAX),
        idle_timeout_ms: idle_timeout.optional_integer()?.unwrap_or(0),
    }))
}

fn begin(list: Value<'_>) -> Result<Performative<'_>> {
    let [_, next_outgoing_id, incoming_window, _, handle_max] = list.fields()?;
    Ok(Performative::Begin(Begin {
        next_outgoing_id: next_outgoing_id.integer()?,
        incoming_window: incoming_window.integer()?,
        handle_max: handle_max.optional_integer()?.unwrap_or(u32::MAX),
    }))
}

fn attach(list: Value<'_>) -> Result<Performative<'_>> {
    let [
        name,
        handle,
        role,
        sender_mode,
        receiver_mode,
        source,
        target,
        _,
        _,
        count,
        size,
    ] = list.fields()?;

    // A max-message-size of zero means that there is no limit.
    let size = size.optional_integer::<u64>()?.filter(|bytes| *bytes > 0);
    Ok(Performative::Attach(Attach {
        name: name.text()?,
        handle: handle.integer()?,
        is_receiver: role.flag()?,
        sender_settle_mode: sender_mode.optional_integer()?,
        settles_second: receiver_mode.optional_integer::<u8>()? == Some(1),
        source,
        target,
        initial_delivery_count: count.optional_integer()?.unwrap_or(0),
        message_bytes_max: size.unwrap_or(u64::MAX),
    }))
}

fn flow(list: Value<'_>) -> Result<Performative<'_>> {
    let [next_id, window, _, _, handle, count, credit, _, drain, echo] = list.fields()?;
    Ok(Performative::Flow(Flow {
        next_incoming_id: next_id.optional_integer()?.unwrap_or(0),
        incoming_window: window.integer()?,
        handle: handle.optional_integer()?,
        delivery_count: count.optional_integer()?,
        credit: credit.optional_integer()?,
        drain: drain.flag()?,
        echo: echo.flag()?,
    }))
}

fn transfer(list: Value<'_>) -> Result<Performative<'_>> {
    let [
        handle,
        id,
        _,
        format,
        settled,
        more,
        _,
        state,
        resume,
        aborted,
    ] = list.fields()?;

    // Decode the state only to reject a transactional transfer, which must not be treated as an
    // ordinary one.
    outcome(state)?;

    Ok(Performative::Transfer(Transfer {
        handle: handle.integer()?,
        delivery_id: id.optional_integer()?,
        message_format: format.optional_integer()?.unwrap_or(0),
        is_settled: settled.flag()?,
        has_more: more.flag()?,
        is_resumed: resume.flag()?,
        is_aborted: aborted.flag()?,
    }))
}

fn disposition(list: Value<'_>) -> Result<Performative<'_>> {
    let [role, first, last, settled, state] = list.fields()?;
    Ok(Performative::Disposition(Disposition {
        is_receiver: role.flag()?,
        first: first.integer()?,
        last: last.non_null().unwrap_or(first).integer()?,
        is_settled: settled.flag()?,
        outcome: outcome(state)?,
    }))
}

fn detach(list: Value<'_>) -> Result<Performative<'_>> {
    let [handle, closed] = list.fields()?;
    Ok(Performative::Detach {
        handle: handle.integer()?,
        is_closed: closed.flag()?,
    })
}

/// Returns the acknowledgement for a delivery state (3.4), or `None` if the state is not terminal.
fn outcome(state: Value<'_>) -> Result<Option<AcknowledgeType>> {
    const STATES: &[(Descriptor, Option<AcknowledgeType>)] = &[
        (Descriptor::new(0x23, "amqp:received:list"), None),
        (
            Descriptor::new(0x24, "amqp:accepted:list"),
            Some(AcknowledgeType::Accept),
        ),
        (
            Descriptor::new(0x25, "amqp:rejected:list"),
            Some(AcknowledgeType::Reject),
        ),
        (
            Descriptor::new(0x26, "amqp:released:list"),
            Some(AcknowledgeType::Release),
        ),
    ];
    const MODIFIED: Descriptor = Descriptor::new(0x27, "amqp:modified:list");

    let Some(state) = state.non_null() else {
        return Ok(None);
    };
    if let Ok((outcome, _)) = state.one_of(STATES) {
        return Ok(outcome);
    }

    // The only other supported state is `modified`. Reject a message that is undeliverable here, as
    // RabbitMQ does: if it were released, it could return to the same link at once, and forever.
    let list = state
        .described_as(MODIFIED)
        .map_err(|_| Failure::unsupported("transactional and unknown delivery states"))?;
    let [delivery_failed, undeliverable_here] = list.fields()?;
    Ok(Some(if undeliverable_here.flag()? {
        AcknowledgeType::Reject
    } else if delivery_failed.flag()? {
        AcknowledgeType::Fail
    } else {
        AcknowledgeType::Release
    }))
}
