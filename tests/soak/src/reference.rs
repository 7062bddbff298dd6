//! A baseline for the lowest possible durable produce latency on this machine: a round trip to a
//! thread that only writes and fsyncs one block.
//!
//! Other processes share the CPUs and the disk, and a busy virtual machine can be paused for tens
//! of milliseconds. The broker is not responsible for that, so the client's latency is checked
//! relative to this baseline.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::latencies::Latencies;
use crate::{Failure, context, lock};

/// Interval between round trips. The rate is low, because the baseline's writes compete with the
/// broker for the disk.
const INTERVAL: Duration = Duration::from_millis(8);
const BLOCK_BYTES: usize = 4096;
/// Number of blocks in the file. They are overwritten in place, so that an fsync never has to
/// persist a size change.
const BLOCKS: u64 = 256;

/// The baseline's client and server threads.
pub(crate) struct Reference {
    stop: Arc<AtomicBool>,
    times: Arc<Mutex<Latencies>>,
    client: JoinHandle<io::Result<()>>,
    server: JoinHandle<io::Result<()>>,
}

impl Reference {
    /// Starts the baseline, with its file in `dir` next to the broker's data.
    pub(crate) fn start(dir: &Path) -> Result<Self, Failure> {
        let file =
            File::create(dir.join("reference")).map_err(context("creating the baseline file"))?;
        file.write_all_at(&vec![1; BLOCK_BYTES * BLOCKS as usize], 0)
            .and_then(|()| file.sync_all())
            .map_err(context("creating the baseline file"))?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .map_err(context("binding the baseline listener"))?;
        let addr = listener
            .local_addr()
            .map_err(context("binding the baseline listener"))?;
        let client = TcpStream::connect(addr).map_err(context("connecting the baseline client"))?;
        let (server, _) = listener
            .accept()
            .map_err(context("connecting the baseline client"))?;
        for stream in [&client, &server] {
            stream
                .set_nodelay(true)
                .map_err(context("connecting the baseline client"))?;
        }
        let stop = Arc::<AtomicBool>::default();
        let times = Arc::<Mutex<Latencies>>::default();
        let reference_client = ReferenceClient {
            stream: client,
            stop: Arc::clone(&stop),
            times: Arc::clone(&times),
        };
        Ok(Self {
            stop,
            times,
            client: thread::spawn(move || reference_client.run()),
            server: thread::spawn(move || serve(server, &file)),
        })
    }

    /// Returns the latencies measured since the last call.
    pub(crate) fn take(&self) -> Latencies {
        std::mem::take(&mut lock(&self.times))
    }

    pub(crate) fn stop(self) -> Result<(), Failure> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in [self.client, self.server] {
            let ended = thread.join().map_err(|_| "a baseline thread panicked")?;
            ended.map_err(context("running the fsync baseline"))?;
        }
        Ok(())
    }
}

struct ReferenceClient {
    stream: TcpStream,
    stop: Arc<AtomicBool>,
    times: Arc<Mutex<Latencies>>,
}

impl ReferenceClient {
    fn run(mut self) -> io::Result<()> {
        let mut bytes = [0; 100];
        while !self.stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            self.stream.write_all(&bytes)?;
            self.stream.read_exact(&mut bytes)?;
            let took = sent.elapsed();
            lock(&self.times).push(took);
            thread::sleep(INTERVAL.saturating_sub(took));
        }
        Ok(())
    }
}

/// Serves round trips until the client disconnects.
fn serve(mut stream: TcpStream, file: &File) -> io::Result<()> {
    let mut bytes = [0; 100];
    let block = [2; BLOCK_BYTES];
    for number in 0u64.. {
        match stream.read_exact(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read?,
        }
        file.write_all_at(&block, number % BLOCKS * BLOCK_BYTES as u64)?;
        file.sync_data()?;
        stream.write_all(&bytes)?;
    }
    Ok(())
}
