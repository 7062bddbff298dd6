//! Conversations with a [`Connection`]. The tests play both the client and the workers: the real
//! workers are spawned on a runtime that never runs. Section numbers refer to AMQP 1.0.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use fe2o3_amqp_types::definitions;
use tailwater_client::AcknowledgeType::{self, Accept, Reject, Release};
use tailwater_client::Config;
use tailwater_service::{ServiceConfig, ServiceContext};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use super::Connection;
use super::channel::{Channel, Unsettled};
use super::outgoing::OutgoingLink;
use crate::codec::frame::{FRAME_BYTES_MIN, Frame, FrameType, Output};
use crate::codec::performative::{Disposition, Flow, Performative};
use crate::codec::value::{
    DESCRIBED, DescribedValue, FALSE, LIST, NULL, SMALL_ULONG, STRING, TRUE, UINT, Value,
    put_compound, put_variable,
};
use crate::error::Failure;
use crate::gateway::{Gateway, Peer, reserve};
use crate::worker::{LinkId, WorkerEvent, WriteResult};

/// A message with one data section, and its two halves.
const MESSAGE: &[u8] = b"\0\x53\x75\xa0\x02hi";
const HEAD: &[u8] = b"\0\x53\x75\xa0";
const TAIL: &[u8] = b"\x02hi";
const QUEUE: &str = "/queues/t";
const STREAM: &str = "/topics/t";
const ACCEPTED: u8 = 0x24;
const LAST_ID: u32 = u32::MAX;

/// The input of one step of a conversation.
enum Step {
    /// The bodies of frames from the client, on channel 0.
    Client(Vec<Vec<u8>>),
    /// An event from the worker of the link with this handle.
    Worker(u32, WorkerEvent),
}

fn null() -> Vec<u8> {
    vec![NULL]
}

fn uint(number: u32) -> Vec<u8> {
    [&[UINT][..], &number.to_be_bytes()].concat()
}

fn boolean(flag: bool) -> Vec<u8> {
    vec![if flag { TRUE } else { FALSE }]
}

fn string(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put_variable(&mut out, STRING, text.as_bytes());
    out
}

/// Encodes a described list. Each field is given with its position, and the others are null.
fn composite(descriptor: u8, fields: &[(usize, Vec<u8>)]) -> Vec<u8> {
    let count = fields.last().map_or(0, |(position, _)| position + 1);
    let mut list = vec![null(); count];
    for (position, field) in fields {
        list[*position].clone_from(field);
    }

    let mut out = vec![DESCRIBED, SMALL_ULONG, descriptor];
    put_compound(&mut out, LIST, |out| {
        out.extend(list.concat());
        count
    });
    out
}

fn client(descriptor: u8, fields: &[(usize, Vec<u8>)]) -> Step {
    Step::Client(vec![composite(descriptor, fields)])
}

fn begin(next_outgoing_id: u32, incoming_window: u32) -> Step {
    client(
        0x11,
        &[(1, uint(next_outgoing_id)), (2, uint(incoming_window))],
    )
}

fn attach_sender(handle: u32, address: &str, delivery_count: u32) -> Step {
    let target = composite(0x29, &[(0, string(address))]);
    client(
        0x12,
        &[
            (0, string("link")),
            (1, uint(handle)),
            (6, target),
            (9, uint(delivery_count)),
        ],
    )
}

/// Attaches a receiver. `options` are `settled`, and `small` for a max-message-size of 100.
fn attach_receiver(handle: u32, address: &str, options: &str) -> Step {
    let settle_mode = if options.contains("settled") { 1 } else { 0 };
    let size_max = if options.contains("small") { 100 } else { 0 };
    let source = composite(0x28, &[(0, string(address))]);
    client(
        0x12,
        &[
            (0, string("link")),
            (1, uint(handle)),
            (2, boolean(true)),
            (3, uint(settle_mode)),
            (5, source),
            (10, uint(size_max)),
        ],
    )
}

