//! Tests of one connection over the simulated network, with a scripted service.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::FutureExt;
use tailwater_shards::sim::{ClientTask, Simulation};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counters, Listener, Stream, sleep};
use tailwater_wire::Encoded;

use super::*;
use crate::constants::SEND_STEP_MAX;
use crate::memory::request_memory::Charge;
use crate::observability::request_stages::Stages;

const ADDR: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9092);
const MEMORY: u64 = 16 << 20;

/// State shared by a test and its service: the service logs its actions, and the test releases
/// requests.
#[derive(Default)]
struct Script {
    log: RefCell<Vec<String>>,
    released: RefCell<Vec<u8>>,
    wakeup: Notify,
    /// The size of each response, in bytes.
    response_bytes: Cell<usize>,
    ended: RefCell<Option<String>>,
    memory: RefCell<Option<RequestMemory>>,
    counters: RefCell<Option<Counters>>,
    /// If set, a fetch waits for this connection's next request instead of its release.
    interrupts: RefCell<Option<Rc<ConnectionControl>>>,
}

impl Script {
    fn note(&self, what: &str, id: u8) {
        self.log.borrow_mut().push(format!("{what} {id}"));
    }

    fn log(&self) -> Vec<String> {
        self.log.borrow().clone()
    }

    fn release(&self, id: u8) {
        self.released.borrow_mut().push(id);
        self.wakeup.notify_all();
    }

    async fn until_released(self: Rc<Self>, id: u8) {
        loop {
            let wakeup = self.wakeup.notified();
            if self.released.borrow().contains(&id) {
                return;
            }
            wakeup.await;
        }
    }
}

/// A service whose requests start with a kind and an ID byte. `P` is a produce that waits to be
/// released, `A` a produce without a response, `E` one that fails without a response, `F` a fetch
/// that waits until released, `O` any other request, and `X` is malformed.
struct Scripted(Rc<Script>);

struct Scripting {
    id: u8,
    charge: Option<Charge>,
    released: LocalBoxFuture<'static, ()>,
}

impl Service for Scripted {
    type Request = Scripting;

    fn decode(&self, frame: Frame) -> Result<Box<InFlightRequest<Scripting>>, CloseReason> {
        let kind = frame.bytes[0];
        let id = frame.bytes[1];
        let ordering = match kind {
            b'X' => return Err(WireError::UnknownApi { api_key: 999 }.into()),
            b'P' | b'A' | b'E' => RequestOrdering::Pipelined,
            b'F' => RequestOrdering::ExclusiveLongPoll,
            _ => RequestOrdering::Exclusive,
        };
        let request = Scripting {
            id,
            charge: Some(frame.charge),
            released: Rc::clone(&self.0).until_released(id).boxed_local(),
        };
        let mut pending =
            InFlightRequest::new(request, ordering, frame.bytes.len(), Stages::default());
        pending.reply.then_close = kind == b'E';
        if !matches!(kind, b'A' | b'E') {
            let total_bytes = self.0.response_bytes.get().max(1);
            let response = Bytes::from([&[id][..], &vec![0; total_bytes - 1]].concat());
            let pieces = [response].into_iter().collect();
            pending.reply.response = Encoded {
                total_bytes,
                pieces,
            };
        }
        Ok(Box::new(pending))
    }

    fn begin(&self, pending: &mut InFlightRequest<Scripting>) -> bool {
        self.0.note("begin", pending.request.id);
        pending.overlaps()
    }

    fn finish_ordering(
        &self,
        mut pending: Box<InFlightRequest<Scripting>>,
    ) -> OrderedStage<'_, Scripting> {
        Box::pin(async move {
            if pending.ordering == RequestOrdering::ExclusiveLongPoll {
                let interrupts = self.0.interrupts.borrow().clone();
                match interrupts {
                    Some(control) => control.next_request().await,
                    None => (&mut pending.request.released).await,
                }
                self.0.note("fetched", pending.request.id);
            }
            pending
        })
    }

    fn poll_reply(
        &self,
        pending: &mut InFlightRequest<Scripting>,
        cx: &mut Context<'_>,
        responses: &mut BytesMut,
    ) -> Poll<()> {
        if pending.overlaps() {
            ready!(pending.request.released.poll_unpin(cx));
            self.0.note("durable", pending.request.id);
            responses.extend(std::mem::take(&mut pending.reply.response).pieces);
        }
        pending.request.charge = None;
        Poll::Ready(())
    }
}

