use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::{boot, flag, outcomes};
use crate::sim::{Party, Process, ProcessExit, Simulation};
use crate::{Accepted, Listener, Stream, now, sleep, spawn, yield_now};

const SEEDS: u64 = 50;
const ADDR: &str = "127.0.0.1:9092";

fn addr() -> SocketAddr {
    ADDR.parse().expect("an address")
}

/// Returns bytes that differ between neighbouring positions.
fn pattern(len: usize) -> Bytes {
    (0..len)
        .map(|at| u8::try_from(at * 7 % 251).expect("below 251"))
        .collect()
}

async fn read_to_end(stream: &Stream) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    let mut buf = vec![0; 10_000];
    loop {
        match stream.read(&mut buf).await? {
            0 => return Ok(all),
            n => all.extend_from_slice(&buf[..n]),
        }
    }
}

async fn read_exact(stream: &Stream, len: usize) -> io::Result<Vec<u8>> {
    let mut all = vec![0; len];
    let mut at = 0;
    while at < len {
        match stream.read(&mut all[at..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => at += n,
        }
    }
    Ok(all)
}

/// Starts an echo server process.
fn boot_echo(sim: &mut Simulation) -> Process {
    boot(sim, async {
        let listener = Listener::bind(addr()).expect("free");
        loop {
            let stream = listener
                .accept()
                .await
                .expect("accepted")
                .into_stream()
                .expect("taken");
            let echo = async move {
                let mut buf = [0; 1000];
                while let Ok(n @ 1..) = stream.read(&mut buf).await {
                    let back = Bytes::copy_from_slice(&buf[..n]);
                    if stream.write_vectored_all(&[back]).await.is_err() {
                        break;
                    }
                }
            };
            spawn("echo", echo).detach();
        }
    })
}

/// Starts a process that accepts one connection and passes it to `with`.
fn boot_server<F, Fut>(sim: &mut Simulation, with: F) -> Process
where
    F: FnOnce(Stream) -> Fut + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let process = boot(sim, async move {
        let listener = Listener::bind(addr()).expect("free");
        let stream = listener
            .accept()
            .await
            .expect("accepted")
            .into_stream()
            .expect("taken");
        with(stream).await;
    });
    sim.run_until_idle();
    process
}

async fn round_trip(stream: &Stream, request: &'static [u8]) -> io::Result<Vec<u8>> {
    stream
        .write_vectored_all(&[Bytes::from_static(request)])
        .await?;
    read_exact(stream, request.len()).await
}

#[test]
fn bytes_arrive_complete_and_in_order_in_random_chunks() {
    let pieces = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        let reads = Rc::new(Cell::new(0));
        let count = Rc::clone(&reads);
        let process = boot_server(&mut sim, move |stream| async move {
            let mut all = Vec::new();
            let mut buf = [0; 7000];
            while let n @ 1.. = stream.read(&mut buf).await.expect("open") {
                all.extend_from_slice(&buf[..n]);
                count.set(count.get() + 1);
            }
            assert!(all == pattern(100_000));
        });
        sim.run(async {
            let stream = Stream::connect(addr()).await.expect("connected");
            let whole = pattern(100_000);
            let parts = [0..1, 1..60_000, 60_000..60_000, 60_000..100_000];
            let parts = parts.map(|range| whole.slice(range));
            stream.write_vectored_all(&parts).await.expect("sent");
        });
        assert_eq!(sim.run_until_ended(process), ProcessExit::Returned);
        reads.get()
    });
    assert!(
        pieces.len() > 5,
        "the pieces are drawn by the seed: {pieces:?}"
    );
}

#[test]
fn echo_returns_every_byte() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        boot_echo(&mut sim);
        sim.run_until_idle();
        sim.run(async {
            let stream = Rc::new(Stream::connect(addr()).await.expect("connected"));
            let reading = Rc::clone(&stream);
            let reader = spawn("reader", async move { read_exact(&reading, 700_000).await });
            stream
                .write_vectored_all(&[pattern(700_000)])
                .await
                .expect("sent");
            let back = reader.await.expect("no panic").expect("open");
            assert!(back == pattern(700_000));
            assert_eq!(stream.peer_addr().expect("open"), addr());
        });
    }
}

