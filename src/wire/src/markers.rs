//! Decoding of WriteTxnMarkers requests, which a transaction coordinator sends to partition leaders
//! to commit or abort a transaction.
//!
//! Version 2 adds the transaction version. The nodes of a cluster send each other version 1, with a
//! [private tagged field](FENCING_TAG) in each marker. That field carries the transaction version,
//! and the values that let a leader reject an outdated marker.

use bytes::{BufMut, Bytes};
use tailwater_codec::kafka::{LengthEncoding, Reader, Write};
use tailwater_record::TxnMarker;

use crate::error::WireError;
use crate::fields::read_str;
use crate::header::RequestHeader;
use crate::prevalidate;
use kafka_protocol::protocol::StrBytes;

/// The first WriteTxnMarkers version that includes the client's `transaction.version`.
const TRANSACTION_VERSION_FROM: i16 = 2;

/// The tag of a marker's private field in version 1: the transaction version (`i8`),
/// [`TxnMarker::decision_end`] (`i64`) and [`WritableTxnMarker::leader_epochs`] (a compact array of
/// `i32`).
pub const FENCING_TAG: u16 = 10_000;

/// Encodes the value of the field with [`FENCING_TAG`].
pub fn encode_fencing(marker: &TxnMarker, leader_epochs: &[i32]) -> Bytes {
    let mut out = Vec::new();
    out.put_i8(marker.transaction_version);
    out.put_i64(marker.decision_end);
    out.put_array(
        LengthEncoding::Compact,
        leader_epochs.iter().copied(),
        Vec::put_i32,
    );
    out.into()
}

/// A WriteTxnMarkers request, versions 1 and 2.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteTxnMarkersRequest {
    /// The markers to write, in request order.
    pub markers: Vec<WritableTxnMarker>,
}

/// One marker of a WriteTxnMarkers request, with its partitions.
#[derive(Debug, Clone, PartialEq)]
pub struct WritableTxnMarker {
    /// The marker. Its transaction version is 0 in a client's version 1 request.
    pub marker: TxnMarker,
    /// The topic names and partition indexes to write the marker to.
    pub topics: Vec<(StrBytes, Vec<i32>)>,
    /// The leader epoch that another node knows for each partition, in order. Empty in a client's
    /// request. The length is not validated.
    pub leader_epochs: Vec<i32>,
}

/// Prevalidates and decodes a WriteTxnMarkers request body.
pub(crate) fn write_txn_markers(
    header: &RequestHeader,
    body: Bytes,
) -> Result<WriteTxnMarkersRequest, WireError> {
    let body = prevalidate::check(header.api, header.version, body)?;
    let lengths = LengthEncoding::Compact;
    // Prevalidation has already checked the counts and limited the decoded size. The `count` calls
    // therefore need only a minimum of 1 byte per element, and charge 0 bytes of memory.
    let mut reader = Reader::new(&body);
    let count = reader.count(lengths, 1, 0)?;
    let mut markers = Vec::with_capacity(count);
    for _ in 0..count {
        markers.push(read_marker(&mut reader, header.version, &body)?);
    }
    Ok(WriteTxnMarkersRequest { markers })
}

/// Reads one marker with its partitions. `body` must be the buffer being read.
fn read_marker(
    reader: &mut Reader<'_>,
    version: i16,
    body: &Bytes,
) -> Result<WritableTxnMarker, WireError> {
    let lengths = LengthEncoding::Compact;
    let producer_id = reader.i64()?;
    let producer_epoch = reader.i16()?;
    let commits = reader.i8()? != 0;

    let mut topics = Vec::new();
    for _ in 0..reader.count(lengths, 1, 0)? {
        let name = read_str(reader, lengths, body)?;
        let mut partitions = Vec::new();
        for _ in 0..reader.count(lengths, size_of::<i32>(), 0)? {
            partitions.push(reader.i32()?);
        }
        reader.skip_tagged(lengths)?;
        topics.push((name, partitions));
    }

    let coordinator_epoch = reader.i32()?;
    let transaction_version = if version >= TRANSACTION_VERSION_FROM {
        reader.i8()?
    } else {
        0
    };
    let mut marker = TxnMarker {
        producer_id,
        producer_epoch,
        commits,
        coordinator_epoch,
        transaction_version,
        decision_end: 0,
    };

    // A marker from another node has the private field that `encode_fencing` wrote.
    let mut leader_epochs = Vec::new();
    reader.tagged(|reader, tag| {
        if tag != u32::from(FENCING_TAG) {
            return Ok(false);
        }
        marker.transaction_version = reader.i8()?;
        marker.decision_end = reader.i64()?;
        leader_epochs = reader.array(lengths, size_of::<i32>(), Reader::i32)?;
        Ok(true)
    })?;

    Ok(WritableTxnMarker {
        marker,
        topics,
        leader_epochs,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ApiKey;
    use crate::testing::header;

    #[test]
    fn decodes_versions_1_and_2() {
        for version in [1, 2] {
            let mut body = vec![
                2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 3, 1, 2, 2, b't', 2, 0, 0, 0, 5, 0,
            ];
            body.extend([0, 0, 0, 9]);
            body.extend(vec![2; usize::from(version == 2)]);
            body.extend([0, 0]);
            let header = header(ApiKey::WriteTxnMarkers, version);
            let read = write_txn_markers(&header, body.into()).unwrap();
            let WritableTxnMarker { marker, topics, .. } = &read.markers[0];
            assert_eq!((marker.producer_id, marker.producer_epoch), (7, 3));
            assert_eq!(*topics, [(StrBytes::from_static_str("t"), vec![5])]);
            assert_eq!((marker.commits, marker.coordinator_epoch), (true, 9));
            assert_eq!(marker.transaction_version, if version == 2 { 2 } else { 0 });
        }
    }
}
