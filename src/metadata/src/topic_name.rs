//! Kafka's rules for topic names.

use crate::MetadataError;

/// The maximum length of a topic name.
const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Validates a topic name by Kafka's rules.
///
/// # Errors
/// `InvalidTopic`, with Kafka's message.
pub fn check_topic_name(name: &str) -> Result<(), MetadataError> {
    let fault = if name.is_empty() {
        "the empty string is not allowed".to_owned()
    } else if name == "." || name == ".." {
        format!("'{name}' is not allowed")
    } else if name.encode_utf16().count() > TOPIC_NAME_BYTES_MAX {
        format!(
            "the length of '{name}' is longer than the max allowed length {TOPIC_NAME_BYTES_MAX}"
        )
    } else if !name.bytes().all(is_legal) {
        format!(
            "'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' \
             and '-'"
        )
    } else {
        return Ok(());
    };
    Err(MetadataError::InvalidTopic(format!(
        "Topic name is invalid: {fault}"
    )))
}

fn is_legal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')
}

/// Returns a key that is equal for colliding names. Kafka treats '.' and '_' as the same, because
/// its metric names do.
pub(crate) fn collision_key(name: &str) -> String {
    name.replace('.', "_")
}

/// Returns whether two names have the same [`collision_key`], without allocating.
pub(crate) fn collide(first: &str, second: &str) -> bool {
    let key = |byte| if byte == b'.' { b'_' } else { byte };
    first.len() == second.len() && first.bytes().map(key).eq(second.bytes().map(key))
}

/// Returns whether `name` contains a character that can cause a collision.
pub(crate) fn can_collide(name: &str) -> bool {
    name.contains(['.', '_'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_topic_names_like_kafka() {
        for good in ["a", "A-b_c.9", "...", &"x".repeat(249)] {
            check_topic_name(good).unwrap();
        }
        let message = |name: &str| check_topic_name(name).unwrap_err().to_string();
        assert_eq!(
            message(""),
            "Topic name is invalid: the empty string is not allowed"
        );
        assert_eq!(message("."), "Topic name is invalid: '.' is not allowed");
        assert_eq!(message(".."), "Topic name is invalid: '..' is not allowed");
        assert!(message(&"x".repeat(250)).ends_with("is longer than the max allowed length 249"));
        for bad in ["a b", "ä", "a/b", "a\0"] {
            assert!(message(bad).contains("contains one or more characters other than"));
        }
    }

    #[test]
    fn dots_and_underscores_collide() {
        assert_eq!(collision_key("a.b_c"), collision_key("a_b.c"));
        assert_ne!(collision_key("a.b"), collision_key("a-b"));
        assert!(collide("a.b_c", "a_b.c") && !collide("a.b", "a-b"));
    }
}
