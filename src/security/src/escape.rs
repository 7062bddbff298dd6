//! Escaping of untrusted text for terminals and logs.
//!
//! Text from a peer could contain terminal escape sequences, line breaks that forge log lines, or
//! Unicode bidirectional controls that reorder what is displayed. [`one_line`] replaces all of them
//! with JSON-style escapes.

use std::fmt::Write as _;

/// Returns whether a character can control a terminal, start a line, or reorder the text around it.
pub fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Appends a character, escaped as in JSON if it is unsafe.
pub fn push_escaped(out: &mut String, c: char) {
    match c {
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        c if is_unsafe(c) => {
            // Writing to a string does not fail.
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        }
        c => out.push(c),
    }
}

/// Returns the text as one line without unsafe characters.
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        push_escaped(&mut line, character);
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters_and_keeps_other_text() {
        let escaped = one_line("a\n\r\u{1b}[2J\u{7f}\u{9b}\u{2028}\u{202e} é 😀");
        assert_eq!(escaped, r"a\n\r\u001b[2J\u007f\u009b\u2028\u202e é 😀");
    }
}
