use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::{BLOCK, create, filled, flag, open, outcomes, sync, write};
use crate::sim::{
    CutKind, CutMoment, Machine, Party, Process, ProcessExit, Simulation, current_machine,
};
use crate::{IoClass, Listener, ShardId, Stream, dir, now, sleep, spawn, timeout, wall_clock_ms};

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 9092;

fn two_machines(seed: u64) -> (Simulation, Machine, Machine) {
    let mut sim = Simulation::new(seed);
    let a = sim.add_machine();
    let b = sim.add_machine();
    (sim, a, b)
}

fn boot<F: Future<Output = ()> + 'static>(sim: &mut Simulation, on: &Machine, main: F) -> Process {
    let main = RefCell::new(Some(main));
    sim.boot_on(on, 1, move |_| main.borrow_mut().take().expect("one shard"))
}

/// Runs `main` as a process on a machine, and returns its output.
fn run_on<T: 'static>(
    sim: &mut Simulation,
    on: &Machine,
    main: impl Future<Output = T> + 'static,
) -> T {
    let output = Rc::new(Cell::new(None));
    let slot = Rc::clone(&output);
    let process = boot(sim, on, async move { slot.set(Some(main.await)) });
    assert_eq!(sim.run_until_ended(process), ProcessExit::Returned);
    output.take().expect("the process returned")
}

/// Starts a server that responds to each byte with its machine's number. Returns it with a count of
/// those bytes.
fn boot_server(sim: &mut Simulation, on: &Machine) -> (Process, Rc<Cell<u32>>) {
    let received = Rc::new(Cell::new(0));
    let count = Rc::clone(&received);
    let process = boot(sim, on, async move {
        let listener = Listener::bind(SocketAddr::from(([0; 4], PORT))).unwrap();
        let number = u8::try_from(current_machine().unwrap().index()).unwrap();
        loop {
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            let count = Rc::clone(&count);
            let serve = async move {
                while let Ok(1) = stream.read(&mut [0]).await {
                    count.set(count.get() + 1);
                    drop(
                        stream
                            .write_vectored_all(&[Bytes::from(vec![number])])
                            .await,
                    );
                }
            };
            spawn("serve", serve).detach();
        }
    });
    sim.run_until_idle();
    (process, received)
}

/// Connects, and fails with `TimedOut` after five seconds.
fn connect(to: &Machine) -> impl Future<Output = Result<Rc<Stream>, ErrorKind>> + use<> {
    let addr = SocketAddr::new(to.ip(), PORT);
    async move { within_5_s(Stream::connect(addr)).await.map(Rc::new) }
}

async fn within_5_s<T>(future: impl Future<Output = io::Result<T>>) -> Result<T, ErrorKind> {
    let result = timeout(5 * SECOND, future).await;
    result
        .map_err(|_| ErrorKind::TimedOut)?
        .map_err(|error| error.kind())
}

async fn receive(stream: Rc<Stream>) -> Result<u8, ErrorKind> {
    let mut byte = [0];
    match within_5_s(stream.read(&mut byte)).await? {
        0 => Err(ErrorKind::UnexpectedEof),
        _ => Ok(byte[0]),
    }
}

async fn ping(stream: Rc<Stream>) -> Result<u8, ErrorKind> {
    within_5_s(stream.write_vectored_all(&[Bytes::from_static(b"?")])).await?;
    receive(stream).await
}

fn connect_and_ping(to: &Machine) -> impl Future<Output = Result<u8, ErrorKind>> + use<> {
    let connecting = connect(to);
    async move { ping(connecting.await?).await }
}

async fn write_durable_file(byte: u8) {
    let file = create("/f").await;
    write(&file, 0, byte).await;
    sync(&file).await;
    dir::sync(Path::new("/")).await.unwrap();
}