/// Starts a server with one connection, and returns the client's task.
fn run<T: 'static, F: Future<Output = T> + 'static>(
    simulation: &mut Simulation,
    script: &Rc<Script>,
    client: impl FnOnce(Rc<Stream>, Rc<Script>, Rc<ConnectionControl>) -> F + 'static,
) -> ClientTask<T> {
    let control: Rc<RefCell<Option<Rc<ConnectionControl>>>> = Rc::default();
    let server = {
        let script = Rc::clone(script);
        let control = Rc::clone(&control);
        move |_| {
            let script = Rc::clone(&script);
            let control = Rc::clone(&control);
            async move {
                let listener = Listener::bind(ADDR).unwrap();
                let held = Rc::new(ConnectionControl::new(None));
                *control.borrow_mut() = Some(Rc::clone(&held));
                let stream = listener.accept().await.unwrap().into_stream().unwrap();
                let memory = RequestMemory::new(MEMORY);
                *script.memory.borrow_mut() = Some(memory.clone());
                *script.counters.borrow_mut() = Some(tailwater_shards::counters());
                let resources = Resources {
                    request_memory: memory,
                    scratch: scratch(),
                    request_bytes_max: 1 << 20,
                };
                let service = Scripted(Rc::clone(&script));
                let close_reason = serve(
                    Rc::new(Transport::new(stream, None)),
                    held,
                    resources,
                    Rc::default(),
                    None,
                    &service,
                )
                .await;
                *script.ended.borrow_mut() = Some(close_reason.to_string());
            }
        }
    };
    simulation.boot(1, server);
    simulation.run_for(Duration::from_millis(1));
    let script = Rc::clone(script);
    simulation.spawn("client", async move {
        let stream = Rc::new(Stream::connect(ADDR).await.unwrap());
        let control = control.borrow().clone().expect("the server listens");
        client(stream, script, control).await
    })
}

fn request(kind: u8, id: u8) -> Vec<u8> {
    vec![0, 0, 0, 2, kind, id]
}

async fn send(stream: &Stream, requests: &[(u8, u8)]) {
    let bytes: Vec<u8> = requests
        .iter()
        .flat_map(|(kind, id)| request(*kind, *id))
        .collect();
    stream
        .write_vectored_all(&[Bytes::from(bytes)])
        .await
        .unwrap();
}

/// Reads `count` one-byte responses, or fewer if the connection closes.
async fn responses(stream: &Stream, count: usize) -> Vec<u8> {
    let mut ids = Vec::new();
    while ids.len() < count {
        let mut byte = [0];
        match stream.read(&mut byte).await {
            Ok(1..) => ids.push(byte[0]),
            Ok(0) | Err(_) => break,
        }
    }
    ids
}

/// Sleeps long enough for in-flight data to arrive.
async fn run_until_idle() {
    sleep(Duration::from_secs(1)).await;
}

fn at(log: &[String], entry: &str) -> usize {
    log.iter()
        .position(|line| line == entry)
        .unwrap_or_else(|| panic!("{entry} not in {log:?}"))
}

#[test]
fn responses_are_sent_in_request_order() {
    for seed in 0..20 {
        let mut simulation = Simulation::new(seed);
        let script = Rc::<Script>::default();
        let client = run(&mut simulation, &script, |stream, script, _| async move {
            send(&stream, &[(b'P', 1), (b'P', 2), (b'P', 3)]).await;
            run_until_idle().await;
            // All requests have started and none has completed; they then become durable in reverse
            // order.
            assert_eq!(script.log(), ["begin 1", "begin 2", "begin 3"]);
            for id in [3, 2, 1] {
                script.release(id);
                run_until_idle().await;
            }
            responses(&stream, 3).await
        });
        assert_eq!(simulation.run_until_done(&client), [1, 2, 3]);
    }
}

