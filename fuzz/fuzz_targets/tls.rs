//! Fuzzes the TLS record layer. A client's data must arrive intact however its records are split,
//! and a corrupted byte must be detected. The first ten bytes select the corrupted byte and the
//! split points.
#![no_main]

use std::io::Write as _;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use rustls::{ClientConfig, ClientConnection, ServerConfig};
use tailwater_security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};
use tailwater_server::fuzzing::TlsRecords;

static BOTH: LazyLock<(Arc<ServerConfig>, Arc<ClientConfig>)> = LazyLock::new(|| {
    let made =
        rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).expect("a certificate");
    let text = |text: String| Keystore::Text(Secret(text));
    let server = ServerTls {
        chain: text(made.cert.pem()),
        key: text(made.signing_key.serialize_pem()),
        key_password: None,
        trust: None,
        client_auth: ClientAuth::None,
        versions: Vec::new(),
        ciphers: Vec::new(),
    };
    let client = ClientTls {
        trust: Some(text(made.cert.pem())),
        ..ClientTls::default()
    };
    (
        server.load().expect("valid TLS"),
        client.load().expect("valid TLS"),
    )
});

/// Passes the client's pending output to the server in pieces. Returns false if either side reports
/// an error.
fn pass(
    client: &mut ClientConnection,
    server: &mut TlsRecords,
    cuts: &mut u64,
    damage: &mut u16,
    text: &mut Vec<u8>,
) -> bool {
    let mut records = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut records).expect("into memory");
    }
    let mut rest = &mut records[..];
    while !rest.is_empty() {
        *cuts = cuts.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let count = 1 + (*cuts >> 33) as usize % [1, 5, 600, 20_000][(*cuts >> 60) as usize % 4];
        let (piece, later) = rest.split_at_mut(count.min(rest.len()));
        rest = later;
        if let Some(byte) = piece.get_mut(usize::from(*damage)) {
            *byte ^= 0x40;
        }
        *damage = damage.saturating_sub(piece.len() as u16);
        let Ok(response) = server.receive(piece, text) else {
            return false;
        };
        let mut response = &response[..];
        while !response.is_empty() {
            client.read_tls(&mut response).expect("out of memory");
            if client.process_new_packets().is_err() {
                return false;
            }
        }
    }
    true
}

fuzz_target!(|input: &[u8]| {
    let Some((head, sent)) = input.split_first_chunk::<10>() else {
        return;
    };
    let [a, b, cuts @ ..] = *head;
    let (mut cuts, mut damage) = (u64::from_le_bytes(cuts), u16::from_le_bytes([a, b]));
    // Leave most inputs uncorrupted.
    let is_damaged = damage < 4000;
    if !is_damaged {
        damage = u16::MAX;
    }
    let (server, client) = &*BOTH;
    let name = "localhost".try_into().expect("a name");
    let mut client = ClientConnection::new(Arc::clone(client), name).expect("valid TLS");
    let mut server = TlsRecords::new(Arc::clone(server));
    let mut text = Vec::new();
    while client.is_handshaking() {
        // If a TLS record's length field was corrupted, the server waits for bytes that never
        // arrive.
        if !client.wants_write() {
            assert!(is_damaged, "handshake stalled without corruption");
            return;
        }
        if !pass(&mut client, &mut server, &mut cuts, &mut damage, &mut text) {
            assert!(is_damaged, "handshake failed without corruption");
            return;
        }
    }
    for piece in sent.chunks(10_000) {
        client.writer().write_all(piece).expect("buffer space");
        if !pass(&mut client, &mut server, &mut cuts, &mut damage, &mut text) {
            assert!(is_damaged, "read failed without corruption");
            break;
        }
    }
    assert!(sent.starts_with(&text), "received data that was not sent");
    assert!(is_damaged || text.len() == sent.len(), "data was lost");
});