/// Sends the session's state, and asks for the gateway's if `options` has `echo`.
fn window(next_incoming_id: u32, size: u32, options: &str) -> Step {
    client(
        0x13,
        &[
            (0, uint(next_incoming_id)),
            (1, uint(size)),
            (9, boolean(options.contains("echo"))),
        ],
    )
}

/// Sends the state of link 0 with a large session window. `options` are `drain` and `echo`.
fn flow(delivery_count: u32, credit: u32, options: &str) -> Step {
    let has = |option| boolean(options.contains(option));
    client(
        0x13,
        &[
            (1, uint(1000)),
            (4, uint(0)),
            (5, uint(delivery_count)),
            (6, uint(credit)),
            (8, has("drain")),
            (9, has("echo")),
        ],
    )
}

/// Encodes a transfer on link 0. `options` are its flags, and `foreign` for another message format.
fn transfer_body(id: Option<u32>, options: &str, payload: &[u8]) -> Vec<u8> {
    let has = |option| boolean(options.contains(option));
    let format = if options.contains("foreign") { 1 } else { 0 };
    let fields = [
        (0, uint(0)),
        (1, id.map_or_else(null, uint)),
        (3, uint(format)),
        (4, has("settled")),
        (5, has("more")),
        (8, has("resume")),
        (9, has("aborted")),
    ];
    [&composite(0x14, &fields), payload].concat()
}

fn transfer(id: impl Into<Option<u32>>, options: &str, payload: &[u8]) -> Step {
    Step::Client(vec![transfer_body(id.into(), options, payload)])
}

/// Sends a complete, unsettled message for each ID.
fn send(ids: impl IntoIterator<Item = u32>) -> Step {
    Step::Client(
        ids.into_iter()
            .map(|id| transfer_body(Some(id), "", MESSAGE))
            .collect(),
    )
}

/// Accepts deliveries, and waits for the gateway to settle them.
fn accept(first: u32, last: u32) -> Step {
    client(
        0x15,
        &[
            (0, boolean(true)),
            (1, uint(first)),
            (2, uint(last)),
            (4, composite(ACCEPTED, &[])),
        ],
    )
}

fn detach(handle: u32) -> Step {
    client(0x16, &[(0, uint(handle)), (1, boolean(true))])
}

fn end() -> Step {
    client(0x17, &[])
}

fn close() -> Step {
    client(0x18, &[])
}

fn ready() -> Step {
    Step::Worker(0, WorkerEvent::Ready)
}

fn ended() -> Step {
    Step::Worker(0, WorkerEvent::Ended(Ok(())))
}

fn failed() -> Step {
    Step::Worker(0, WorkerEvent::Ended(Err(Failure::invalid("failed"))))
}

fn drained(request: u64) -> Step {
    Step::Worker(0, WorkerEvent::Drained(request))
}

fn stored(id: u32, outcome: AcknowledgeType) -> Step {
    Step::Worker(0, WorkerEvent::Settled(vec![(id, outcome)]))
}

fn written(ids: impl IntoIterator<Item = u32>) -> Step {
    let results = ids.into_iter().map(|id| WriteResult {
        delivery_id: Some(id),
        result: Ok(()),
    });
    Step::Worker(0, WorkerEvent::Written(results.collect()))
}

fn not_written(delivery_id: Option<u32>) -> Step {
    let result = Err(Failure::invalid("failed"));
    Step::Worker(
        0,
        WorkerEvent::Written(vec![WriteResult {
            delivery_id,
            result,
        }]),
    )
}

/// Gives link 0 messages of these sizes.
fn messages(sizes: &[usize]) -> Step {
    let messages = sizes.iter().map(|size| vec![0; *size]).collect();
    Step::Worker(
        0,
        WorkerEvent::Messages(messages, reserve("test", 1).unwrap()),
    )
}

