//! Tests of sockets over loopback.

use std::future::poll_fn;
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tailwater_shards::{self as shards, Accepted, Listener, ShardId, Shutdown, Stream};

use super::support::{forbid, on_shards};

pub(crate) const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Returns both ends of a connection on this shard.
async fn pair() -> (Stream, Stream) {
    let listener = Listener::bind(ANY_PORT).unwrap();
    let addr = listener.local_addr().unwrap();
    let client = shards::spawn("connect", async move { Stream::connect(addr).await });
    let server = listener.accept().await.unwrap().into_stream().unwrap();
    (client.await.unwrap().unwrap(), server)
}

async fn read_exact(stream: &Stream, mut buf: &mut [u8]) {
    while !buf.is_empty() {
        let count = stream.read(buf).await.unwrap();
        assert_ne!(count, 0, "closed early");
        buf = &mut buf[count..];
    }
}

#[test]
fn read_reports_when_the_kernel_received_its_bytes() {
    const PAUSE: Duration = Duration::from_millis(3);
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nodelay(true).unwrap();
        let server = listener.accept().await.unwrap().into_stream().unwrap();

        // The kernel turns its timestamps on in the background.
        while server.last_arrival().is_none() {
            client.write_all(&[0]).unwrap();
            read_exact(&server, &mut [0]).await;
        }

        for bytes in [10, 10, 5_000, 10] {
            // Begin to wait, so that an engine that receives in the background does so.
            let mut buf = vec![0; bytes];
            assert!(server.read(&mut buf).now_or_never().is_none());

            let before_send = shards::now();
            std::thread::sleep(PAUSE);
            client.write_all(&buf).unwrap();
            std::thread::sleep(PAUSE * 10);

            read_exact(&server, &mut buf).await;
            let arrival = server.last_arrival().unwrap();
            assert!(arrival > before_send && arrival.elapsed() > PAUSE);
        }
    })
    .unwrap();
}

#[test]
fn detached_stream_stays_open_and_keeps_its_unread_bytes() {
    on_shards(1, |_| async {
        let (client, mut server) = pair().await;
        for _ in 0..20 {
            // Wait for the bytes, so that the engine receives all of them at once.
            let mut first = [0; 2];
            let sending = [Bytes::from_static(b"abcdef")];
            let reading = read_exact(&server, &mut first);
            let (_, sent) =
                futures_util::future::join(reading, client.write_vectored_all(&sending)).await;
            sent.unwrap();

            let detached = server.detach().unwrap();
            drop(server);
            server = detached.into_stream().unwrap();
            let mut rest = [0; 4];
            read_exact(&server, &mut rest).await;
            assert_eq!((&first, &rest), (b"ab", b"cdef"));
        }

        drop(server.detach().unwrap());
        drop(server);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    })
    .unwrap();
}

/// Returns slices of various sizes, including empty ones, filled with position-dependent bytes.
fn slices(count: usize) -> Vec<Bytes> {
    let mut next = 0u32;
    (0..count)
        .map(|index| {
            let len = [0, 1, 13, 4096, 20_000][index % 5];
            let bytes = (0..len).map(|_| {
                next = next.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (next >> 24) as u8
            });
            bytes.collect()
        })
        .collect()
}

#[test]
fn append_fills_spare_capacity_up_to_its_limit() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        let sent = slices(200);
        let expected = sent.concat();
        let writer = shards::spawn("writer", async move {
            // The pauses make the reader wait in the middle of the stream.
            for part in sent.chunks(23) {
                client.write_vectored_all(part).await.unwrap();
                shards::sleep(Duration::from_millis(1)).await;
            }
        });
        let mut got = Vec::with_capacity(expected.len() + 1);
        let address = got.as_ptr();
        for limit in [1, 700, 3000, 100_000].into_iter().cycle() {
            let before = got.len();
            let limit = limit.min(got.capacity() - got.len());
            let count = poll_fn(|cx| server.poll_append(cx, &mut got, limit)).await;
            let count = count.unwrap();
            assert!(count <= limit && got.len() == before + count);
            if count == 0 {
                break;
            }
        }
        assert!(got == expected && got.as_ptr() == address);
        writer.await.unwrap();
    })
    .unwrap();
}

