//! Patterns of the names of schemas, tables and columns.

use regex::{Regex, RegexBuilder};

/// The limit on the compiled size of one regular expression.
const REGEX_BYTES_MAX: usize = 1 << 20;

/// The reason why a rule of a capture is invalid.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RuleError {
    /// A regular expression cannot be compiled.
    #[error("invalid regular expression {expression}: {reason}")]
    Regex {
        /// The expression.
        expression: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A mask has the wrong form.
    #[error(
        "invalid mask {0}: expected SCHEMA.TABLE.COLUMN=RULE, where RULE is hash:SECRET, \
         stars:LENGTH or truncate:LENGTH"
    )]
    Mask(String),
    /// A replacement refers to a group that its regular expression lacks.
    #[error("the replacement {replacement} refers to a group that {expression} does not have")]
    Group {
        /// The replacement.
        replacement: String,
        /// The regular expression.
        expression: String,
    },
}

/// Returns whether an entry of a list can match other names than itself.
#[must_use]
pub fn is_pattern(entry: &str) -> bool {
    entry.contains('*') || between_slashes(entry).is_some()
}

/// Checks an entry of a list.
///
/// # Errors
/// It is an invalid regular expression.
pub fn check_pattern(entry: &str) -> Result<(), RuleError> {
    Pattern::new(entry).map(drop)
}

fn between_slashes(entry: &str) -> Option<&str> {
    entry.strip_prefix('/')?.strip_suffix('/')
}

/// Compiles a regular expression that must match a whole name.
pub(super) fn whole_name_regex(expression: &str, ignores_case: bool) -> Result<Regex, RuleError> {
    let compile = |text: &str| {
        RegexBuilder::new(text)
            .case_insensitive(ignores_case)
            .dot_matches_new_line(true)
            .size_limit(REGEX_BYTES_MAX)
            .build()
    };

    // Compile the expression by itself first, because `a)|(b` would escape from the anchors.
    let anchored = compile(expression).and_then(|_| compile(&format!("^(?:{expression})$")));
    anchored.map_err(|error| {
        // A syntax error is a drawing of several lines, the last of which has the reason.
        let message = error.to_string();
        let last_line = message.lines().last().unwrap_or_default();
        RuleError::Regex {
            expression: expression.to_owned(),
            reason: last_line.trim_start_matches("error: ").to_owned(),
        }
    })
}

/// One compiled entry of a list.
#[derive(Debug, Clone)]
pub enum Pattern {
    /// An exact name.
    Name(String),
    /// An entry with `*`, or between slashes.
    Regex(Regex),
}

impl Pattern {
    pub(super) fn new(entry: &str) -> Result<Self, RuleError> {
        Self::compile(entry, false)
    }

    /// Compiles an entry that excludes or masks columns. With `*` it ignores case, so that
    /// `*.email` also hides a column `Email`.
    ///
    /// # Errors
    /// It is an invalid regular expression.
    pub fn hiding(entry: &str) -> Result<Self, RuleError> {
        Self::compile(entry, true)
    }

    fn compile(entry: &str, ignores_case: bool) -> Result<Self, RuleError> {
        if let Some(expression) = between_slashes(entry) {
            return Ok(Self::Regex(whole_name_regex(expression, true)?));
        }
        if !entry.contains('*') {
            return Ok(Self::Name(entry.to_owned()));
        }

        let parts: Vec<String> = entry.split('*').map(regex::escape).collect();
        Ok(Self::Regex(whole_name_regex(
            &parts.join(".*"),
            ignores_case,
        )?))
    }

    /// Returns whether the entry matches the whole of `name`.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => own == name,
            Self::Regex(regex) => regex.is_match(name),
        }
    }

    /// Returns the only name that matches, if the entry is not a pattern.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Name(name) => Some(name),
            Self::Regex(_) => None,
        }
    }
}

/// A compiled list.
#[derive(Debug, Clone)]
pub(super) struct PatternList(pub(super) Vec<Pattern>);

impl PatternList {
    pub(super) fn new(entries: &[String]) -> Result<Self, RuleError> {
        let patterns = entries.iter().map(|entry| Pattern::new(entry));
        Ok(Self(patterns.collect::<Result<_, _>>()?))
    }

    pub(super) fn hiding(entries: &[String]) -> Result<Self, RuleError> {
        let patterns = entries.iter().map(|entry| Pattern::hiding(entry));
        Ok(Self(patterns.collect::<Result<_, _>>()?))
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| pattern.matches(name))
    }

    /// Returns whether an include list lets a name pass. An empty list lets all names pass.
    pub(super) fn includes(&self, name: &str) -> bool {
        self.0.is_empty() || self.matches(name)
    }

    /// Returns the entries that are not patterns.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(Pattern::name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(entry: &str, name: &str) -> bool {
        Pattern::new(entry).unwrap().matches(name)
    }

    #[test]
    fn star_is_the_only_wildcard() {
        assert!(matches("public.*", "public.orders"));
        assert!(matches("a$b.*", "a$b.c"));
        assert!(!matches("public.*", "publications.orders"));
        assert!(!matches("public.orders", "public.Orders"));
    }

    #[test]
    fn regular_expression_matches_the_whole_name_in_any_case() {
        assert!(matches(r"/public\.(a|b)_\d+/", "Public.A_12"));
        assert!(!matches("/a|b/", "ab"));
        assert!(Pattern::new("/a)|(b/").is_err());
    }
}