#[test]
fn long_poll_can_wait_for_the_next_request() {
    let mut simulation = Simulation::new(1);
    let script = Rc::<Script>::default();
    let client = run(
        &mut simulation,
        &script,
        |stream, script, control| async move {
            script.interrupts.replace(Some(control));
            send(&stream, &[(b'F', 1), (b'O', 2), (b'F', 3)]).await;
            run_until_idle().await;
            assert_eq!(script.log(), ["begin 1", "fetched 1", "begin 2", "begin 3"]);
            send(&stream, &[(b'O', 4)]).await;
            responses(&stream, 4).await
        },
    );
    assert_eq!(simulation.run_until_done(&client), [1, 2, 3, 4]);
}

#[test]
fn pipelined_responses_follow_response_of_exclusive_request() {
    let mut simulation = Simulation::new(1);
    let script = Rc::<Script>::default();
    // The first response fills the socket, so that the following ones are ready together.
    script.response_bytes.set(1 << 20);
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        (2..=4).for_each(|id| script.release(id));
        send(
            &stream,
            &[(b'O', 1), (b'P', 2), (b'P', 3), (b'P', 4), (b'O', 5)],
        )
        .await;
        run_until_idle().await;
        let mut all = vec![0; 5 << 20];
        let mut read = 0;
        while read < all.len() {
            read += stream.read(&mut all[read..]).await.unwrap();
        }
        all.chunks(1 << 20)
            .map(|response| response[0])
            .collect::<Vec<_>>()
    });
    assert_eq!(simulation.run_until_done(&client), [1, 2, 3, 4, 5]);
}

#[test]
fn fetch_starts_only_after_earlier_produces_complete() {
    for seed in 0..20 {
        let mut simulation = Simulation::new(seed);
        let script = Rc::<Script>::default();
        let client = run(&mut simulation, &script, |stream, script, _| async move {
            send(&stream, &[(b'P', 1), (b'P', 2), (b'F', 3), (b'P', 4)]).await;
            run_until_idle().await;
            assert_eq!(script.log(), ["begin 1", "begin 2"]);
            script.release(1);
            run_until_idle().await;
            assert_eq!(responses(&stream, 1).await, [1]);
            assert!(!script.log().contains(&"begin 3".to_owned()));
            script.release(2);
            assert_eq!(responses(&stream, 1).await, [2]);
            run_until_idle().await;
            // The fetch is waiting, so the request after it has not started.
            let log = script.log();
            assert!(at(&log, "durable 2") < at(&log, "begin 3"));
            assert!(!log.contains(&"begin 4".to_owned()));
            script.release(3);
            script.release(4);
            responses(&stream, 2).await
        });
        assert_eq!(simulation.run_until_done(&client), [3, 4]);
        let log = script.log();
        assert!(at(&log, "fetched 3") < at(&log, "begin 4"));
    }
}

#[test]
fn exclusive_request_waits_for_earlier_requests() {
    let mut simulation = Simulation::new(3);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        send(&stream, &[(b'O', 1), (b'P', 2), (b'O', 3)]).await;
        run_until_idle().await;
        assert_eq!(script.log(), ["begin 1", "begin 2"]);
        script.release(2);
        responses(&stream, 3).await
    });
    assert_eq!(simulation.run_until_done(&client), [1, 2, 3]);
}

#[test]
fn malformed_request_closes_connection_after_earlier_responses() {
    let mut simulation = Simulation::new(4);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        send(&stream, &[(b'P', 1), (b'X', 2), (b'O', 3)]).await;
        run_until_idle().await;
        script.release(1);
        responses(&stream, 9).await
    });
    assert_eq!(simulation.run_until_done(&client), [1]);
    assert!(!script.log().contains(&"begin 3".to_owned()));
    assert_eq!(script.ended.take().unwrap(), "unknown API key 999");
}

#[test]
fn a_frame_with_an_impossible_length_ends_the_connection() {
    let mut simulation = Simulation::new(5);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, _, _| async move {
        let http = Bytes::from_static(b"GET / HTTP/1.1\r\n\r\n");
        stream.write_vectored_all(&[http]).await.unwrap();
        responses(&stream, 1).await
    });
    assert!(simulation.run_until_done(&client).is_empty());
    assert!(
        script
            .ended
            .take()
            .unwrap()
            .contains("socket.request.max.bytes")
    );
}

