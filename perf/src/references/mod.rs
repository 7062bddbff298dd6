//! Measures what the machine achieves without a broker: the raw disk, loopback TCP and Redis. The
//! report compares the broker's latency and throughput with these baselines.

mod disk;

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;

use crate::clock;
use crate::histogram::LatencyHistogram;
use crate::load::WaitMode;
use crate::machine;

pub(crate) use disk::{RawDisk, bulk_writes};

/// Number of warm-up operations before measuring.
const WARM_UP: usize = 200;

/// Repeats `operation`, which gets the number of its call, for `duration_ns`. Returns the latencies
/// of the calls after the first [`WARM_UP`], of which there is at least one.
fn time_after_warm_up(
    duration_ns: u64,
    mut operation: impl FnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<LatencyHistogram> {
    let mut times = LatencyHistogram::default();
    let mut index = 0;
    let end_ns = clock::now_ns() + duration_ns;
    while index <= WARM_UP || clock::now_ns() < end_ns {
        let began_ns = clock::now_ns();
        operation(index)?;
        if index >= WARM_UP {
            times.record(clock::now_ns() - began_ns);
        }
        index += 1;
    }
    Ok(times)
}

/// Runs `measure`, which uses core `cpu`, while `client_cpu` busy-polls like a benchmark client. If
/// the client's core slept instead, it would be slower to handle interrupts.
pub(crate) fn with_spinning_client(
    cpu: usize,
    client_cpu: usize,
    measure: impl FnOnce() -> anyhow::Result<LatencyHistogram>,
) -> anyhow::Result<LatencyHistogram> {
    if cpu == client_cpu {
        return measure();
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // If pinning fails, do not spin: an unpinned spinning thread would disturb the
            // measurement.
            let is_pinned = machine::pin(client_cpu).is_ok();
            while is_pinned && !is_over.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
        let times = measure();
        is_over.store(true, Ordering::Relaxed);
        times
    })
}

/// The message sizes and wait mode of a loopback round trip.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTripSpec {
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
    /// The wait mode of both client and server.
    pub(crate) wait: WaitMode,
}

impl RoundTripSpec {
    /// Returns the sizes of a 1 KiB produce request and its response.
    pub(crate) fn of_a_produce(wait: WaitMode) -> Self {
        Self {
            request_bytes: 1170,
            response_bytes: 70,
            wait,
        }
    }
}

/// Measures TCP round trips between two threads on two cores.
pub(crate) fn round_trips(
    trip: RoundTripSpec,
    server_cpu: usize,
    client_cpu: usize,
    duration_ns: u64,
) -> anyhow::Result<LatencyHistogram> {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let addr = listener.local_addr()?;

    let server = move || -> anyhow::Result<()> {
        machine::pin(server_cpu)?;
        let mut stream = configure_socket(listener.accept()?.0, trip.wait)?;
        let mut request = vec![0; trip.request_bytes];
        let response = vec![7; trip.response_bytes];
        while receive(&mut stream, &mut request)? {
            send(&mut stream, &response)?;
        }
        Ok(())
    };
    let server = std::thread::spawn(server);

    let times = machine::on_cpu(client_cpu, || {
        let mut stream = configure_socket(TcpStream::connect(addr)?, trip.wait)?;
        let request = vec![7; trip.request_bytes];
        let mut response = vec![0; trip.response_bytes];
        time_after_warm_up(duration_ns, |_| {
            send(&mut stream, &request)?;
            ensure!(
                receive(&mut stream, &mut response)?,
                "the peer closed the connection"
            );
            Ok(())
        })
    });

    let served = server
        .join()
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the server thread panicked")));
    let times = times?;
    served?;
    Ok(times)
}

