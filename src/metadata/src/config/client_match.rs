//! The patterns with which a client metrics subscription selects clients (KIP-714).
//!
//! Every telemetry request is matched against all subscriptions, and compiling a regular expression
//! is the expensive part of that. The usual patterns, a name or a prefix, are matched without it.
//! The other patterns count as [`REGEX_BYTES`] in the subscriptions' budget, which limits their
//! number.

/// What each regular expression adds to the size of its subscription, in bytes.
pub(crate) const REGEX_BYTES: usize = 8 << 10;

/// A pattern that is a name such as `shop-1`, or a prefix such as `shop-.*`.
#[derive(Clone, Copy, Debug)]
pub struct PlainPattern<'a> {
    text: &'a str,
    is_prefix: bool,
}

impl<'a> PlainPattern<'a> {
    /// Parses a pattern. Returns `None` if it must be compiled as a regular expression.
    pub fn parse(pattern: &'a str) -> Option<Self> {
        let prefix = pattern.strip_suffix(".*");
        let text = prefix.unwrap_or(pattern);
        let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        text.bytes().all(is_literal).then_some(Self {
            text,
            is_prefix: prefix.is_some(),
        })
    }

    /// Returns whether the pattern matches all of `value`, as the regular expression would.
    pub fn matches(self, value: &str) -> bool {
        match value.strip_prefix(self.text) {
            Some(rest) if self.is_prefix => !rest.contains('\n'),
            Some(rest) => rest.is_empty(),
            None => false,
        }
    }
}

/// Counts the regular expressions in `conditions`, which have the form
/// `SELECTOR=PATTERN,SELECTOR=PATTERN`.
pub(crate) fn count_regexes(conditions: &str) -> usize {
    conditions
        .split(',')
        .filter_map(|condition| condition.split_once('='))
        .filter(|(_, pattern)| PlainPattern::parse(pattern).is_none())
        .count()
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use tailwater_group::Matcher;

    use super::*;

    #[test]
    fn plain_patterns_match_like_regular_expressions() {
        for pattern in ["", ".*", "shop", "shop.*", "shop-1_a", "shop-.*"] {
            let plain = PlainPattern::parse(pattern).unwrap();
            for value in [
                "", "shop", "Shop", "a-shop", "shop-1_a", "shop-é", "shop-\n",
            ] {
                let expected = Matcher::compile(pattern).unwrap().poll_match(value);
                let matched = Poll::Ready(plain.matches(value));
                assert_eq!(Ok(matched), expected, "{pattern} on {value}");
            }
        }
        for pattern in ["a|b", "3.7", "a*", "a.*b", "a.*.*", r"a\.*"] {
            assert!(PlainPattern::parse(pattern).is_none(), "{pattern}");
        }
    }
}