#[test]
fn large_vectored_write_reaches_slow_reader_intact() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        // Use more slices than one `sendmsg` accepts, and more bytes than the socket buffers hold.
        let sent = slices(3000);
        let expected = sent.concat();
        assert!(expected.len() > 8 << 20);
        let writer = shards::spawn("writer", async move {
            client.write_vectored_all(&sent).await.unwrap();
            client
        });
        let mut got = vec![0; expected.len()];
        for (index, part) in got.chunks_mut(7001).enumerate() {
            if index % 64 == 0 {
                // The writer fills the buffers meanwhile.
                shards::sleep(std::time::Duration::from_micros(200)).await;
            }
            read_exact(&server, part).await;
        }
        assert!(got == expected, "the bytes differ");
        drop(writer.await.unwrap());
        assert_eq!(server.read(&mut [0; 16]).await.unwrap(), 0);
    })
    .unwrap();
}

#[test]
fn detects_eof_arriving_with_last_bytes() {
    on_shards(1, |_| async {
        for _ in 0..20 {
            let (client, server) = pair().await;
            let mut buf = [0; 16];
            // Make one read wait, so that the engine starts watching the socket.
            let first = Bytes::from_static(b"1");
            let (sent, read) = futures_util::join!(
                async {
                    shards::yield_now().await;
                    client.write_vectored_all(&[first]).await
                },
                server.read(&mut buf)
            );
            sent.unwrap();
            assert_eq!(read.unwrap(), 1);
            // Send the data and the FIN before the shard next polls for I/O.
            let last = Bytes::from_static(b"2");
            client.write_vectored_all(&[last]).await.unwrap();
            client.shutdown().unwrap();
            assert_eq!(server.read(&mut buf).await.unwrap(), 1);
            let end = shards::timeout(Duration::from_secs(10), server.read(&mut buf)).await;
            assert_eq!(end.expect("the end is seen").unwrap(), 0);
        }
    })
    .unwrap();
}

#[test]
fn empty_writes_succeed() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        client.write_vectored_all(&[]).await.unwrap();
        client
            .write_vectored_all(&[Bytes::new(), Bytes::new()])
            .await
            .unwrap();
        client
            .write_vectored_all(&[Bytes::new(), Bytes::from_static(b"x")])
            .await
            .unwrap();
        let mut buf = [0; 8];
        assert_eq!(server.read(&mut buf).await.unwrap(), 1);
        assert_eq!(server.read(&mut []).await.unwrap(), 0);
    })
    .unwrap();
}

#[test]
fn stream_reads_and_writes_concurrently() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        let bytes = Bytes::from(vec![7; 4 << 20]);
        let send = bytes.clone();
        // Both ends write 4 MiB before either has read it all: each must read meanwhile.
        let ends = [client, server].map(|stream| {
            let send = send.clone();
            shards::spawn("end", async move {
                let mut got = vec![0; 4 << 20];
                let sends = [send];
                let (sent, ()) = futures_util::join!(
                    stream.write_vectored_all(&sends),
                    read_exact(&stream, &mut got)
                );
                sent.unwrap();
                got
            })
        });
        for end in ends {
            assert!(end.await.unwrap() == bytes);
        }
    })
    .unwrap();
}

