//! Checks of a request's arguments. They fail with status 400.

use std::fmt::Display;
use std::ops::RangeInclusive;

use super::error::ApiError;

const GROUP_ID_CHARS_MAX: usize = 1024;
/// Kafka's limit.
const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Checks the length of a group's ID.
pub fn check_group_id(group: &str) -> Result<(), ApiError> {
    check_range(
        "the group ID's length",
        group.chars().count(),
        1..=GROUP_ID_CHARS_MAX,
    )
}

/// Checks that Kafka allows this name.
pub fn check_topic_name(name: &str) -> Result<(), ApiError> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if matches!(name, "" | "." | "..")
        || name.len() > TOPIC_NAME_BYTES_MAX
        || !name.bytes().all(is_legal)
    {
        return Err(ApiError::bad_request(
            "a topic name has 1 to 249 ASCII letters, digits, '.', '_' or '-', and is not '.' or \
             '..'",
        ));
    }
    Ok(())
}

/// Checks a value, or an optional value if it is present.
pub fn check_range<T: PartialOrd + Display>(
    name: &str,
    value: impl Into<Option<T>>,
    range: RangeInclusive<T>,
) -> Result<(), ApiError> {
    match value.into() {
        Some(value) if !range.contains(&value) => Err(ApiError::bad_request(format!(
            "{name} is {value}, but must be from {} to {}",
            range.start(),
            range.end()
        ))),
        _ => Ok(()),
    }
}
