use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;
use tonic::Code;

use super::*;
use crate::messages::{Header, ProduceRequest, Record};

proptest! {
    #[test]
    fn damaged_streams_do_not_panic(damage: Vec<(usize, u8)>, count in 1..5_usize) {
        let record = Record { headers: vec![Header::default()], ..Record::default() };
        let request = ProduceRequest { topic: "t".into(), records: vec![record; 3] };
        let mut bytes = frame(&vec![request; count]);
        prop_assert_eq!(fuzz(&bytes), 3 * count);
        for (index, byte) in damage.into_iter().take(4) {
            let index = index % bytes.len();
            bytes[index] = byte;
            fuzz(&bytes);
        }
    }
}

const BYTES_MAX: usize = 64;

fn prefixed(flag: u8, payload: &[u8]) -> Vec<u8> {
    [&[flag][..], &(payload.len() as u32).to_be_bytes(), payload].concat()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Reads a unary request whose body arrives in pieces of `chunk_bytes`. Returns the message's size.
async fn read_unary(encoding: &str, body: &[u8], chunk_bytes: usize) -> Result<usize, Code> {
    let chunks = body
        .chunks(chunk_bytes)
        .map(|chunk| Ok::<_, Infallible>(chunk.to_vec()));
    let body = Body::from_stream(stream::iter(Vec::from_iter(chunks)));
    let request = Request::builder()
        .header("grpc-encoding", encoding)
        .body(body)
        .unwrap();

    let reader = MessageReader::new(request, None).map_err(|status| status.code())?;
    let message = reader
        .only(BYTES_MAX)
        .await
        .map_err(|status| status.code())?;
    Ok(message.len())
}

/// "Length-Prefixed-Message" in gRPC's PROTOCOL-HTTP2.md, and its compression specification.
#[tokio::test]
async fn request_is_one_length_prefixed_message() {
    let rows = [
        ("identity", prefixed(0, b""), Ok(0)),
        ("identity", prefixed(0, &[7; BYTES_MAX]), Ok(BYTES_MAX)),
        ("gzip", prefixed(0, b"abc"), Ok(3)),
        ("gzip", prefixed(1, &gzip(b"")), Ok(0)),
        ("gzip", prefixed(1, &gzip(&[7; BYTES_MAX])), Ok(BYTES_MAX)),
        (
            "gzip",
            prefixed(1, &[gzip(b"ab"), gzip(b"c")].concat()),
            Ok(3),
        ),
        // The limit applies to the declared size, and to the size after decompression.
        (
            "identity",
            prefixed(0, &[7; BYTES_MAX + 1]),
            Err(Code::ResourceExhausted),
        ),
        (
            "identity",
            vec![0, 0xff, 0xff, 0xff, 0xff],
            Err(Code::ResourceExhausted),
        ),
        (
            "gzip",
            prefixed(1, &gzip(&[7; BYTES_MAX + 1])),
            Err(Code::ResourceExhausted),
        ),
        ("snappy", prefixed(0, b""), Err(Code::Unimplemented)),
        ("identity", prefixed(1, &gzip(b"")), Err(Code::Internal)),
        ("gzip", prefixed(2, b""), Err(Code::Internal)),
        (
            "gzip",
            prefixed(1, b"this is not gzip data"),
            Err(Code::Internal),
        ),
        (
            "gzip",
            prefixed(1, &gzip(b"abc")[..15]),
            Err(Code::Internal),
        ),
        ("identity", vec![0, 0, 0, 0], Err(Code::Internal)),
        ("identity", vec![0, 0, 0, 0, 2, 7], Err(Code::Internal)),
    ];
    for (index, (encoding, body, expected)) in rows.into_iter().enumerate() {
        for chunk_bytes in [1, 3, usize::MAX] {
            assert_eq!(
                read_unary(encoding, &body, chunk_bytes).await,
                expected,
                "row {index}"
            );
        }
    }

    assert!(read_unary("identity", b"", 1).await.is_err());
    assert!(
        read_unary("identity", &prefixed(0, b"").repeat(2), 1)
            .await
            .is_err()
    );
}

/// "Responses" in PROTOCOL-HTTP2.md: the status is always in the trailers, after the messages.
#[tokio::test]
async fn response_ends_at_its_first_error() {
    let data = |text: &'static str| Ok(Bytes::from(text));
    let rows = [
        (vec![], "", "0"),
        (vec![data("a"), data("b")], "ab", "0"),
        (vec![Err(Status::not_found("é\n"))], "", "5"),
        (vec![data("a"), Err(shutting_down()), data("b")], "a", "14"),
    ];
    for (messages, bytes, status) in rows {
        let body = respond(stream::iter(messages))
            .into_body()
            .collect()
            .await
            .unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], status);
        assert_eq!(body.to_bytes(), bytes);
    }
}
