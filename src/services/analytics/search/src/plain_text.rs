//! Decides whether a search query is plain text or query syntax.
//!
//! Users often paste text from a record, and its punctuation must not be taken for operators. The
//! query compiler calls [`has_syntax`], and otherwise searches for all words of the text.

/// Returns whether a query has anything that can only be meant as syntax. Other punctuation, as in
/// `it's 10:30 & late` or a URL, occurs in ordinary text.
pub(crate) fn has_syntax(text: &str) -> bool {
    let is_balanced = text.matches('(').count() <= text.matches(')').count();
    !is_balanced || text.contains('"') || text.split_whitespace().any(is_syntax)
}

/// Returns the tokens that a query requires or excludes with `+` or `-`. In a record, they are
/// usually a command's options.
pub(crate) fn signed_tokens(text: &str) -> impl Iterator<Item = &str> {
    let tokens = text.split_whitespace();
    tokens
        .map(|token| token.trim_start_matches('('))
        .filter(|token| is_unary(token))
}

/// Returns whether a token starts with the operator `+` or `-`. A sign before a digit belongs to a
/// number.
fn is_unary(token: &str) -> bool {
    let rest = token.strip_prefix(['+', '-']);
    rest.is_some_and(|rest| rest.starts_with(|c: char| c.is_alphabetic() || c == '(' || c == '"'))
}

/// Returns whether a token is an operator, a condition such as `level:error`, a bound such as `>5`,
/// a wildcard or a boost.
fn is_syntax(token: &str) -> bool {
    let token = token.trim_start_matches('(');
    let is_condition = token.split_once(':').is_some_and(|(field, value)| {
        field.contains(char::is_alphabetic) && !value.is_empty() && !value.starts_with("//")
    });
    let is_bound = token.starts_with(['<', '>']) && token.ends_with(|c: char| c.is_ascii_digit());

    let is_wildcard = token.contains('*') && token.contains(char::is_alphanumeric);
    let has_boost = token
        .match_indices('^')
        .any(|(at, _)| token[at + 1..].starts_with(|c: char| c.is_ascii_digit()));

    matches!(token, "AND" | "OR" | "NOT" | "IN" | "TO" | "*")
        || is_condition
        || is_unary(token)
        || is_bound
        || is_wildcard
        || has_boost
}
