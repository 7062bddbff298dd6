//! Tests of a peer that has shut down its write side and does not read.

use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::{self as shards, Listener};

use super::sockets::ANY_PORT;
use super::support::on_shards;

#[test]
fn write_to_half_closed_peer_waits_without_spinning() {
    on_shards(1, |_| async {
        let listener = Listener::bind(ANY_PORT).unwrap();
        let peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let server = listener.accept().await.unwrap().into_stream().unwrap();
        peer.shutdown(std::net::Shutdown::Write).unwrap();
        let bytes = [Bytes::from(vec![0; 1 << 20])];
        let mut polls = 0;
        let write = std::future::poll_fn(|cx| {
            polls += 1;
            while server
                .poll_write_vectored(cx, &bytes)
                .map(Result::unwrap)
                .is_ready()
            {}
            std::task::Poll::<()>::Pending
        });
        let waited = shards::timeout(Duration::from_millis(100), write).await;
        assert!(waited.is_err());
        // Expect one initial poll and one for the timeout. The kernel may free buffer space once or
        // twice.
        assert!(polls < 10, "{polls} polls while the socket was full");
    })
    .unwrap();
}