/// Returns the symbol of an error's condition, after a space, or nothing if there is no error.
fn condition(error: Value<'_>) -> String {
    let Ok(DescribedValue { content: list, .. }) = error.described() else {
        return String::new();
    };
    let [symbol] = list.fields().unwrap();
    format!(" {}", symbol.text().unwrap())
}

/// Describes a frame that the gateway has sent.
fn describe(mut body: &[u8]) -> String {
    let DescribedValue {
        descriptor,
        content: list,
    } = Value::read(&mut body).unwrap().described().unwrap();
    let fields: [Value<'_>; 9] = list.fields().unwrap();
    let number = |position: usize| fields[position].integer::<u32>().unwrap();
    let is_null = |position: usize| fields[position].non_null().is_none();
    let flag = |position: usize, name| {
        if fields[position].flag().unwrap() {
            name
        } else {
            ""
        }
    };

    match descriptor.integer::<u8>().unwrap() {
        0x11 => "begin".to_owned(),
        0x12 if is_null(5) && is_null(6) => format!("attach {} refused", number(1)),
        0x12 => format!("attach {}", number(1)),
        0x13 if is_null(4) => format!("flow in={} out={}", number(0), number(2)),
        0x13 => format!(
            "flow count={} credit={}{}",
            number(5),
            number(6),
            flag(8, " drain")
        ),
        0x14 => format!(
            "transfer {}{}{}",
            number(1),
            flag(4, " settled"),
            flag(5, " more")
        ),
        0x15 => {
            let state = fields[4]
                .described()
                .ok()
                .map(|state| state.descriptor.integer::<u8>().unwrap());
            let verb = match state {
                None => "settle",
                Some(ACCEPTED) => "accept",
                Some(0x25) => "reject",
                Some(0x26) => "release",
                Some(other) => panic!("unexpected state {other}"),
            };
            assert!(fields[3].flag().unwrap(), "the gateway always settles");
            if is_null(2) {
                format!("{verb} {}", number(1))
            } else {
                format!("{verb} {}..{}", number(1), number(2))
            }
        }
        0x16 => format!("detach {}{}", number(0), condition(fields[2])),
        0x17 => format!("end{}", condition(fields[0])),
        other => panic!("unexpected performative {other}"),
    }
}

fn take_frames(out: &mut Output) -> Vec<String> {
    let mut frames = Vec::new();
    while let Some(frame) = Frame::take(&mut out.bytes, FrameType::Amqp).unwrap() {
        frames.push(describe(&frame.body));
    }
    frames
}

/// An open connection whose client accepts frames of 512 bytes.
struct Conversation {
    connection: Connection,
    out: Output,
    runtime: Runtime,
}

impl Conversation {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let _entered = runtime.enter();
        let config = ServiceConfig {
            kafka: Config::new(Vec::new()),
            sasl_mechanisms: Vec::new(),
            tls: None,
            host_names: Vec::new(),
            trusted_proxies: Default::default(),
            allowed_origins: Vec::new(),
            audit: Default::default(),
            is_gateway: true,
        };
        let context = ServiceContext::new("test", config, ([127, 0, 0, 1], 0).into()).unwrap();

        let caller = context.own_caller(context.kafka());
        let (events, _) = mpsc::unbounded_channel();
        let peer = Peer {
            principal: caller.principal(),
            container_id: "client".to_owned(),
            client: context.register_client(caller.name(), caller.address(), ""),
            gateway: Arc::new(Gateway::new(context, Duration::from_mins(1))),
            caller,
            events,
        };
        Self {
            connection: Connection::new(Arc::new(peer), u16::MAX),
            out: Output::new(),
            runtime,
        }
    }

    /// Runs one step, and describes the frames with which the gateway responds.
    fn step(&mut self, step: Step) -> String {
        let _entered = self.runtime.enter();
        let handled = match step {
            Step::Client(bodies) => bodies.iter().try_for_each(|body| {
                let frame = Frame {
                    channel: 0,
                    body: BytesMut::from(&body[..]),
                };
                self.connection.handle_frame(&frame, &mut self.out)
            }),
            Step::Worker(handle, event) => {
                self.connection
                    .handle_event((LinkId { channel: 0, handle }, event), &mut self.out);
                Ok(())
            }
        };
        let is_closed = handled.and_then(|()| self.connection.poll_frames(&mut self.out));

        let mut frames = take_frames(&mut self.out);
        match is_closed {
            Ok(false) => {}
            Ok(true) => frames.push("close".to_owned()),
            Err(failure) => {
                let error = serde_amqp::to_vec(&definitions::Error::from(failure)).unwrap();
                frames.push(format!(
                    "close{}",
                    condition(Value::read(&mut &error[..]).unwrap())
                ));
            }
        }
        frames.join("; ")
    }

    /// Runs each row's step, and compares the response.
    #[track_caller]
    fn check<const N: usize>(mut self, rows: [(Step, &str); N]) -> Self {
        for (index, (step, expected)) in rows.into_iter().enumerate() {
            assert_eq!(self.step(step), expected, "row {index}");
        }
        self
    }
}