#[test]
fn slow_reader_blocks_writer() {
    let mut sim = Simulation::new(1);
    let process = boot_server(&mut sim, |stream| async move {
        sleep(Duration::from_secs(10)).await;
        assert_eq!(
            read_exact(&stream, 1 << 20).await.expect("open"),
            pattern(1 << 20)
        );
        sleep(Duration::from_secs(10)).await;
    });
    let waited = sim.run(async {
        let stream = Stream::connect(addr()).await.expect("connected");
        let begin = now();
        stream
            .write_vectored_all(&[pattern(1 << 20)])
            .await
            .expect("sent");
        now() - begin
    });
    assert!(waited > Duration::from_secs(9), "{waited:?}");
    sim.run_until_ended(process);
}

#[test]
fn connect_without_listener_is_refused() {
    let mut sim = Simulation::new(1);
    let rejected = |sim: &mut Simulation| {
        let kind = sim
            .run(async { Stream::connect(addr()).await.map(drop) })
            .map_err(|e| e.kind());
        assert_eq!(kind, Err(io::ErrorKind::ConnectionRefused));
    };
    rejected(&mut sim);
    let process = boot_echo(&mut sim);
    sim.run_until_idle();
    sim.run(async { Stream::connect(addr()).await.expect("connected") });
    sim.kill(process);
    rejected(&mut sim);
}

#[test]
fn address_is_in_use_until_listener_or_process_exits() {
    let mut sim = Simulation::new(1);
    let process = boot(&mut sim, async {
        let first = Listener::bind(addr()).expect("free");
        for taken in [addr(), "0.0.0.0:9092".parse().expect("an address")] {
            let kind = Listener::bind(taken)
                .map(drop)
                .map_err(|error| error.kind());
            assert_eq!(kind, Err(io::ErrorKind::AddrInUse));
        }
        drop(first);
        let _again = Listener::bind(addr()).expect("free again");
        let any = Listener::bind("127.0.0.1:0".parse().expect("an address")).expect("any port");
        assert_ne!(any.local_addr().expect("bound").port(), 0);
        std::future::pending().await
    });
    sim.run_until_idle();
    assert!(sim.is_running(process));
    sim.kill(process);
    boot_echo(&mut sim);
    sim.run_until_idle();
    assert_eq!(
        sim.run(async { round_trip(&Stream::connect(addr()).await?, b"hello").await })
            .ok(),
        Some(b"hello".to_vec())
    );
}

#[test]
fn kill_closes_connections_with_eof_or_reset() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        let process = boot_server(&mut sim, |stream| async move {
            stream
                .write_vectored_all(&[pattern(1000)])
                .await
                .expect("sent");
            std::future::pending().await
        });
        let (connected, is_connected) = flag();
        let client = sim.spawn("client", async move {
            let stream = Stream::connect(addr()).await.expect("connected");
            stream
                .write_vectored_all(&[Bytes::from_static(b"never read")])
                .await
                .expect("sent");
            connected.set(true);
            read_to_end(&stream).await.map_err(|error| error.kind())
        });
        sim.run_until(|| is_connected.get());
        sim.kill(process);
        sim.run_until_done(&client).map(|all| all.len())
    });
    assert!(
        seen.contains_key(&Err(io::ErrorKind::ConnectionReset)),
        "{seen:?}"
    );
    assert!(seen.contains_key(&Ok(1000)), "{seen:?}");
}

