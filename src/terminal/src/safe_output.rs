//! Output that is safe to show on a terminal and to paste into a shell.

use std::io::{self, IsTerminal as _, Write};

use tailwater_security::escape::push_escaped;

/// A writer that escapes control characters, except line feeds and tabs, if its output is a
/// terminal. Files and pipes get the exact bytes. JSON stays valid and keeps its value.
pub struct TerminalSafe<W> {
    out: W,
    is_terminal: bool,
}

impl<W: Write> TerminalSafe<W> {
    /// Wraps a writer. Its output is escaped only if `is_terminal`.
    pub fn new(out: W, is_terminal: bool) -> Self {
        Self { out, is_terminal }
    }

    /// Wraps a writer that leads to standard output.
    pub fn stdout(out: W) -> Self {
        Self::new(out, io::stdout().is_terminal())
    }

    /// Writes bytes that the user chose, without escaping them.
    pub fn write_trusted(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)
    }
}

impl<W: Write> Write for TerminalSafe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }

        // Escape control characters, and bytes that are not valid UTF-8.
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c {
                    '\n' | '\t' => text.push(c),
                    c => push_escaped(&mut text, c),
                }
            }
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }

        self.out.write_all(text.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Returns whether every shell reads the name as one literal argument, quoted or not, and not as an
/// option.
///
/// Callers omit names that fail this check instead of quoting them, because the right quoting
/// depends on the shell and on what the user has already typed.
pub fn is_shell_word(name: &str) -> bool {
    name.starts_with(|c: char| c.is_alphanumeric() || "._".contains(c))
        && name
            .chars()
            .all(|c| c.is_alphanumeric() || "._-+/:=@".contains(c))
}

/// Returns a name for a suggested command, or a placeholder if pasting it would be unsafe.
pub fn shell_word(name: &str) -> &str {
    if is_shell_word(name) { name } else { "NAME" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_for_a_terminal_only() {
        let written = |is_terminal| {
            let mut out = TerminalSafe::new(Vec::new(), is_terminal);
            // The last two parts together are the control character U+009B.
            for part in [&b"a\tb\x1b]0;x\x07\r\n"[..], b"\xc2", b"\x9b"] {
                out.write_all(part).unwrap();
            }
            out.out
        };
        assert_eq!(written(false), b"a\tb\x1b]0;x\x07\r\n\xc2\x9b");
        assert_eq!(written(true), b"a\tb\\u001b]0;x\\u0007\\r\n\\xc2\\x9b");
    }

    #[test]
    fn suggests_only_names_that_no_shell_interprets() {
        for name in ["orders.v1-eu", "_schemas", "team/app:1", "größe"] {
            assert_eq!(shell_word(name), name);
        }
        for name in [
            "", "x$(y)", "x`y`", "a b", "a;b", "a'", "a*", "~", "=ls", "-y", "a\u{b}b", "a!",
        ] {
            assert_eq!(shell_word(name), "NAME");
        }
    }
}
