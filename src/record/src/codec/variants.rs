//! Tests every codec format variant in `testdata/codec-variants.txt`: each variant accepted from
//! producers must be readable by every client, and variants already in a log must stay readable.

use std::ops::Range;

use super::{Codec, Decompressor, Limits, Origin};
use crate::builder::{BatchBuilder, NewRecord};
use crate::crc::computed_crc;
use crate::error::{ErrorKind, RecordError};
use crate::header::{BatchHeader, HEADER_BYTES, LENGTH_PREFIX_BYTES};
use crate::stream::RecordStream;
use crate::validate::{ValidationRules, validate};
use crate::workspace::Workspace;

/// The positions of the fields of a batch header that depend on the payload.
const LENGTH_FIELD: Range<usize> = 8..12;
const CRC_FIELD: Range<usize> = 17..21;
/// The low byte of the attributes, which holds the codec.
const CODEC_BYTE: usize = 22;

/// What this crate does with a variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Accepted,
    /// Rejected from a producer, but readable from a log.
    LogOnly,
    Rejected,
}

impl Outcome {
    fn parse(text: &str) -> Self {
        match text {
            "accepted" => Self::Accepted,
            "log-only" => Self::LogOnly,
            "rejected" => Self::Rejected,
            _ => panic!("unknown outcome: {text}"),
        }
    }
}

/// A row of the table.
struct Variant {
    codec: Codec,
    name: &'static str,
    /// The initials of the implementations that accept the variant: Kafka, the Java client,
    /// librdkafka, franz-go and aiokafka. `KJLFA` means all of them.
    readers: &'static str,
    /// What this crate must do with the variant.
    outcome: Outcome,
    payload: Vec<u8>,
}

fn variants() -> impl Iterator<Item = Variant> {
    let table = include_str!("../../testdata/codec-variants.txt");
    let rows = table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    rows.map(|row| {
        let columns: Vec<&str> = row.split(" |").map(str::trim).collect();
        let [codec, name, readers, outcome, bytes] = columns[..] else {
            panic!("expected five columns: {row}");
        };
        let digits = bytes.as_bytes().chunks(2);
        let byte = |digits| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
        Variant {
            codec: Codec::ALL
                .into_iter()
                .find(|known| known.name() == codec)
                .unwrap(),
            name,
            readers,
            outcome: Outcome::parse(outcome),
            payload: digits.map(byte).collect(),
        }
    })
}

/// Returns a batch of one record, `k`=`v`, whose compressed records section is `payload`.
fn batch(codec: Codec, payload: &[u8]) -> Vec<u8> {
    let record = NewRecord {
        key: Some(b"k"),
        value: Some(b"v"),
        ..NewRecord::default()
    };
    let mut batch = BatchBuilder::new().record(record).build()[..HEADER_BYTES].to_vec();
    batch.extend_from_slice(payload);
    let length = (batch.len() - LENGTH_PREFIX_BYTES) as i32;
    batch[LENGTH_FIELD].copy_from_slice(&length.to_be_bytes());
    batch[CODEC_BYTE] = codec.id();
    let crc = computed_crc(&batch).unwrap();
    batch[CRC_FIELD].copy_from_slice(&crc.to_be_bytes());
    batch
}

fn read_from_log(batch: &[u8]) -> Result<(), RecordError> {
    let header = BatchHeader::parse(batch).unwrap();
    let mut workspace = Workspace::new();
    let mut stream = RecordStream::new(batch, &header, &Limits::default(), &mut workspace)?;
    let record = stream.next()?.unwrap();
    assert_eq!(
        (record.key, record.value),
        (Some(&b"k"[..]), Some(&b"v"[..]))
    );
    assert!(stream.next()?.is_none());
    Ok(())
}

/// Checks that each variant of `codec` has the outcome that the table gives.
fn check(codec: Codec) {
    let mut accepted = 0;
    let mut rejected = 0;
    for variant in variants().filter(|variant| variant.codec == codec) {
        let name = variant.name;
        let batch = batch(codec, &variant.payload);
        let mut workspace = Workspace::new();
        let produced = validate(&batch, &ValidationRules::default(), 0, &mut workspace);
        let stored = read_from_log(&batch);
        let outcome = match (&produced, &stored) {
            (Ok(_), Ok(())) => Outcome::Accepted,
            (Err(error), Ok(())) if error.kind() == ErrorKind::InvalidRecord => Outcome::LogOnly,
            (Err(error), Err(_)) if error.kind() == ErrorKind::InvalidRecord => Outcome::Rejected,
            _ => panic!("{codec}, {name}: {produced:?} from a producer, {stored:?} from a log"),
        };
        match outcome {
            Outcome::Accepted => accepted += 1,
            Outcome::LogOnly => {}
            Outcome::Rejected => rejected += 1,
        }
        assert_eq!(
            outcome, variant.outcome,
            "{codec}, {name}: {produced:?} from a producer, {stored:?} from a log"
        );
        assert!(
            produced.is_err() || variant.readers == "KJLFA",
            "{codec}, {name}: accepted although not all clients can read it"
        );
    }

    // Make sure that the table has both accepted and rejected variants of this codec.
    assert!(
        accepted >= 4 && rejected >= 10,
        "{codec}: {accepted} accepted, {rejected} rejected"
    );
}

#[test]
fn accepted_gzip_variants_are_readable_by_all_clients() {
    check(Codec::Gzip);
}

#[test]
fn accepted_snappy_variants_are_readable_by_all_clients() {
    check(Codec::Snappy);
}

#[test]
fn accepted_lz4_variants_are_readable_by_all_clients() {
    check(Codec::Lz4);
}

#[test]
fn accepted_zstd_variants_are_readable_by_all_clients() {
    check(Codec::Zstd);
}

#[test]
fn own_encoder_output_passes_producer_checks() {
    let bytes = vec![b'x'; 300_000];
    for codec in Codec::ALL {
        let mut compressed = Vec::new();
        let mut workspace = Workspace::new();
        super::compress(
            super::Compression::of(codec),
            &bytes,
            &mut compressed,
            &mut workspace,
        );
        let limits = Limits::default();
        let mut from = Decompressor::new(
            codec,
            &compressed,
            Origin::Producer,
            &limits,
            &mut workspace,
        )
        .unwrap();
        let mut read = 0;
        while let len @ 1.. = from.fill().unwrap().len() {
            read += len;
            from.consume(len);
        }
        assert_eq!(read, bytes.len(), "{codec}");
    }
}
