//! The errors of this crate.

/// A failure to compile or run an expression, or to convert its result.
#[derive(Debug, thiserror::Error)]
pub enum JqError {
    /// The expression is invalid at a known position. The message points at it with a `^`.
    #[error(
        "invalid jq expression at line {line}, column {column}: {reason}\n{line_text}\n{}^",
        " ".repeat(.column - 1)
    )]
    Syntax {
        /// The number of the line, from 1.
        line: usize,
        /// The number of the character in the line, from 1.
        column: usize,
        /// The parser's description of the problem.
        reason: String,
        /// The line of the expression.
        line_text: String,
    },
    /// The expression is invalid, and the parser names no position.
    #[error("invalid jq expression `{code}`")]
    Invalid {
        /// The expression.
        code: String,
    },
    /// The expression called `halt`.
    #[error("the expression halted")]
    Halted,
    /// The expression raised an error. It is kept as text, because jq values are not `Send`.
    #[error("{0}")]
    Raised(String),
    /// A `{"base64": ...}` result cannot be decoded.
    #[error("invalid Base64: {0}")]
    InvalidBase64(base64::DecodeError),
    /// A result has a value that JSON lacks.
    #[error("the result is not valid JSON: it may have NaN or an infinity")]
    NotJson,
}