fn session() -> Conversation {
    Conversation::new().check([(begin(0, 1000), "begin")])
}

/// Returns a conversation in which the client is a sender with full credit.
fn sender() -> Conversation {
    session().check([
        (attach_sender(0, QUEUE, 0), ""),
        (ready(), "attach 0; flow count=0 credit=4096"),
    ])
}

/// Returns a conversation in which the client is a receiver without credit.
fn receiver(address: &str, options: &str) -> Conversation {
    session().check([
        (attach_receiver(0, address, options), ""),
        (ready(), "attach 0"),
    ])
}

/// Section 2.5.6: remote-incoming-window = next-incoming-id + incoming-window - next-outgoing-id.
#[test]
fn session_window_limits_transfer_frames() {
    receiver(STREAM, "").check([
        (flow(0, 100, ""), ""),
        (window(0, 2, ""), ""),
        (messages(&[1, 1, 1, 1, 1000]), "transfer 0; transfer 1"),
        // The client sent these before it had seen both transfers.
        (window(0, 2, ""), ""),
        (window(0, 1, ""), ""),
        (window(1, 2, ""), "transfer 2"),
        (window(3, 0, ""), ""),
        // The window counts frames, so it can close in the middle of a message.
        (window(3, 2, ""), "transfer 3; transfer 4 more"),
        (window(5, 1, ""), "transfer 4 more"),
        (window(6, u32::MAX, ""), "transfer 4"),
        (window(7, 0, "echo"), "flow in=0 out=7"),
    ]);
}

/// Section 2.5.6: each transfer frame advances next-incoming-id, which is a serial number.
#[test]
fn incoming_transfer_ids_count_frames_and_wrap() {
    Conversation::new().check([
        (begin(LAST_ID, 0), "begin"),
        (window(0, 0, ""), ""),
        (window(0, 0, "echo"), "flow in=4294967295 out=0"),
        (attach_sender(0, QUEUE, 0), ""),
        (ready(), "attach 0; flow count=0 credit=4096"),
        (transfer(0, "more", HEAD), ""),
        (transfer(None, "", TAIL), ""),
        (window(0, 0, "echo"), "flow in=1 out=0"),
    ]);
}