#[test]
fn accepted_socket_can_move_to_another_shard() {
    let (sender, receiver) = channel::<Accepted>();
    let receiver = Arc::new(Mutex::new(receiver));
    let done = Shutdown::new();
    on_shards(2, move |id| {
        let sender = sender.clone();
        let receiver = Arc::clone(&receiver);
        let done = done.clone();
        async move {
            if id == ShardId(1) {
                let accepted = receiver.lock().unwrap().recv().unwrap();
                let peer = accepted.peer_addr().unwrap();
                let stream = accepted.into_stream().unwrap();
                assert_eq!(stream.peer_addr().unwrap(), peer);
                let mut buf = [0; 4];
                read_exact(&stream, &mut buf).await;
                stream
                    .write_vectored_all(&[Bytes::copy_from_slice(&buf)])
                    .await
                    .unwrap();
                done.triggered().await;
                return;
            }
            let listener = Listener::bind(ANY_PORT).unwrap();
            let addr = listener.local_addr().unwrap();
            let client = shards::spawn("connect", async move { Stream::connect(addr).await });
            sender.send(listener.accept().await.unwrap()).unwrap();
            let client = client.await.unwrap().unwrap();
            client
                .write_vectored_all(&[Bytes::from_static(b"ping")])
                .await
                .unwrap();
            let mut buf = [0; 4];
            read_exact(&client, &mut buf).await;
            assert_eq!(&buf, b"ping");
            done.trigger();
        }
    })
    .unwrap();
}

#[test]
fn dropping_accepted_socket_closes_it() {
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let addr = listener.local_addr().unwrap();
        let client = shards::spawn("connect", async move { Stream::connect(addr).await });
        drop(listener.accept().await.unwrap());
        let client = client.await.unwrap().unwrap();
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    })
    .unwrap();
}

#[test]
fn dropped_stream_closes_despite_pending_read() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        {
            let mut buf = [0; 1];
            let mut read = std::pin::pin!(server.read(&mut buf));
            assert!(futures_util::poll!(&mut read).is_pending());
        }
        shards::yield_now().await;
        drop(server);
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    })
    .unwrap();
}

#[test]
fn write_to_closed_peer_fails_without_sigpipe() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        drop(server);
        let bytes = [Bytes::from(vec![0; 1 << 20])];
        let error = loop {
            if let Err(error) = client.write_vectored_all(&bytes).await {
                break error;
            }
        };
        let kinds = [ErrorKind::BrokenPipe, ErrorKind::ConnectionReset];
        assert!(kinds.contains(&error.kind()), "{error}");
    })
    .unwrap();
}

#[test]
fn port_is_in_use_until_shard_exits() {
    let (sender, receiver) = channel();
    on_shards(1, move |_| {
        let sender = sender.clone();
        async move {
            let listener = Listener::bind(ANY_PORT).unwrap();
            let addr = listener.local_addr().unwrap();
            let taken = Listener::bind(addr).unwrap_err();
            assert_eq!(taken.kind(), ErrorKind::AddrInUse);
            // Leave the accept pending, so that shard shutdown must close the listener.
            shards::spawn("accept", async move { listener.accept().await.map(drop) }).detach();
            shards::yield_now().await;
            sender.send(addr).unwrap();
        }
    })
    .unwrap();
    let addr = receiver.recv().unwrap();
    on_shards(1, move |_| async move {
        Listener::bind(addr).unwrap();
    })
    .unwrap();
}

#[test]
fn connect_to_closed_port_is_refused() {
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let addr = listener.local_addr().unwrap();
        drop(listener);
        let error = Stream::connect(addr).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    })
    .unwrap();
}

#[test]
fn cancelled_accept_loses_no_connection() {
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let addr = listener.local_addr().unwrap();
        for _ in 0..50 {
            let client = shards::spawn("connect", async move { Stream::connect(addr).await });
            // Cancel the accept repeatedly while the connection arrives.
            let server = loop {
                let mut accept = Box::pin(listener.accept());
                if let std::task::Poll::Ready(accepted) = futures_util::poll!(&mut accept) {
                    break accepted.unwrap();
                }
                shards::yield_now().await;
                drop(accept);
            };
            let server = server.into_stream().unwrap();
            let client = client.await.unwrap().unwrap();
            assert_eq!(client.local_addr().unwrap(), server.peer_addr().unwrap());
        }
    })
    .unwrap();
}