#[test]
fn write_to_closed_peer_fails_after_reset_arrives() {
    let mut sim = Simulation::new(1);
    boot_server(&mut sim, |stream| async move { drop(stream) });
    let failed = sim.run(async {
        let stream = Stream::connect(addr()).await.expect("connected");
        sleep(Duration::from_secs(1)).await;
        stream
            .write_vectored_all(&[Bytes::from_static(b"a")])
            .await
            .expect("not known yet");
        sleep(Duration::from_secs(1)).await;
        stream
            .write_vectored_all(&[Bytes::from_static(b"b")])
            .await
            .map_err(|error| error.kind())
    });
    assert_eq!(failed, Err(io::ErrorKind::ConnectionReset));
}

#[test]
fn blocked_writer_is_woken_when_peer_dies() {
    let mut sim = Simulation::new(1);
    let process = boot_server(&mut sim, |stream| async move {
        let _held = stream;
        std::future::pending().await
    });
    let client = sim.spawn("client", async {
        let stream = Stream::connect(addr()).await.expect("connected");
        stream
            .write_vectored_all(&[pattern(1 << 20)])
            .await
            .map_err(|error| error.kind())
    });
    sim.run_until_idle();
    assert!(!client.is_done(), "the writer is blocked");
    sim.kill(process);
    assert_eq!(
        sim.run_until_done(&client),
        Err(io::ErrorKind::ConnectionReset)
    );
}

#[test]
fn shutdown_closes_both_directions_and_delivers_sent_data() {
    let mut sim = Simulation::new(1);
    let process = boot_server(&mut sim, |stream| async move {
        let stream = Rc::new(stream);
        let reading = Rc::clone(&stream);
        let reader = spawn("reader", async move { read_to_end(&reading).await });
        stream
            .write_vectored_all(&[pattern(1000)])
            .await
            .expect("sent");
        yield_now().await;
        stream.shutdown().expect("open");
        assert!(reader.await.expect("no panic").expect("an end").is_empty());
        let late = stream
            .write_vectored_all(&[pattern(1)])
            .await
            .map_err(|error| error.kind());
        assert_eq!(late, Err(io::ErrorKind::BrokenPipe));
    });
    let all = sim.run(async { read_to_end(&Stream::connect(addr()).await?).await });
    assert_eq!(all.expect("an end"), pattern(1000));
    sim.run_until_ended(process);
}

#[test]
fn accepted_socket_can_move_to_another_shard() {
    let mut sim = Simulation::new(1);
    let slot: Rc<RefCell<Option<Accepted>>> = Rc::default();
    let handed = Rc::clone(&slot);
    sim.boot(2, move |id| {
        let slot = Rc::clone(&handed);
        async move {
            if id.0 == 0 {
                let listener = Listener::bind(addr()).expect("free");
                let accepted = listener.accept().await.expect("accepted");
                assert_eq!(
                    accepted.peer_addr().expect("open").ip().to_string(),
                    "127.0.0.1"
                );
                *slot.borrow_mut() = Some(accepted);
                std::future::pending().await
            }
            loop {
                sleep(Duration::from_millis(1)).await;
                let taken = slot.borrow_mut().take();
                if let Some(accepted) = taken {
                    let stream = accepted.into_stream().expect("taken");
                    stream
                        .write_vectored_all(&[Bytes::from_static(b"shard 1")])
                        .await
                        .expect("sent");
                }
            }
        }
    });
    sim.run_for(Duration::from_millis(1));
    let received = sim.run(async { read_to_end(&Stream::connect(addr()).await?).await });
    assert_eq!(received.expect("an end"), b"shard 1");
}