/// Section 2.6.7: link-credit = delivery-count(receiver) + link-credit(receiver) - delivery-count.
#[test]
fn receiver_credit_limits_deliveries() {
    receiver(STREAM, "").check([
        (messages(&[1, 1, 1, 1, 1]), ""),
        (flow(0, 2, ""), "transfer 0; transfer 1"),
        (flow(0, 2, "echo"), "flow count=2 credit=0"),
        (flow(0, 1, "echo"), "flow count=2 credit=0"),
        (flow(1, 2, ""), "transfer 2"),
        (
            flow(3, 10, "echo"),
            "transfer 3; transfer 4; flow count=5 credit=8",
        ),
        (flow(5, 0, "echo"), "flow count=5 credit=0"),
        (flow(5, u32::MAX, "echo"), "flow count=5 credit=4294967295"),
    ]);
    // A message takes one unit of credit, however many frames it has.
    receiver(STREAM, "").check([
        (flow(0, 1, ""), ""),
        (
            messages(&[1000, 1]),
            "transfer 0 more; transfer 0 more; transfer 0",
        ),
    ]);
    // Without credit, a queue's messages go back to the other receivers.
    receiver(QUEUE, "").check([
        (flow(0, 1, ""), ""),
        (messages(&[1, 1]), "transfer 0"),
        (flow(1, 1, "echo"), "flow count=1 credit=1"),
    ]);
}

/// Section 2.6.7: a drained sender advances its delivery count until the credit is zero.
#[test]
fn drain_uses_up_the_credit() {
    receiver(STREAM, "").check([
        (flow(0, 5, "drain"), ""),
        (messages(&[1, 1]), "transfer 0; transfer 1"),
        (drained(1), "flow count=5 credit=0 drain"),
        // The messages alone can use up the credit.
        (flow(5, 1, "drain"), ""),
        (messages(&[1]), "transfer 2; flow count=6 credit=0 drain"),
        // The worker's response to an earlier request does not complete a new one.
        (flow(6, 3, "drain"), ""),
        (drained(2), ""),
        (drained(3), "flow count=9 credit=0 drain"),
        (flow(9, 0, "drain"), "flow count=9 credit=0 drain"),
        // The client can withdraw its request.
        (flow(9, 4, "drain"), ""),
        (flow(9, 4, ""), ""),
        (drained(5), ""),
        (flow(9, 4, "echo"), "flow count=9 credit=4"),
    ]);
}

/// Section 2.6.7, and the limit of 4,096 unsettled messages in `docs/amqp.md`.
#[test]
fn sender_credit_is_renewed_as_messages_are_written() {
    sender().check([
        (send(0..4096), ""),
        (flow(4096, 0, "echo"), "flow count=4096 credit=0"),
        (written(0..1023), "accept 0..1022"),
        (written([1023]), "accept 1023; flow count=4096 credit=1024"),
        (send(4096..5120), ""),
        (send([5120]), ""),
        (ended(), "detach 0 amqp:link:transfer-limit-exceeded"),
    ]);
    // A sender can give up credit, but not more than it has.
    sender().check([
        (flow(10, 0, "echo"), "flow count=10 credit=4096"),
        (flow(5000, 0, "echo"), "flow count=10 credit=4096"),
        (flow(9, 0, "echo"), "flow count=10 credit=4096"),
    ]);
    // The count starts where the sender says, and wraps. An unfinished delivery keeps its credit.
    session().check([
        (attach_sender(0, QUEUE, LAST_ID), ""),
        (ready(), "attach 0; flow count=4294967295 credit=4096"),
        (transfer(0, "more", HEAD), ""),
        (flow(0, 0, "echo"), "flow count=0 credit=4095"),
    ]);
    // There is no credit before the gateway's attach.
    session().check([
        (attach_sender(0, QUEUE, 0), ""),
        (send([0]), ""),
        (
            ended(),
            "attach 0 refused; detach 0 amqp:link:transfer-limit-exceeded",
        ),
    ]);
}

