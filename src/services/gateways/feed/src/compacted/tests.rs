use super::*;

/// Returns the header of a batch that has `count` records between the offsets `base` and `last`.
fn batch(base: i64, last: i64, count: i32) -> Vec<u8> {
    let mut header = vec![0; 61];
    header[..8].copy_from_slice(&base.to_be_bytes());
    header[8..12].copy_from_slice(&49_i32.to_be_bytes());
    header[23..27].copy_from_slice(&((last - base) as i32).to_be_bytes());
    header[57..].copy_from_slice(&count.to_be_bytes());
    header
}

/// Each row scans the offsets from 10 to 30.
#[test]
fn finds_missing_and_incomplete_batches() {
    #[rustfmt::skip]
    let rows = [
        // The batches, the compacted ranges, and the offset at which the scan continues.
        (vec![],                                          "[]",               10),
        (vec![batch(10, 19, 10)],                         "[]",               20),
        (vec![batch(5, 19, 15)],                          "[]",               20),
        (vec![batch(10, 19, 10), batch(20, 20, 1)],       "[]",               21),
        (vec![batch(15, 19, 5)],                          "[10..15]",         20),
        (vec![batch(10, 19, 9)],                          "[10..20]",         20),
        (vec![batch(10, 19, 0)],                          "[10..20]",         20),
        (vec![batch(5, 19, 1)],                           "[10..20]",         20),
        (vec![batch(12, 14, 3), batch(20, 24, 5)],        "[10..12, 15..20]", 25),
        (vec![batch(10, 29, 20), batch(40, 49, 1)],       "[]",               30),
        (vec![batch(10, 19, 10), vec![0; 60]],            "[]",               20),
    ];
    for (row, (batches, compacted, next)) in rows.into_iter().enumerate() {
        let mut offsets = 10..30;
        let found = scan_headers(&batches.concat(), &mut offsets).unwrap();
        assert_eq!(format!("{found:?}"), compacted, "row {row}");
        assert_eq!(offsets.start, next, "row {row}");
    }
    assert_eq!(
        scan_headers(&batch(i64::MAX, i64::MAX, 1), &mut (10..30)),
        None
    );
}