#[test]
fn acks_0_request_sends_no_response_and_closes_on_failure() {
    let mut simulation = Simulation::new(6);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        for id in [1, 2, 3] {
            script.release(id);
        }
        send(&stream, &[(b'A', 1), (b'O', 2)]).await;
        assert_eq!(responses(&stream, 1).await, [2]);
        send(&stream, &[(b'E', 3)]).await;
        responses(&stream, 1).await
    });
    assert!(simulation.run_until_done(&client).is_empty());
    assert_eq!(
        script.ended.take().unwrap(),
        CloseReason::RequestFailed.to_string()
    );
}

#[test]
fn parked_fetch_is_cancelled_on_disconnect() {
    let mut simulation = Simulation::new(7);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        send(&stream, &[(b'F', 1)]).await;
        run_until_idle().await;
        assert_eq!(script.log(), ["begin 1"]);
        stream.shutdown().unwrap();
        run_until_idle().await;
        script.ended.take()
    });
    assert_eq!(
        simulation.run_until_done(&client).unwrap(),
        CloseReason::ByPeer.to_string()
    );
    assert_eq!(script.log(), ["begin 1"]);
}

#[test]
fn parked_fetch_is_cancelled_on_disconnect_with_requests_queued() {
    let mut simulation = Simulation::new(17);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        // Send a request whose response is never read, then more requests than are read ahead.
        send(&stream, &[(b'O', 1), (b'F', 2), (b'O', 3), (b'O', 4)]).await;
        run_until_idle().await;
        drop(stream);
        sleep(2 * DISCONNECT_CHECK_INTERVAL).await;
        script.ended.take()
    });
    let ended = simulation.run_until_done(&client);
    assert!(ended.is_some(), "the fetch was not cancelled");
    assert_eq!(script.log(), ["begin 1", "begin 2"]);
}

#[test]
fn drain_completes_in_flight_requests_and_cancels_parked_ones() {
    let mut simulation = Simulation::new(8);
    let script = Rc::<Script>::default();
    let client = run(
        &mut simulation,
        &script,
        |stream, script, control| async move {
            send(&stream, &[(b'P', 1), (b'P', 2)]).await;
            run_until_idle().await;
            control.send_command(ConnectionCommand::Drain);
            send(&stream, &[(b'P', 3)]).await;
            run_until_idle().await;
            script.release(2);
            script.release(1);
            responses(&stream, 9).await
        },
    );
    assert_eq!(simulation.run_until_done(&client), [1, 2]);
    assert!(!script.log().contains(&"begin 3".to_owned()));

    let mut simulation = Simulation::new(9);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, _, control| async move {
        send(&stream, &[(b'F', 1)]).await;
        run_until_idle().await;
        control.send_command(ConnectionCommand::Drain);
        responses(&stream, 9).await
    });
    assert!(simulation.run_until_done(&client).is_empty());
}

#[test]
fn a_slow_reader_is_closed() {
    let mut simulation = Simulation::new(10);
    let script = Rc::<Script>::default();
    script.response_bytes.set(64 << 20);
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        send(&stream, &[(b'O', 1)]).await;
        // The client never reads the response.
        sleep(SEND_STEP_MAX * 2).await;
        drop(stream);
        script.ended.take()
    });
    let ended = simulation
        .run_until_done(&client)
        .expect("the connection has ended");
    assert!(ended.starts_with("the client read less than"), "{ended}");
}

#[test]
fn a_reader_that_makes_progress_is_not_closed() {
    let mut simulation = Simulation::new(11);
    let script = Rc::<Script>::default();
    const RESPONSE_BYTES: usize = 4 << 20;
    script.response_bytes.set(RESPONSE_BYTES);
    let client = run(&mut simulation, &script, |stream, _, _| async move {
        send(&stream, &[(b'O', 1)]).await;
        let mut buffer = vec![0; 64 << 10];
        let mut taken = 0;
        while taken < RESPONSE_BYTES {
            sleep(Duration::from_secs(1)).await;
            match stream.read(&mut buffer).await.unwrap() {
                0 => break,
                count => taken += count,
            }
        }
        taken
    });
    assert_eq!(simulation.run_until_done(&client), RESPONSE_BYTES);
}

