//! Selects the topics and groups that a link copies from another cluster, by a pattern such as
//! `orders,payments` or `logs-.*`.

use std::str::FromStr;

use regex::bytes::{Regex, RegexBuilder};

use crate::check_topic_name;

/// The limits on an expression's text and compiled size. Without Unicode classes, they also bound
/// the time to compile it.
const TEXT_BYTES_MAX: usize = 16 << 10;
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// A regular expression that must match a whole name. Commas also separate alternatives, unless the
/// expression contains braces.
#[derive(Debug, Clone)]
pub struct Pattern {
    text: String,
    whole: Regex,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

/// The reason why text is not a [`Pattern`].
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternError {
    /// The text exceeds the length limit.
    #[error("the pattern is longer than {TEXT_BYTES_MAX} bytes")]
    TooLong,
    /// The text is not a regular expression, or is too large when compiled.
    #[error("{0}\nuse '.*' to match all names")]
    Invalid(regex::Error),
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(PatternError::TooLong);
        }

        // Inside braces, as in `a{1,3}`, a comma is part of the expression.
        let text = if text.contains('{') {
            text.to_owned()
        } else {
            text.replace(',', "|")
        };

        // Compile the expression on its own first. Otherwise unbalanced parentheses, as in `a)|(b`,
        // could escape the anchors.
        let compile = |text: &str| {
            RegexBuilder::new(text)
                .unicode(false)
                .size_limit(COMPILED_BYTES_MAX)
                .build()
        };
        let whole = compile(&text).and_then(|_| compile(&format!("^(?:{text})$")));
        let whole = whole.map_err(PatternError::Invalid)?;
        Ok(Self { text, whole })
    }
}

impl Pattern {
    /// Returns whether the whole of `name` matches.
    pub fn matches(&self, name: &str) -> bool {
        self.whole.is_match(name.as_bytes())
    }

    /// Returns the alternatives that are literal topic names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.text
            .split('|')
            .filter(|name| check_topic_name(name).is_ok() && self.matches(name))
    }

    /// Returns the expression.
    pub fn text(&self) -> &str {
        &self.text
    }
}
