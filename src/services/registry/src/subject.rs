//! Validates the subject names in requests, and maps each subject to the topic whose ACLs apply to
//! it.
//!
//! Confluent's registry has *contexts*, which are namespaces written before a name:
//! `:.staging:orders-value`. The prefix `:.:` is the default context, and `:*:` means all contexts.
//! This registry has only the default context, so it strips those two prefixes and rejects the
//! others.

use crate::error::ApiError;

/// The scope of the global configuration and mode. No subject has this name.
pub(crate) const GLOBAL: &str = "";

const SUBJECT_BYTES_MAX: usize = 1024;
const TOPIC_BYTES_MAX: usize = 249;

/// Removes the qualifier of the default context. Returns `None` for a name in another context.
pub(crate) fn unqualified(name: &str) -> Option<&str> {
    let name = name.strip_prefix(":.:").unwrap_or(name);
    (!name.starts_with(":.")).then_some(name)
}

/// Parses a subject prefix, which may be empty or apply to all contexts.
pub(crate) fn parse_prefix(name: &str) -> Result<&str, ApiError> {
    unqualified(name.strip_prefix(":*:").unwrap_or(name)).ok_or_else(|| {
        ApiError::InvalidSubject("contexts other than the default are not supported".to_owned())
    })
}

/// Parses the name of a subject in a request.
pub(crate) fn parse(name: &str) -> Result<&str, ApiError> {
    let name = parse_prefix(name)?;
    if name.is_empty() || name.len() > SUBJECT_BYTES_MAX || name.contains(char::is_control) {
        return Err(ApiError::InvalidSubject(format!(
            "a name has 1 to {SUBJECT_BYTES_MAX} bytes and no control characters"
        )));
    }
    Ok(name)
}

fn is_topic_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

fn is_topic_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
        && name.len() <= TOPIC_BYTES_MAX
        && name.chars().all(is_topic_character)
}

/// Returns the topic whose ACLs apply to a subject: `orders` for `orders-value` and `orders-key`.
///
/// Several subjects can map to one topic. For example, `a/b` and `a_b` both map to `a_b`. The
/// result is used only for the ACL check, and subjects are stored under their exact names, so such
/// subjects remain distinct.
pub(crate) fn acl_topic(subject: &str) -> String {
    let topic = subject.strip_suffix("-value");
    let topic = topic.or_else(|| subject.strip_suffix("-key"));
    if let Some(topic) = topic.filter(|topic| is_topic_name(topic)) {
        return topic.to_owned();
    }

    // Turn any other subject into a valid topic name.
    let characters = subject.chars().take(TOPIC_BYTES_MAX);
    let replaced = characters.map(|character| {
        if is_topic_character(character) {
            character
        } else {
            '_'
        }
    });
    let topic: String = replaced.collect();
    if is_topic_name(&topic) {
        topic
    } else {
        format!("{topic}_")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_every_subject_to_a_legal_topic() {
        for (subject, topic) in [
            ("orders-value", "orders"),
            ("orders-key-value", "orders-key"),
            ("com.example.Order", "com.example.Order"),
            ("google/protobuf/any.proto", "google_protobuf_any.proto"),
            ("a/b-value", "a_b-value"),
            ("-key", "-key"),
            ("..", ".._"),
            (&"é".repeat(300), &"_".repeat(249)),
        ] {
            assert_eq!(acl_topic(subject), topic);
            assert!(is_topic_name(topic));
        }
    }

    #[test]
    fn rejects_other_contexts_and_malformed_names() {
        assert_eq!(parse(":.:orders"), Ok("orders"));
        assert_eq!(parse_prefix(":*:"), Ok(""));
        for name in [":.test:a", ":.::.test:a", "", "a\n", &"a".repeat(1025)] {
            assert_eq!(parse(name).unwrap_err().error_code(), 42208);
        }
    }
}
