//! The errors of parsing `ssl.principal.mapping.rules`.

use super::pattern::DEPTH_MAX;

/// A mapping rule that is malformed, or whose result could differ from Java's.
#[derive(Debug, thiserror::Error)]
#[error("ssl.principal.mapping.rules: {reason} at `{rest}`")]
pub struct MappingError {
    pub(super) reason: RuleError,
    /// The text of the rules, from the invalid one on.
    pub(super) rest: String,
}

/// The reason why one rule is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("expected DEFAULT or RULE:PATTERN/REPLACEMENT/[LU]")]
    Syntax,
    #[error("expected a comma after the rule")]
    MissingComma,
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Replacement(#[from] ReplacementError),
}

/// The reason why a rule's pattern is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum PatternError {
    #[error("the pattern has an unmatched `)`")]
    UnmatchedParenthesis,
    #[error("the pattern is invalid or too large")]
    NotCompiled,
    #[error("the pattern ends unexpectedly")]
    UnexpectedEnd,
    #[error("the pattern lacks a `{0}`")]
    MissingDelimiter(char),
    #[error("the pattern has an invalid `{{n,m}}`")]
    InvalidRepetition,
    #[error("the group name `{0}` is invalid or repeated")]
    InvalidGroupName(String),
    #[error("the pattern has an invalid character range")]
    InvalidRange,
    #[error("the pattern has an invalid `\\{0}` escape")]
    InvalidEscape(char),
    #[error("the pattern uses {0}, which is not supported")]
    Unsupported(Construct),
}

/// A construct of Java's patterns that has no exact translation.
#[derive(Debug, thiserror::Error)]
pub(super) enum Construct {
    #[error("a possessive or misplaced `{0}`")]
    MisplacedQuantifier(char),
    #[error("a repeated group that can be empty")]
    RepeatedEmptyGroup,
    #[error("a capturing group inside a repeated group of fixed length")]
    CaptureInRepeatedGroup,
    #[error("more than {DEPTH_MAX} nested groups")]
    DeepNesting,
    #[error("lookaround or an atomic group")]
    Lookaround,
    #[error("the flag `{0}`")]
    Flag(char),
    #[error("a nested character class or `&&`")]
    NestedClass,
    #[error("`\\{0}`")]
    Escape(char),
    #[error("`\\p{{{0}}}`")]
    Property(String),
    #[error("`\\p{{{0}}}` with `(?i)`")]
    PropertyIgnoringCase(String),
}

/// The reason why a rule's replacement is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplacementError {
    #[error("a literal `$` in the replacement must be written `\\$`")]
    UnescapedDollar,
    #[error("the replacement ends with a backslash")]
    TrailingBackslash,
    #[error("the replacement has an unclosed `${{`")]
    UnclosedName,
    #[error("a group number in the replacement is too large")]
    GroupNumberTooLarge,
    #[error("the replacement refers to the missing group {0}")]
    MissingGroup(usize),
    #[error("the replacement refers to the missing group {0}")]
    MissingNamedGroup(String),
    #[error("the replacement refers to the missing group after `\\$`")]
    MissingGroupAfterEscape,
}
