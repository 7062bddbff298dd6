//! The reasons for rejecting a subscription's regular expression.

use regex_automata::hybrid::BuildError;

use super::translate::{FOLDED_CLASSES_MAX, UNICODE_CLASSES_MAX};

/// Why an expression cannot be compiled. A variant's text is the offending part of the expression.
#[derive(Debug, thiserror::Error)]
pub(super) enum PatternError {
    #[error(
        "expression is too large: more than {FOLDED_CLASSES_MAX} case-insensitive Unicode classes"
    )]
    TooManyFoldedClasses,
    #[error("expression is too large: more than {UNICODE_CLASSES_MAX} Unicode classes")]
    TooManyUnicodeClasses,
    #[error("expression is too large")]
    ProgramTooLarge,
    #[error("invalid character class range")]
    InvalidClassRange,
    #[error("invalid nested repetition operator: `{0}`")]
    NestedRepetition(String),
    #[error("invalid repetition count: `{0}`")]
    InvalidRepetitionCount(String),
    #[error("trailing backslash at end of expression: ``")]
    TrailingBackslash,
    #[error("invalid escape sequence: `\\{0}`")]
    InvalidEscape(char),
    #[error("invalid or unsupported Perl syntax: `(?{0}`")]
    UnsupportedPerlSyntax(String),
    #[error("missing closing ]")]
    UnclosedClass,
    #[error("missing closing )")]
    UnclosedGroup,
    #[error("{}", syntax_reason(.0))]
    Syntax(Box<regex_syntax::Error>),
    #[error("{0}")]
    Dfa(Box<BuildError>),
}

/// Returns the last line of the parser's message, which has the reason. The lines before it quote
/// the translated expression, which the client did not write.
fn syntax_reason(error: &regex_syntax::Error) -> String {
    let text = error.to_string();
    let last = text.lines().last().unwrap_or_default();
    last.trim_start_matches("error: ").to_owned()
}
