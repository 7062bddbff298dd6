use super::*;

fn cursor(offsets: &[i64], is_confirmed: bool) -> Cursor {
    let position = Position {
        topic_id: 1,
        offsets: offsets.to_vec(),
    };
    Cursor::new(position, is_confirmed)
}

fn chunk(offsets: &[i64], next_offset: i64, record_bytes: usize) -> Chunk {
    let record = |at: &i64| (*at, Bytes::from(format!("{at:record_bytes$}")));
    Chunk {
        partition: 0,
        next_offset,
        records: offsets.iter().map(record).collect(),
        bytes: 0,
    }
}

#[test]
fn resuming_at_any_event_yields_exactly_the_rest() {
    let chunk = chunk(&[2, 3, 7], 9, 1);
    let events = cursor(&[0, 5], true).advance(&chunk);
    assert_eq!(events.len(), 3);
    assert!(events[2].position.ends_with(".9.5"));
    for sent in 1..events.len() {
        let position = events[sent - 1].position.parse().expect("a valid position");
        assert_eq!(Cursor::new(position, false).advance(&chunk), events[sent..]);
    }
}

#[test]
fn range_without_records_moves_the_position() {
    let events = cursor(&[4], true).advance(&chunk(&[2], 9, 1));
    assert!(matches!(&events[..], [Event { position, record: None }] if position.ends_with(".9")));
}

#[test]
fn large_chunk_is_taken_in_parts() {
    let mut cursor = cursor(&[0], true);
    let events = cursor.advance(&chunk(&[0, 1, 2], 3, BATCH_BYTES / 2));
    assert_eq!((events.len(), cursor.position.offsets[0]), (2, 2));
}

#[test]
fn added_partition_and_unconfirmed_offset_need_a_fallback() {
    let mut ring = Ring::default();
    ring.start(0, 5);
    assert!(cursor(&[8], true).next_source(&ring).is_none());
    let source = cursor(&[8], false).next_source(&ring);
    assert!(matches!(source, Some(Source::Fallback(0))));
    ring.start(1, 3);
    let mut cursor = cursor(&[5], true);
    assert!(matches!(
        cursor.next_source(&ring),
        Some(Source::Fallback(1))
    ));
    assert_eq!(cursor.position.offsets, [5, 0]);
}

/// Returns a ring whose partitions each have a chunk from offset 10 to 20.
fn ring(partition_count: usize) -> Ring {
    let mut ring = Ring::default();
    for partition in 0..partition_count {
        ring.start(partition, 10);
        ring.push(Chunk {
            partition,
            ..chunk(&[], 20, 0)
        });
    }
    ring
}

fn describe(source: Option<Source>) -> String {
    match source {
        Some(Source::Ring(chunk)) => format!("ring {}", chunk.partition),
        Some(Source::Fallback(partition)) => format!("fetch {partition}"),
        Some(Source::Located) => "located".to_owned(),
        None => "wait".to_owned(),
    }
}

#[test]
fn chooses_the_source_of_each_partition_in_rotation() {
    #[rustfmt::skip]
    let rows: &[(usize, &[i64], bool, &str)] = &[
        // The ring's partitions, the position, whether it is confirmed, and three choices in a row.
        (0, &[5],          false, "wait, wait, wait"),
        (1, &[9],          true,  "fetch 0, fetch 0, fetch 0"),
        (1, &[10],         false, "ring 0, ring 0, ring 0"),
        (1, &[19],         true,  "ring 0, ring 0, ring 0"),
        (1, &[20],         false, "wait, wait, wait"),
        (1, &[21],         true,  "wait, wait, wait"),
        (1, &[21],         false, "fetch 0, fetch 0, fetch 0"),
        (1, &[20, 5],      false, "wait, wait, wait"),
        (2, &[10, 10],     true,  "ring 0, ring 1, ring 0"),
        (2, &[0, 10],      true,  "fetch 0, ring 1, fetch 0"),
        (2, &[20, 10],     true,  "ring 1, ring 1, ring 1"),
        (2, &[10],         true,  "ring 0, fetch 1, ring 0"),
        (3, &[10, 20, 10], true,  "ring 0, ring 2, ring 0"),
    ];
    for &(partition_count, offsets, is_confirmed, expected) in rows {
        let ring = ring(partition_count);
        let mut cursor = cursor(offsets, is_confirmed);
        let choices = [(); 3].map(|()| describe(cursor.next_source(&ring)));
        assert_eq!(choices.join(", "), expected, "{offsets:?}");
    }
}

#[test]
fn unlocated_partition_starts_at_the_end_of_the_ring() {
    let mut cursor = cursor(&[20, 0], true);
    cursor.unlocated = vec![1];
    assert_eq!(describe(cursor.next_source(&ring(1))), "wait");
    assert_eq!(cursor.unlocated, [1]);

    assert_eq!(describe(cursor.next_source(&ring(2))), "located");
    assert_eq!(cursor.position.offsets, [20, 20]);
    assert_eq!(describe(cursor.next_source(&ring(2))), "wait");
}

/// The chunk has records at the offsets 2, 3 and 7, and ends at 9.
#[test]
fn each_event_has_the_position_of_the_next_record() {
    #[rustfmt::skip]
    let rows = [
        // The subscriber's offset, the size of a record, and each record with the offset after it.
        (0, 1,               "2>3 3>7 7>9"),
        (2, 1,               "2>3 3>7 7>9"),
        (3, 1,               "3>7 7>9"),
        (4, 1,               "7>9"),
        (7, 1,               "7>9"),
        (8, 1,               ">9"),
        (0, BATCH_BYTES,     "2>3"),
        (3, 2 * BATCH_BYTES, "3>7"),
    ];
    for (offset, record_bytes, expected) in rows {
        let events = cursor(&[offset], true).advance(&chunk(&[2, 3, 7], 9, record_bytes));
        let described = events.iter().map(|event| {
            let record = str::from_utf8(event.record.as_deref().unwrap_or_default()).unwrap();
            let position: Position = event.position.parse().unwrap();
            format!("{}>{}", record.trim(), position.offsets[0])
        });
        assert_eq!(
            Vec::from_iter(described).join(" "),
            expected,
            "offset {offset}"
        );
    }
}
