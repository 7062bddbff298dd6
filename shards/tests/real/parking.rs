//! Tests that an idle shard sleeps, and never while it has work.
//!
//! The tests set no timers, so a shard that sleeps on work hangs instead of finishing late.

use std::io::Write;
use std::net::TcpStream;
use std::thread;

use futures_util::future::{join_all, select_all};
use tailwater_shards::{self as shards, File, IoClass, Listener, OpenOptions};

use super::sockets::ANY_PORT;
use super::support::{filled, forbid, on_shards, on_shards_with_files, scratch};

/// More operations than glommio submits in two iterations, and few enough for 1,024 descriptors.
const OPERATIONS: usize = 400;

const CREATE: OpenOptions = OpenOptions {
    create_new: true,
    write: true,
};

#[test]
fn submits_more_reads_than_fit_the_ring_before_sleeping() {
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let mut clients = Vec::new();
        let mut accepted = Vec::new();
        for _ in 0..OPERATIONS {
            clients.push(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            accepted.push(listener.accept().await.unwrap());
        }

        // All reads are queued in one task poll, and only the last of them ever completes.
        let streams: Vec<_> = accepted
            .into_iter()
            .map(|socket| socket.into_stream().unwrap())
            .collect();
        let reads = streams
            .iter()
            .map(|stream| Box::pin(async move { stream.read(&mut [0; 1]).await }));
        let mut first_read = select_all(reads);
        assert!(futures_util::poll!(&mut first_read).is_pending());
        clients[OPERATIONS - 1].write_all(b"x").unwrap();

        let (read, index, _others) = first_read.await;
        assert_eq!(read.unwrap(), 1);
        assert_eq!(index, OPERATIONS - 1);
    })
    .unwrap();
}

#[test]
fn completes_more_file_operations_than_fit_the_ring() {
    let scratch = scratch();
    let path = scratch.path().join("log");
    on_shards_with_files(1, scratch.path(), move |_| {
        let path = path.clone();
        async move {
            let file = File::open(&path, CREATE).await.unwrap();
            let block = filled(4096, 1).freeze();
            let writes =
                (0..OPERATIONS as u64).map(|index| file.write(IoClass::Wal, index * 4096, &block));
            for written in join_all(writes).await {
                written.unwrap();
            }
        }
    })
    .unwrap();
}

#[test]
fn sleeps_without_interrupting_other_shards() {
    // If glommio slept by itself, the failure of its `membarrier` would abort the process.
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let address = listener.local_addr().unwrap();
        forbid(libc::SYS_membarrier, None, libc::EPERM);
        for _ in 0..100 {
            let client = thread::spawn(move || TcpStream::connect(address).unwrap());
            listener.accept().await.unwrap();
            shards::dir::list("/".as_ref()).await.unwrap();
            client.join().unwrap();
        }
    })
    .unwrap();
}