#[test]
fn in_flight_requests_are_limited_and_release_memory() {
    let mut simulation = Simulation::new(12);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        let requests: Vec<_> = (0..200).map(|id| (b'P', id)).collect();
        send(&stream, &requests).await;
        run_until_idle().await;
        assert_eq!(script.log().len(), crate::constants::IN_FLIGHT_COUNT_MAX);
        let memory = script.memory.borrow().clone().unwrap();
        assert!(memory.available() < MEMORY);
        let counters = script.counters.borrow().clone().unwrap();
        assert_eq!(counters.total(Counter::BackpressureInFlight), 1);
        for id in 0..200 {
            script.release(id);
        }
        let got = responses(&stream, 200).await;
        run_until_idle().await;
        assert_eq!(memory.available(), MEMORY);
        got
    });
    assert_eq!(
        simulation.run_until_done(&client),
        (0..200).collect::<Vec<u8>>()
    );
}

#[test]
fn a_large_frame_behind_a_parked_fetch_is_charged_only_when_the_fetch_is_done() {
    let mut simulation = Simulation::new(15);
    let script = Rc::<Script>::default();
    let client = run(&mut simulation, &script, |stream, script, _| async move {
        const LARGE: usize = 500_000;
        let prefix = i32::try_from(LARGE).unwrap().to_be_bytes();
        let large = [&prefix[..], &[b'O', 2], &vec![0; LARGE - 2]].concat();
        let both = [Bytes::from([request(b'F', 1), large].concat())];
        let sends = stream.write_vectored_all(&both);
        let sends = sends.map(Result::unwrap);
        let meanwhile = async {
            run_until_idle().await;
            let memory = script.memory.borrow().clone().unwrap();
            let held = MEMORY - memory.available();
            assert!(held < LARGE as u64, "{held} held behind a parked fetch");
            script.release(1);
            responses(&stream, 2).await
        };
        futures_util::future::join(sends, meanwhile).await.1
    });
    assert_eq!(simulation.run_until_done(&client), [1, 2]);
}

#[test]
fn connection_is_idle_only_with_nothing_in_flight() {
    let mut simulation = Simulation::new(13);
    let script = Rc::<Script>::default();
    let client = run(
        &mut simulation,
        &script,
        |stream, script, control| async move {
            let idle = || control.idle_for(tailwater_shards::now());
            send(&stream, &[(b'F', 1)]).await;
            run_until_idle().await;
            assert_eq!(idle(), None, "a parked fetch is not idle");
            script.release(1);
            assert_eq!(responses(&stream, 1).await, [1]);
            sleep(Duration::from_secs(50)).await;
            assert!(idle().expect("nothing is in flight") >= Duration::from_secs(49));
            control.send_command(ConnectionCommand::Close);
            responses(&stream, 1).map(|got| got.is_empty()).await
        },
    );
    assert!(simulation.run_until_done(&client));
}

#[test]
fn continuously_sending_client_does_not_starve_shard() {
    let mut simulation = Simulation::new(14);
    let script = Rc::<Script>::default();
    let shared = Rc::clone(&script);
    simulation.boot(1, move |_| {
        let script = Rc::clone(&shared);
        async move {
            let listener = Listener::bind(ADDR).unwrap();
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            // All requests arrive before the connection is first polled.
            run_until_idle().await;
            let resources = Resources {
                request_memory: RequestMemory::new(MEMORY),
                scratch: scratch(),
                request_bytes_max: 1 << 20,
            };
            let service = Scripted(Rc::clone(&script));
            let control = Rc::new(ConnectionControl::new(None));
            let serving = serve(
                Rc::new(Transport::new(stream, None)),
                control,
                resources,
                Rc::default(),
                None,
                &service,
            );
            let mut serving = std::pin::pin!(serving);
            let mut polls = Vec::new();
            while script.log().len() < 100 {
                let before = script.log().len();
                assert!(futures_util::poll!(serving.as_mut()).is_pending());
                polls.push(script.log().len() - before);
                tailwater_shards::yield_now().await;
            }
            let most = crate::constants::ROUNDS_PER_POLL_MAX as usize;
            assert!(polls.iter().all(|requests| *requests <= most), "{polls:?}");
            assert!(polls.iter().any(|requests| *requests > 1), "{polls:?}");
        }
    });
    simulation.run_for(Duration::from_millis(1));
    let client = simulation.spawn("client", async move {
        let stream = Stream::connect(ADDR).await.unwrap();
        let requests: Vec<_> = (0..100).map(|id| (b'O', id)).collect();
        send(&stream, &requests).await;
        responses(&stream, 100).await.len()
    });
    assert!(simulation.run_until_done(&client) > 50);
}
