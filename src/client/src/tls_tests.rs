use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection};

use crate::tls::{Tls, Transport};
use crate::{Stream, block_on};

const RECORD_SIZES: [usize; 5] = [100, 16_384, 3_000, 16_384, 500];
const ROUNDS: usize = 10;

/// A server that sends all its records as soon as the handshake ends.
struct Server(ServerConnection, VecDeque<u8>);

impl Stream for Server {
    async fn send(&mut self, mut bytes: &[u8], _: Duration) -> io::Result<()> {
        self.0.read_tls(&mut bytes)?;
        self.0.process_new_packets().unwrap();
        while self.0.write_tls(&mut self.1)? > 0 {}
        Ok(())
    }

    async fn receive(&mut self, into: &mut [u8], _: Duration) -> io::Result<usize> {
        self.1.read(into)
    }
}

#[test]
#[allow(deprecated, reason = "any provider will do")]
fn records_of_mixed_sizes_may_arrive_together() {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let key = identity.signing_key.serialize_der().try_into().unwrap();
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key);
    let mut server = ServerConnection::new(Arc::new(server.unwrap())).unwrap();
    server.set_buffer_limit(None);
    for size in RECORD_SIZES.repeat(ROUNDS) {
        server.writer().write_all(&vec![7; size]).unwrap();
    }

    let tls = block_on(Tls::open(
        Server(server, VecDeque::new()),
        Arc::new(client),
        "localhost",
        Duration::MAX,
    ));
    let mut transport = Transport::Tls(Box::new(tls.unwrap()));
    let mut total = 0;
    while let count @ 1.. = block_on(transport.receive(&mut [0; 4096], Duration::MAX)).unwrap() {
        total += count;
    }
    assert_eq!(total, ROUNDS * RECORD_SIZES.iter().sum::<usize>());
}