/// Writes without a flush.
async fn write(stream: &Stream, bytes: &[u8]) -> std::io::Result<usize> {
    let bytes = [Bytes::copy_from_slice(bytes)];
    poll_fn(|cx| stream.poll_write_vectored(cx, &bytes)).await
}

#[test]
fn small_writes_that_fill_socket_are_delivered_without_flush() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        let mut sent: Vec<u8> = Vec::new();
        loop {
            let next: Vec<u8> = (sent.len()..)
                .take(1999)
                .map(|at| (at % 251) as u8)
                .collect();
            match shards::timeout(Duration::from_millis(100), write(&server, &next)).await {
                Ok(count) => sent.extend(&next[..count.unwrap()]),
                Err(_full) => break,
            }
        }
        let mut got = vec![0; sent.len()];
        read_exact(&client, &mut got).await;
        assert!(got == sent, "the bytes differ");
    })
    .unwrap();
}

#[test]
fn small_write_is_sent_before_close_and_errors_are_sticky() {
    on_shards(1, |_| async {
        let (client, server) = pair().await;
        write(&server, b"last").await.unwrap();
        drop(server);
        read_exact(&client, &mut [0; 4]).await;
        while write(&client, b"x").await.is_ok() {}
        assert!(write(&client, b"x").await.is_err());
    })
    .unwrap();
}

#[test]
fn reads_more_concurrent_arrivals_than_provided_buffers() {
    on_shards(1, |_| async {
        let mut ends = Vec::new();
        for index in 0..200 {
            let (client, server) = pair().await;
            // Use sizes around that of an io_uring provided receive buffer.
            let bytes: Bytes = (0..1950 + index).map(|at| (at * index) as u8).collect();
            let mut got = vec![0; bytes.len()];
            let reader = shards::spawn("reader", async move {
                for part in got.chunks_mut(1 + index * 20) {
                    read_exact(&server, part).await;
                }
                got
            });
            ends.push((client, bytes, reader));
        }
        shards::yield_now().await;
        for (client, bytes, _) in &ends {
            assert_eq!(write(client, bytes).await.unwrap(), bytes.len());
        }
        for (_client, bytes, reader) in ends {
            assert!(reader.await.unwrap() == bytes);
        }
    })
    .unwrap();
}

#[test]
fn received_buffer_is_at_least_half_full() {
    on_shards(1, |_| async {
        for len in [1, 1023, 1024, 2047] {
            let (client, server) = pair().await;
            let reader = shards::spawn("reader", async move {
                poll_fn(|cx| server.poll_received(cx)).await.unwrap()
            });
            shards::yield_now().await;
            write(&client, &vec![7; len]).await.unwrap();
            // Only the uring engine has provided buffers.
            if let Some(came) = reader.await.unwrap() {
                assert_eq!(came, vec![7; len]);
                assert!(came.capacity() <= 2 * len, "{} for {len}", came.capacity());
            }
        }
    })
    .unwrap();
}

#[test]
fn sockets_work_without_provided_buffers() {
    const IORING_REGISTER_PBUF_RING: u32 = 22;
    let rejected = std::thread::spawn(|| {
        forbid(
            libc::SYS_io_uring_register,
            Some(IORING_REGISTER_PBUF_RING),
            libc::ENOMEM,
        );
        on_shards(1, |_| async {
            let (client, server) = pair().await;
            let reader = shards::spawn("reader", async move {
                poll_fn(|cx| server.poll_received(cx)).await.unwrap()
            });
            write(&client, b"small").await.unwrap();
            assert_eq!(reader.await.unwrap(), None, "the receive bypassed io_uring");
        })
        .unwrap();
        small_writes_that_fill_socket_are_delivered_without_flush();
        reads_more_concurrent_arrivals_than_provided_buffers();
    });
    rejected.join().unwrap();
}