/// Sections 2.6.14 and 2.7.5. The credit shows how many messages have reached the worker.
#[test]
fn frames_are_joined_into_messages() {
    sender().check([
        (transfer(0, "more", HEAD), ""),
        (transfer(0, "", TAIL), ""),
        (transfer(1, "more", HEAD), ""),
        (transfer(None, "more", b""), ""),
        (transfer(None, "", TAIL), ""),
        (flow(2, 0, "echo"), "flow count=2 credit=4094"),
        // An aborted delivery counts, but is discarded. `aborted` overrides `more`.
        (transfer(2, "more", HEAD), ""),
        (transfer(None, "aborted more", TAIL), ""),
        (transfer(3, "aborted", MESSAGE), ""),
        (flow(4, 0, "echo"), "flow count=4 credit=4094"),
        // A malformed message is rejected, and leaves the link intact.
        (transfer(4, "", HEAD), "reject 4"),
        (transfer(5, "", TAIL), "reject 5"),
        (transfer(6, "", MESSAGE), ""),
        (flow(7, 0, "echo"), "flow count=7 credit=4093"),
    ]);
}

/// Section 2.7.5, and the limits in `docs/amqp.md`.
#[test]
fn invalid_transfers_detach_the_link() {
    let largest = vec![0; 8 << 20];
    let rows = [
        (vec![transfer(None, "", MESSAGE)], " amqp:invalid-field"),
        (
            vec![transfer(0, "more", HEAD), transfer(1, "", TAIL)],
            " amqp:invalid-field",
        ),
        (
            vec![transfer(0, "foreign", MESSAGE)],
            " amqp:not-implemented",
        ),
        (
            vec![transfer(0, "resume", MESSAGE)],
            " amqp:not-implemented",
        ),
        (vec![transfer(0, "more", &largest)], ""),
        (
            vec![transfer(0, "more", &largest), transfer(0, "", b"x")],
            " amqp:link:message-size-exceeded",
        ),
        // A settled message cannot be rejected, whichever of its frames has settled it.
        (vec![transfer(0, "settled", HEAD)], " amqp:decode-error"),
        (
            vec![transfer(0, "settled more", HEAD), transfer(0, "", b"")],
            " amqp:decode-error",
        ),
        (
            vec![transfer(0, "more", HEAD), transfer(0, "settled", b"")],
            " amqp:decode-error",
        ),
    ];
    for (index, (steps, error)) in rows.into_iter().enumerate() {
        let mut conversation = sender();
        for step in steps {
            assert_eq!(conversation.step(step), "", "row {index}");
        }
        assert_eq!(
            conversation.step(ended()),
            format!("detach 0{error}"),
            "row {index}"
        );
    }

    receiver(STREAM, "").check([(send([0]), ""), (ended(), "detach 0 amqp:invalid-field")]);
}

/// Sections 2.6.14 and 2.7.1: no frame exceeds max-frame-size, and the payloads add up.
#[test]
fn large_messages_are_split_into_frames() {
    for size in [1, 447, 448, 449, 512, 896, 897, 100_000] {
        let message = Vec::from_iter((0..size).map(|index: usize| (index % 251) as u8));
        let mut link = OutgoingLink::new(false, u64::MAX);
        link.handle_flow(&Flow {
            next_incoming_id: 0,
            incoming_window: 0,
            handle: Some(0),
            delivery_count: None,
            credit: Some(1),
            drain: false,
            echo: false,
        });
        link.handle_messages(vec![message.clone()], reserve("test", 1).unwrap());

        // The largest IDs have the longest encoding.
        let mut channel = Channel {
            remote_window: 1000,
            next_delivery_id: LAST_ID,
            ..Channel::default()
        };
        let mut out = Output::new();
        let mut received = Vec::new();
        while link.can_transfer() {
            link.transfer(1023, &mut channel, &mut out).unwrap();
            assert!(out.bytes.len() <= FRAME_BYTES_MIN);
            let frame = Frame::take(&mut out.bytes, FrameType::Amqp)
                .unwrap()
                .unwrap();
            let mut payload = &frame.body[..];
            let Ok(Performative::Transfer(transfer)) = Performative::read(&mut payload) else {
                panic!("expected a transfer");
            };
            received.extend_from_slice(payload);
            assert_eq!(transfer.has_more, received.len() < size, "{size} bytes");
        }
        assert_eq!(received, message, "{size} bytes");
        assert_eq!(channel.next_delivery_id, 0);
    }
}