/// Measures one-way TCP throughput in bytes per second between two busy-polling threads, with 1 MiB
/// per call.
pub(crate) fn stream(
    server_cpu: usize,
    client_cpu: usize,
    duration_ns: u64,
) -> anyhow::Result<f64> {
    const STEP: usize = 1 << 20;
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let addr = listener.local_addr()?;

    let server = move || -> anyhow::Result<()> {
        machine::pin(server_cpu)?;
        let mut stream = configure_socket(listener.accept()?.0, WaitMode::Spin)?;
        let bytes = vec![7; STEP];
        loop {
            // The write fails once the reader finishes and closes the connection.
            if send(&mut stream, &bytes).is_err() {
                return Ok(());
            }
        }
    };
    let server = std::thread::spawn(server);

    let rate = machine::on_cpu(client_cpu, || {
        let mut stream = configure_socket(TcpStream::connect(addr)?, WaitMode::Spin)?;
        let mut into = vec![0; STEP];
        for _ in 0..WARM_UP {
            ensure!(
                receive(&mut stream, &mut into)?,
                "the peer closed the connection"
            );
        }

        let mut total = 0_u64;
        let began_ns = clock::now_ns();
        while total == 0 || clock::now_ns() < began_ns + duration_ns {
            ensure!(
                receive(&mut stream, &mut into)?,
                "the peer closed the connection"
            );
            total += STEP as u64;
        }
        Ok(total as f64 * 1e9 / (clock::now_ns() - began_ns) as f64)
    });

    let served = server
        .join()
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the server thread panicked")));
    let rate = rate?;
    served?;
    Ok(rate)
}

fn configure_socket(stream: TcpStream, wait: WaitMode) -> anyhow::Result<TcpStream> {
    stream.set_nodelay(true)?;
    stream.set_nonblocking(wait == WaitMode::Spin)?;
    Ok(stream)
}

fn send(stream: &mut TcpStream, mut bytes: &[u8]) -> anyhow::Result<()> {
    while !bytes.is_empty() {
        match stream.write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::hint::spin_loop(),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Fills `into`. Returns false if the peer closed the connection.
fn receive(stream: &mut TcpStream, mut into: &mut [u8]) -> anyhow::Result<bool> {
    while !into.is_empty() {
        match stream.read(into) {
            Ok(0) => return Ok(false),
            Ok(count) => into = &mut into[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::hint::spin_loop(),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

/// Measures repeated Redis SET commands of `bytes` bytes from one busy-polling connection.
pub(crate) fn redis_sets(
    addr: SocketAddr,
    bytes: usize,
    client_cpu: usize,
    duration_ns: u64,
) -> anyhow::Result<LatencyHistogram> {
    const OK: &[u8] = b"+OK\r\n";
    let mut request = format!("*3\r\n$3\r\nSET\r\n$4\r\nperf\r\n${bytes}\r\n").into_bytes();
    request.extend(vec![b'x'; bytes]);
    request.extend(b"\r\n");

    machine::on_cpu(client_cpu, || {
        let mut stream = configure_socket(TcpStream::connect(addr)?, WaitMode::Spin)?;
        let mut response = [0; OK.len()];
        time_after_warm_up(duration_ns, |_| {
            send(&mut stream, &request)?;
            ensure!(
                receive(&mut stream, &mut response)? && response == OK,
                "Redis did not respond to SET with OK"
            );
            Ok(())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_are_measured_by_blocking_threads() {
        let cpus = machine::usable_cpus().unwrap();
        let trip = RoundTripSpec {
            request_bytes: 1100,
            response_bytes: 60,
            wait: WaitMode::Park,
        };
        let times = round_trips(trip, cpus[0], cpus[cpus.len() - 1], 1_000_000).unwrap();
        assert!(!times.is_empty() && times.ns(0.5) > 0);
    }

    #[test]
    fn measures_loopback_throughput() {
        let cpus = machine::usable_cpus().unwrap();
        let rate = stream(cpus[0], cpus[cpus.len() - 1], 1_000_000).unwrap();
        assert!(rate > 1e6, "{rate}");
    }
}
