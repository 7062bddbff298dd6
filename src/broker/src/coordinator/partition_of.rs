//! Maps a group or transactional ID to its coordinator partition with Java's string hash, as Kafka
//! does.

/// Computes Java's `String.hashCode`, which iterates over UTF-16 code units.
fn java_hash(text: &str) -> i32 {
    text.encode_utf16().fold(0_i32, |hash, unit| {
        hash.wrapping_mul(31).wrapping_add(i32::from(unit))
    })
}

/// Returns the coordinator partition of `id`. Like Kafka's `Utils.abs`, maps `i32::MIN` to 0.
pub(crate) fn partition_of(id: &str, partitions: i32) -> i32 {
    assert!(partitions > 0, "a topic has partitions");
    java_hash(id).checked_abs().unwrap_or(0) % partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_assignment_matches_kafka() {
        // The expected values come from Java.
        assert_eq!(java_hash(""), 0);
        assert_eq!(java_hash("a"), 97);
        assert_eq!(java_hash("console-consumer"), -648_006_740);
        assert_eq!(java_hash("polygenelubricants"), i32::MIN);
        assert_eq!(java_hash("\u{1f600}"), 1_772_899);
        assert_eq!(partition_of("polygenelubricants", 50), 0);
        assert_eq!(partition_of("a", 50), 47);
    }
}