/// Section 2.7.3: a message above the receiver's max-message-size is a link error.
#[test]
fn receiver_never_gets_a_message_above_its_limit() {
    receiver(STREAM, "small").check([
        (flow(0, 10, ""), ""),
        (messages(&[100, 101, 1]), "transfer 0"),
        (ended(), "detach 0 amqp:link:message-size-exceeded"),
    ]);
}

/// Section 2.7.6, and "Sending" in `docs/amqp.md`.
#[test]
fn received_messages_are_settled_only_after_their_writes() {
    sender().check([
        (send([0, 1, 2, 3, 4, 5, LAST_ID]), ""),
        (written([1, 2, 4]), "accept 1..2; accept 4"),
        (not_written(Some(3)), "reject 3"),
        (written([LAST_ID, 0]), "accept 4294967295; accept 0"),
        // The results of earlier messages come before the response to a detach.
        (detach(0), ""),
        (written([5]), "accept 5"),
        (ended(), "detach 0"),
    ]);
    sender().check([
        (transfer(0, "settled", MESSAGE), ""),
        (not_written(None), ""),
        (ended(), "detach 0 amqp:invalid-field"),
    ]);
}

/// Section 2.6.12: a receiver that settles second waits for the sender's settlement.
#[test]
fn queue_deliveries_are_settled_only_after_their_outcomes_are_stored() {
    receiver(QUEUE, "").check([
        (flow(0, 10, ""), ""),
        (messages(&[1, 1, 1]), "transfer 0; transfer 1; transfer 2"),
        (accept(0, 2), ""),
        (accept(0, 2), ""),
        (stored(0, Accept), "accept 0"),
        (stored(1, Release), "release 1"),
        (stored(2, Reject), "reject 2"),
        (accept(2, 1), "close amqp:invalid-field"),
    ]);
    receiver(STREAM, "").check([
        (flow(0, 10, ""), ""),
        (messages(&[1, 1]), "transfer 0; transfer 1"),
        (accept(0, 1), "settle 0..1"),
    ]);
    receiver(QUEUE, "settled").check([
        (flow(0, 10, ""), ""),
        (messages(&[1]), "transfer 0 settled"),
    ]);
}

/// Section 2.7.6. The deliveries 0, 2, 3 and the last ID are from a queue, and all others from
/// streams. A result lists what is stored (`?` if the client waits for that), then what is sent.
#[test]
fn dispositions_reach_the_queue_deliveries_in_their_range() {
    let settled = |first, last, outcome| Disposition {
        is_receiver: true,
        first,
        last,
        is_settled: true,
        outcome,
    };
    let unsettled = |first, last, outcome| Disposition {
        is_settled: false,
        ..settled(first, last, outcome)
    };
    let from_sender = Disposition {
        is_receiver: false,
        ..settled(0, 3, Some(Accept))
    };
    let rows = [
        (vec![settled(0, 0, Some(Accept))], "Accept 0"),
        (vec![settled(1, 1, Some(Accept))], ""),
        (vec![settled(1, 9, Some(Reject))], "Reject 2; Reject 3"),
        (
            vec![settled(LAST_ID, 0, Some(Accept))],
            "Accept 4294967295; Accept 0",
        ),
        (
            vec![settled(3, 3 + i32::MAX as u32, Some(Accept))],
            "Accept 3",
        ),
        // The source's default outcome is `released`.
        (vec![settled(2, 2, None)], "Release 2"),
        (vec![unsettled(0, 3, None)], ""),
        (vec![from_sender], ""),
        (vec![unsettled(2, 3, Some(Accept))], "Accept 2?; Accept 3?"),
        (
            vec![unsettled(0, 5, Some(Accept))],
            "Accept 0?; Accept 2?; Accept 3?; settle 1; settle 4..5",
        ),
        (
            vec![unsettled(LAST_ID - 2, 1, Some(Release))],
            "Release 4294967295?; Release 0?; settle 4294967293..4294967294; settle 1",
        ),
        // Only the first outcome counts.
        (
            vec![settled(2, 2, Some(Accept)), settled(2, 3, Some(Reject))],
            "Accept 2; Reject 3",
        ),
        (
            vec![unsettled(2, 2, Some(Accept)), settled(2, 2, Some(Reject))],
            "Accept 2?",
        ),
        (
            vec![unsettled(2, 2, None), settled(2, 2, Some(Reject))],
            "Reject 2",
        ),
    ];
    for (index, (dispositions, expected)) in rows.into_iter().enumerate() {
        let mut channel = Channel::default();
        for id in [0, 2, 3, LAST_ID] {
            channel.unsettled.insert(
                id,
                Unsettled {
                    handle: 0,
                    sequence: Some(id.into()),
                },
            );
        }

        let mut out = Output::new();
        let mut effects = Vec::new();
        for disposition in &dispositions {
            let handled = channel.handle_disposition(disposition, &mut out, |_, settlement| {
                let mark = if settlement.confirm.is_some() {
                    "?"
                } else {
                    ""
                };
                effects.push(format!(
                    "{:?} {}{mark}",
                    settlement.outcome, settlement.sequence
                ));
            });
            handled.unwrap();
        }
        effects.extend(take_frames(&mut out));
        assert_eq!(effects.join("; "), expected, "row {index}");
    }
}

