//! Tests of buffers that are dropped on a different shard than the one that allocated them.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tailwater_shards::{self as shards, File, IoClass, OpenOptions, ShardId};

use super::support::{filled, on_shards, on_shards_with_files, scratch};

const CREATE: OpenOptions = OpenOptions {
    create_new: true,
    write: true,
};

/// Creates a channel to the other shard. Receiving blocks that shard's thread.
fn pipe<T>() -> (Sender<T>, Arc<Mutex<Receiver<T>>>) {
    let (sender, receiver) = channel();
    (sender, Arc::new(Mutex::new(receiver)))
}

#[test]
fn io_buffers_can_be_dropped_on_another_shard() {
    const ROUNDS: u64 = 200;
    let scratch = scratch();
    let path = scratch.path().join("log");
    let (sender, receiver) = pipe::<Bytes>();
    on_shards_with_files(2, scratch.path(), move |id| {
        let path = path.clone();
        let sender = sender.clone();
        let receiver = Arc::clone(&receiver);
        async move {
            if id == ShardId(1) {
                drop(sender);
                let mut bytes = 0;
                for _ in 0..2 * ROUNDS {
                    bytes += receiver.lock().unwrap().recv().unwrap().len();
                }
                assert_eq!(bytes, 2 * ROUNDS as usize * 32768);
                return;
            }
            let file = File::open(&path, CREATE).await.unwrap();
            for round in 0..ROUNDS {
                let buf = filled(32768, round as u8).freeze();
                let sent = buf.bytes();
                file.write(IoClass::Wal, 0, &buf).await.unwrap();
                drop(buf);
                let read = file.read(IoClass::TailRead, 0, 32768).await.unwrap();
                assert_eq!(read, sent);
                sender.send(sent).unwrap();
                sender.send(read).unwrap();
            }
            // The dropped buffers exceed the remote-free wakeup threshold. Let the shard free them.
            shards::sleep(std::time::Duration::from_millis(1)).await;
            file.close().await;
        }
    })
    .unwrap();
}

#[test]
fn dropped_write_keeps_its_buffer_alive() {
    let scratch = scratch();
    let path = scratch.path().join("log");
    let (sender, receiver) = pipe::<Bytes>();
    on_shards_with_files(2, scratch.path(), move |id| {
        let path = path.clone();
        let sender = sender.clone();
        let receiver = Arc::clone(&receiver);
        async move {
            if id == ShardId(1) {
                for _ in 0..100 {
                    drop(receiver.lock().unwrap().recv().unwrap());
                }
                return;
            }
            let file = File::open(&path, CREATE).await.unwrap();
            for round in 0..100u64 {
                let buf = filled(65536, round as u8).freeze();
                let last = buf.bytes();
                let mut write = Box::pin(file.write(IoClass::Wal, round * 65536, &buf));
                // Submit the write and drop its future, so that the other shard holds the last
                // reference.
                let polled = futures_util::poll!(&mut write);
                assert!(polled.is_pending());
                shards::yield_now().await;
                drop(write);
                drop(buf);
                sender.send(last).unwrap();
                shards::yield_now().await;
            }
            file.sync(IoClass::Wal).await.unwrap();
        }
    })
    .unwrap();
}

#[test]
fn bytes_may_outlive_the_shards() {
    let (sender, receiver) = channel();
    on_shards(1, move |_| {
        let sender = sender.clone();
        async move {
            sender.send(filled(4096, 9).freeze().bytes()).unwrap();
        }
    })
    .unwrap();
    let bytes = receiver.recv().unwrap();
    assert_eq!(bytes[..], filled(4096, 9)[..]);
}