#[test]
fn closing_listener_resets_backlog() {
    let mut sim = Simulation::new(1);
    let process = boot(&mut sim, async {
        let _listener = Listener::bind(addr()).expect("free");
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_for(Duration::from_millis(1));
    let ended = sim.run(async {
        let stream = Stream::connect(addr()).await.expect("the backlog takes it");
        read_to_end(&stream).await.map_err(|error| error.kind())
    });
    assert_eq!(ended, Err(io::ErrorKind::ConnectionReset));
    assert!(!sim.is_running(process));
}

#[test]
fn partition_holds_data_until_healed() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        let process = boot_echo(&mut sim);
        sim.run_until_idle();
        let stream = Rc::new(sim.run(async { Stream::connect(addr()).await.expect("connected") }));
        sim.network()
            .partition(Party::Clients, Party::Process(process));
        let client_stream = Rc::clone(&stream);
        let response = sim.spawn("asking", async move {
            round_trip(&client_stream, b"anyone there?").await
        });
        sim.run_for(Duration::from_secs(30));
        assert!(!response.is_done());
        sim.network().heal(Party::Clients, Party::Process(process));
        assert_eq!(
            sim.run_until_done(&response).expect("open"),
            b"anyone there?"
        );
    }
}

#[test]
fn partition_can_be_one_way() {
    let mut sim = Simulation::new(1);
    let (heard, is_heard) = flag();
    let process = boot_server(&mut sim, move |stream| async move {
        read_exact(&stream, 2).await.expect("open");
        heard.set(true);
        stream
            .write_vectored_all(&[Bytes::from_static(b"ok")])
            .await
            .expect("sent");
        std::future::pending().await
    });
    let stream = Rc::new(sim.run(async { Stream::connect(addr()).await.expect("connected") }));
    sim.network().split(Party::Process(process), Party::Clients);
    let client_stream = Rc::clone(&stream);
    let response = sim.spawn(
        "asking",
        async move { round_trip(&client_stream, b"hi").await },
    );
    sim.run_for(Duration::from_secs(5));
    assert!(is_heard.get() && !response.is_done());
    sim.network().heal(Party::Clients, Party::Process(process));
    assert_eq!(sim.run_until_done(&response).expect("open"), b"ok");
}

#[test]
fn kill_behind_partition_leaves_half_open_connection() {
    let mut sim = Simulation::new(1);
    let process = boot_echo(&mut sim);
    sim.run_until_idle();
    let stream = Rc::new(sim.run(async { Stream::connect(addr()).await.expect("connected") }));
    sim.network()
        .partition(Party::Clients, Party::Process(process));
    sim.kill(process);
    let reading = Rc::clone(&stream);
    let reader = sim.spawn("reader", async move {
        read_to_end(&reading).await.map(|all| all.len())
    });
    sim.run_for(Duration::from_secs(600));
    assert!(!reader.is_done(), "the reader has not seen the close");
    sim.network().heal(Party::Clients, Party::Process(process));
    assert_eq!(
        sim.run_until_done(&reader).expect("the end of the stream"),
        0
    );
}

#[test]
fn connect_into_partition_waits_and_times_out() {
    let mut sim = Simulation::new(1);
    let process = boot_echo(&mut sim);
    sim.run_until_idle();
    sim.network().split(Party::Clients, Party::Process(process));
    let late = sim.spawn("late", async {
        round_trip(&Stream::connect(addr()).await?, b"hi").await
    });
    sim.run_for(Duration::from_secs(30));
    assert!(!late.is_done());
    sim.network().heal(Party::Clients, Party::Process(process));
    assert_eq!(sim.run_until_done(&late).expect("open"), b"hi");
    sim.network().split(Party::Process(process), Party::Clients);
    let never = sim.run(async { Stream::connect(addr()).await.map(drop) });
    assert_eq!(
        never.map_err(|error| error.kind()),
        Err(io::ErrorKind::TimedOut)
    );
}

#[test]
fn peers_notice_power_cut_only_after_seconds() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        boot_echo(&mut sim);
        sim.run_until_idle();
        let stream = Rc::new(sim.run(async { Stream::connect(addr()).await.expect("connected") }));
        sim.power_cut();
        let begin = sim.now();
        let reading = Rc::clone(&stream);
        let reader = sim.spawn("reader", async move {
            read_to_end(&reading).await.map_err(|e| e.kind())
        });
        assert_eq!(
            sim.run_until_done(&reader),
            Err(io::ErrorKind::ConnectionReset)
        );
        assert!(sim.now() - begin >= Duration::from_secs(1));
    }
}
