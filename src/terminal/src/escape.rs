//! Messages that may contain untrusted text.

use std::io::Write as _;

pub use tailwater_security::escape::one_line;

/// Prints a message to standard error. Continuation lines are prefixed so that they cannot be
/// mistaken for separate messages.
pub fn print_notice(message: &str) {
    let lines: Vec<String> = message.lines().map(one_line).collect();

    // Ignore a failed write, such as to a closed pipe. It must not change the command's result.
    _ = writeln!(std::io::stderr(), "{}", lines.join("\n  | "));
}

/// Like `eprintln!`, for messages that may contain untrusted text.
#[macro_export]
macro_rules! notice {
    ($($arguments:tt)*) => {
        $crate::print_notice(&format!($($arguments)*))
    };
}
