//! The expiry of messages, by their `ttl` (AMQP 1.0, 3.2.1) and `absolute-expiry-time` (3.2.4).

use tailwater_client::Record;

use super::{EXPIRY_TIME, TTL};

/// A header that the broker adds to every dead letter (KIP-1191).
const DEAD_LETTER_ORIGIN: &str = "__dlq.errors.topic";

/// Returns whether a record's `ttl`, counted from its timestamp, or its `absolute-expiry-time` has
/// passed at the Unix time `now_ms`.
pub(crate) fn is_expired(record: &Record, now_ms: i64) -> bool {
    let end_of_ttl = positive_number(record, TTL.name)
        .filter(|_| record.timestamp >= 0)
        .map(|ttl_ms| record.timestamp.saturating_add(ttl_ms));
    let expiry_time = positive_number(record, EXPIRY_TIME.name);

    let has_passed = |time_ms: Option<i64>| time_ms.is_some_and(|time_ms| time_ms <= now_ms);
    (has_passed(end_of_ttl) || has_passed(expiry_time)) && can_expire(record)
}

/// Returns false for a dead letter, which must stay readable even if its message has expired.
pub(super) fn can_expire(record: &Record) -> bool {
    header(record, DEAD_LETTER_ORIGIN).is_none()
}

/// Returns the number in a header, unless it is 0, which some clients send for "never".
fn positive_number(record: &Record, name: &str) -> Option<i64> {
    let text = str::from_utf8(header(record, name)?).ok()?;
    text.parse().ok().filter(|number| *number > 0)
}

/// Returns the last value of a header.
pub(crate) fn header<'a>(record: &'a Record, name: &str) -> Option<&'a [u8]> {
    let mut headers = record.headers.iter();
    let found = headers.rfind(|header| header.key == name.as_bytes())?;
    found.value.as_deref()
}

#[cfg(test)]
mod tests {
    use tailwater_client::Header;

    use super::*;

    #[test]
    fn message_expires_at_the_earlier_of_its_two_times() {
        let ttl = |value| (TTL.name, value);
        let at = |value| (EXPIRY_TIME.name, value);
        // The record's timestamp is 1,000, and the time is 2,000.
        let rows = [
            (vec![], false),
            (vec![ttl("1000")], true),
            (vec![ttl("1001")], false),
            (vec![at("2000")], true),
            (vec![at("2001")], false),
            (vec![ttl("1"), at("9000")], true),
            (vec![ttl("9000"), at("1")], true),
            (vec![ttl("0"), at("0")], false),
            (vec![ttl("soon"), at("-1")], false),
            (vec![ttl("9223372036854775807")], false),
            (vec![ttl("1"), (DEAD_LETTER_ORIGIN, "jobs")], false),
        ];
        for (headers, expected) in rows {
            let mut record = Record {
                timestamp: 1000,
                ..Record::default()
            };
            for &(name, value) in &headers {
                record.headers.push(Header {
                    key: name.into(),
                    value: Some(value.into()),
                });
            }
            assert_eq!(is_expired(&record, 2000), expected, "{headers:?}");
        }
    }
}