#[test]
fn each_machine_has_its_own_files_faults_space_and_io_counts() {
    let (mut sim, a, b) = two_machines(1);
    run_on(&mut sim, &a, write_durable_file(1));
    assert_eq!((a.io_counts().writes, b.io_counts().writes), (1, 0));
    run_on(&mut sim, &b, write_durable_file(2));
    a.faults().corrupt(Path::new("/f"), 0, 0x80).unwrap();
    assert_eq!(a.read_file(Path::new("/f")).unwrap()[..2], [0x81, 1]);
    assert_eq!(b.read_file(Path::new("/f")).unwrap()[..2], [2, 2]);
    a.faults().disk_bytes(a.disk_used_bytes());
    let grow = || async {
        open("/f")
            .await
            .write(IoClass::Wal, BLOCK, &filled(3, 1))
            .await
    };
    let error = run_on(&mut sim, &a, grow()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    run_on(&mut sim, &b, grow()).unwrap();
    assert_eq!(b.files(), [("/f".into(), 2 * BLOCK)]);
}

#[test]
fn wiped_disk_is_empty_even_with_writes_of_a_killed_process_in_flight() {
    for seed in 0..20 {
        let (mut sim, a, _) = two_machines(seed);
        a.cut_at_io(2, CutMoment::Submitted, CutKind::Kill);
        let process = boot(&mut sim, &a, write_durable_file(1));
        assert_eq!(sim.run_until_ended(process), ProcessExit::Killed);
        a.wipe_disk();
        sim.run_for(10 * SECOND);
        assert_eq!((a.files(), a.disk_used_bytes()), (vec![], 0));
        run_on(&mut sim, &a, write_durable_file(2));
    }
}

#[test]
fn stall_holds_operations_of_one_disk_for_its_length() {
    let (mut sim, a, b) = two_machines(1);
    let start = sim.now();
    let stalled = boot(&mut sim, &a, write_durable_file(1));
    sim.run_until(|| a.io_counts().writes == 1);
    a.faults().stall(3 * SECOND);
    run_on(&mut sim, &b, write_durable_file(2));
    assert!(sim.now() < start + SECOND);
    sim.run_until_ended(stalled);
    assert!(sim.now() > start + 3 * SECOND && sim.now() < start + 4 * SECOND);
}

#[test]
fn stall_without_a_length_lasts_through_restarts_until_released() {
    for seed in 0..20 {
        let (mut sim, a, _) = two_machines(seed);
        run_on(&mut sim, &a, write_durable_file(1));
        let overwrite = || async { write(&open("/f").await, 0, 2).await };
        let first = boot(&mut sim, &a, overwrite());
        sim.run_until(|| a.io_counts().writes == 2);
        a.faults().stall(SECOND);
        a.faults().stall_until_released();
        sim.run_for(60 * SECOND);
        sim.kill(first);
        let second = boot(&mut sim, &a, overwrite());
        sim.run_for(60 * SECOND);
        assert_eq!(a.read_file(Path::new("/f")).unwrap()[0], 1);
        a.faults().release();
        assert_eq!(sim.run_until_ended(second), ProcessExit::Returned);
    }
}

#[test]
fn power_loss_affects_only_one_machine() {
    let kept = outcomes(30, |seed| {
        let (mut sim, a, b) = two_machines(seed);
        let unsynced = || async {
            write(&create("/f").await, 0, 1).await;
            sleep(60 * SECOND).await;
        };
        let on_a = boot(&mut sim, &a, unsynced());
        let on_b = boot(&mut sim, &b, unsynced());
        sim.run_until_idle();
        sim.power_off(&a);
        assert_eq!(sim.exit_reason(on_a), Some(ProcessExit::PowerCut));
        assert!(sim.is_running(on_b) && b.has_power() && !a.has_power());
        assert_eq!(b.files().len(), 1);
        a.files().len()
    });
    assert_eq!(kept.len(), 2, "the unsynced file is sometimes lost");
}

#[test]
fn injected_power_cut_hits_the_machine_of_the_operation() {
    let (mut sim, a, b) = two_machines(1);
    b.cut_at_io(2, CutMoment::Completed, CutKind::PowerCut);
    run_on(&mut sim, &a, write_durable_file(1));
    let process = boot(&mut sim, &b, write_durable_file(1));
    assert_eq!(sim.run_until_ended(process), ProcessExit::PowerCut);
    assert!(a.has_power() && !b.has_power());
}

#[test]
fn each_machine_has_its_own_wall_clock() {
    let (mut sim, a, b) = two_machines(1);
    a.set_wall_clock_offset_ms(-5_000);
    let on_a = run_on(&mut sim, &a, async { wall_clock_ms() });
    let on_b = run_on(&mut sim, &b, async { wall_clock_ms() });
    assert_eq!((on_b - on_a, on_b), (5_000, sim.wall_clock_ms()));
}

#[test]
fn machines_share_port_numbers_and_loopback_is_private() {
    let (mut sim, a, b) = two_machines(1);
    boot_server(&mut sim, &a);
    boot_server(&mut sim, &b);
    assert_eq!(sim.run(connect_and_ping(&a)), Ok(1));
    assert_eq!(run_on(&mut sim, &a, connect_and_ping(&b)), Ok(2));
    let local = async {
        let stream = Stream::connect(([127, 0, 0, 1], PORT).into()).await;
        ping(Rc::new(stream.unwrap())).await
    };
    assert_eq!(run_on(&mut sim, &b, local), Ok(2));
    let connecting = connect(&b);
    let source = async { connecting.await.unwrap().local_addr().unwrap().ip() };
    assert_eq!(run_on(&mut sim, &a, source), a.ip());
    let foreign = SocketAddr::new(b.ip(), 1);
    let bind = async move { Listener::bind(foreign).map(drop).unwrap_err().kind() };
    assert_eq!(run_on(&mut sim, &a, bind), ErrorKind::AddrNotAvailable);
}

#[test]
fn paused_process_accepts_connections_and_responds_only_when_resumed() {
    let (mut sim, a, _) = two_machines(1);
    let (server, _) = boot_server(&mut sim, &a);
    sim.pause(server);
    let stream = sim.run(connect(&a)).unwrap();
    assert_eq!(sim.run(ping(Rc::clone(&stream))), Err(ErrorKind::TimedOut));
    assert_eq!(
        sim.enter(server, ShardId(0), current_machine),
        Some(Some(a.id()))
    );
    sim.resume(server);
    assert_eq!(sim.run(receive(stream)), Ok(1));
}

#[test]
fn paused_process_can_be_killed() {
    let (mut sim, a, _) = two_machines(1);
    let (woke, has_woken) = flag();
    let process = boot(&mut sim, &a, async move {
        sleep(SECOND).await;
        woke.set(true);
    });
    sim.run_until_idle();
    sim.pause(process);
    sim.run_for(2 * SECOND);
    sim.kill(process);
    sim.run_for(SECOND);
    assert!(!has_woken.get() && !sim.is_paused(process));
}

#[test]
fn killed_process_closes_its_connections_and_new_ones_are_refused() {
    let (mut sim, a, _) = two_machines(1);
    let (server, _) = boot_server(&mut sim, &a);
    let stream = sim.run(connect(&a)).unwrap();
    sim.kill(server);
    let ended = sim.run(ping(stream)).unwrap_err();
    assert!([ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset].contains(&ended));
    assert_eq!(
        sim.run(connect_and_ping(&a)),
        Err(ErrorKind::ConnectionRefused)
    );
}

#[test]
fn machine_without_power_is_silent_and_resets_old_connections_once_back() {
    for seed in 0..20 {
        let (mut sim, a, _) = two_machines(seed);
        boot_server(&mut sim, &a);
        let stream = sim.run(connect(&a)).unwrap();
        sim.power_off(&a);
        sim.run_for(60 * SECOND);
        assert_eq!(sim.run(ping(Rc::clone(&stream))), Err(ErrorKind::TimedOut));
        assert_eq!(sim.run(connect_and_ping(&a)), Err(ErrorKind::TimedOut));
        let waiting = sim.spawn("connect", connect_and_ping(&a));
        sim.run_for(SECOND);
        sim.power_on(&a);
        assert_eq!(
            sim.run_until_done(&waiting),
            Err(ErrorKind::ConnectionRefused)
        );
        assert_eq!(sim.run(receive(stream)), Err(ErrorKind::ConnectionReset));
    }
}

#[test]
fn partition_between_machines_survives_restarts_and_hides_refusals() {
    let (mut sim, a, b) = two_machines(1);
    let (server, _) = boot_server(&mut sim, &b);
    sim.network().partition(a.party(), b.party());
    sim.kill(server);
    assert_eq!(
        run_on(&mut sim, &a, connect_and_ping(&b)),
        Err(ErrorKind::TimedOut)
    );
    boot_server(&mut sim, &b);
    assert_eq!(
        run_on(&mut sim, &a, connect_and_ping(&b)),
        Err(ErrorKind::TimedOut)
    );
    assert_eq!(sim.run(connect_and_ping(&b)), Ok(2));
    sim.network().heal_all();
    assert_eq!(run_on(&mut sim, &a, connect_and_ping(&b)), Ok(2));
}

#[test]
fn one_way_partition_holds_only_one_direction() {
    let (mut sim, a, _) = two_machines(1);
    let (_, received) = boot_server(&mut sim, &a);
    let stream = sim.run(connect(&a)).unwrap();
    sim.network().split(a.party(), Party::Clients);
    assert_eq!(sim.run(ping(Rc::clone(&stream))), Err(ErrorKind::TimedOut));
    assert_eq!(received.get(), 1);
    sim.network().heal(a.party(), Party::Clients);
    assert_eq!(sim.run(receive(stream)), Ok(1));
}

#[test]
fn reset_ends_only_the_connections_between_two_parties() {
    let (mut sim, a, b) = two_machines(1);
    boot_server(&mut sim, &a);
    boot_server(&mut sim, &b);
    let to_a = sim.run(connect(&a)).unwrap();
    let to_b = sim.run(connect(&b)).unwrap();
    let reading = sim.spawn("read", receive(to_a));
    sim.run_for(SECOND);
    sim.network().reset_connections(a.party(), Party::Clients);
    assert_eq!(
        sim.run_until_done(&reading),
        Err(ErrorKind::ConnectionReset)
    );
    assert_eq!(sim.run(ping(to_b)), Ok(2));
    assert_eq!(sim.run(connect_and_ping(&a)), Ok(1));
}

#[test]
fn link_delay_applies_to_one_direction_of_one_link() {
    let (mut sim, a, b) = two_machines(1);
    boot_server(&mut sim, &b);
    let timed = || {
        let pinging = connect_and_ping(&b);
        async move {
            let start = now();
            pinging.await.unwrap();
            (now() - start).as_secs()
        }
    };
    let delay = SECOND..SECOND + SECOND / 10;
    sim.network().link_delay(a.party(), b.party(), Some(delay));
    assert_eq!(run_on(&mut sim, &a, timed()), 2, "the SYN and the request");
    assert_eq!(sim.run(timed()), 0);
    sim.network().link_delay(a.party(), b.party(), None);
    assert_eq!(run_on(&mut sim, &a, timed()), 0);
}

#[test]
fn traffic_counts_whole_writes_and_bytes_per_machine() {
    let (mut sim, a, b) = two_machines(1);
    boot_server(&mut sim, &b);
    let connecting = connect(&b);
    run_on(&mut sim, &a, async {
        let stream = connecting.await.unwrap();
        let parts = [Bytes::from(vec![0; 200]), Bytes::from(vec![0; 100])];
        stream.write_vectored_all(&parts).await.unwrap();
        sleep(SECOND).await;
    });
    let of_a = a.traffic();
    let of_b = b.traffic();
    assert_eq!(
        (of_a.connects, of_a.messages_sent, of_a.bytes_sent),
        (1, 1, 300)
    );
    assert_eq!(
        (of_b.connects, of_b.messages_sent, of_b.bytes_received),
        (0, 300, 300)
    );
}

#[test]
fn idle_machines_take_no_steps() {
    let steps = |machines: u16| {
        let mut sim = Simulation::new(1);
        for _ in 0..machines {
            let machine = sim.add_machine();
            boot_server(&mut sim, &machine);
        }
        let before = sim.trace_steps();
        sim.run(async {
            for _ in 0..3_000 {
                sleep(SECOND).await;
            }
        });
        sim.trace_steps() - before
    };
    assert_eq!(steps(1), steps(30));
}