/// Sections 2.6.2 to 2.6.5.
#[test]
fn links_are_attached_refused_and_detached() {
    // The gateway uses its own lowest free handle, which is free once both sides have detached.
    session().check([
        (
            attach_sender(7, "/exchanges/x", 0),
            "attach 0 refused; detach 0 amqp:not-implemented",
        ),
        (
            attach_receiver(8, "/a/b", ""),
            "attach 1 refused; detach 1 amqp:invalid-field",
        ),
        (detach(7), ""),
        (attach_sender(7, QUEUE, 0), ""),
        (failed(), "attach 0 refused; detach 0 amqp:invalid-field"),
    ]);
    // Frames that cross the gateway's detach are ignored.
    sender().check([
        (failed(), "detach 0 amqp:invalid-field"),
        (send([0]), ""),
        (flow(0, 0, "echo"), ""),
        (detach(0), ""),
    ]);
}

/// Sections 2.4.3 and 2.5.2: the response comes after the workers have ended, with their error.
#[test]
fn end_and_close_wait_for_the_workers() {
    session().check([(end(), "end"), (begin(0, 0), "begin"), (close(), "close")]);
    sender().check([
        (send([0]), ""),
        (end(), ""),
        (written([0]), ""),
        (ended(), "end"),
    ]);
    sender().check([(end(), ""), (failed(), "end amqp:invalid-field")]);
    sender().check([(close(), ""), (begin(0, 0), ""), (ended(), "close")]);
    sender().check([(close(), ""), (failed(), "close amqp:invalid-field")]);
}

/// Sections 2.8.15 and 2.8.17.
#[test]
fn protocol_violations_close_the_connection() {
    let transactional = composite(0x34, &[]);
    Conversation::new().check([(end(), "close amqp:illegal-state")]);
    session().check([(begin(0, 0), "close amqp:illegal-state")]);
    session().check([(client(0x10, &[]), "close amqp:illegal-state")]);
    session().check([(client(0x19, &[]), "close amqp:decode-error")]);
    session().check([(send([0]), "close amqp:session:unattached-handle")]);
    session().check([(flow(0, 1, ""), "close amqp:session:unattached-handle")]);
    session().check([(detach(0), "close amqp:session:unattached-handle")]);
    sender().check([(
        attach_sender(0, QUEUE, 0),
        "close amqp:session:handle-in-use",
    )]);
    sender().check([(
        client(0x14, &[(0, uint(0)), (7, transactional)]),
        "close amqp:not-implemented",
    )]);
}
