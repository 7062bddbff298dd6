//! Limits on `.proto` text, checked without recursion before the recursive parser sees it.
//!
//! [`sanitize`] splits the text into comments, strings, words and symbols, and copies all but the
//! comments. It tracks just enough syntax to limit nesting, the length of names, and the constructs
//! that the parser copies many times.

use std::fmt::Write;

use tailwater_schema_format::{SCHEMA_BYTES_MAX, SchemaError, check_limit};

use crate::invalid_schema;
use crate::prepare::FULL_NAME_BYTES_MAX;

/// Maximum nesting of brackets. The parser itself allows about 30 levels of messages, as protoc
/// does.
pub(crate) const NESTING_MAX: usize = 40;
/// Maximum number of dots in a name. Each part of an option's name is a level of nesting.
const NAME_DOTS_MAX: usize = 40;

pub(crate) fn editions_error() -> SchemaError {
    invalid_schema("Protobuf editions are not supported; use syntax \"proto2\" or \"proto3\"")
}

/// Checks the limits, and returns the text in ASCII and without comments, with its line numbers
/// intact.
///
/// Multi-byte characters in strings become octal escapes, because the parser's lexer recurses on
/// runs of such characters.
pub(crate) fn sanitize(text: &str) -> Result<String, SchemaError> {
    let mut scanner = Scanner::default();
    let mut rest = text.trim_start_matches('\u{feff}');
    while let Some(first) = rest.chars().next() {
        // Process one token, and find its length. A block comment is reduced to a space and its
        // line breaks.
        let length = if first == '#' || rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if let Some(comment) = rest.strip_prefix("/*") {
            let end = comment
                .find("*/")
                .ok_or_else(|| scanner.error("unterminated comment"))?;
            scanner.output.push(' ');
            scanner.output.extend(comment[..end].matches('\n'));
            end + 4
        } else if first == '"' || first == '\'' {
            scanner.string(rest.as_bytes())?
        } else if is_word(first) {
            let word = &rest[..rest.find(|c| !is_word(c)).unwrap_or(rest.len())];
            scanner.word(word)?;
            word.len()
        } else {
            scanner.symbol(first)?;
            1
        };
        rest = &rest[length..];
    }

    if scanner.has_words {
        Ok(scanner.output)
    } else {
        Err(invalid_schema("the schema is empty"))
    }
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// The state of the pass over the text.
#[derive(Default)]
struct Scanner {
    output: String,
    has_words: bool,
    /// The closing brackets that are expected, innermost last.
    brackets: Vec<char>,
    /// The number of dots since the last separator.
    name_dots: usize,
    /// The length of the last dotted name. It is limited because the parser copies the name after
    /// `extend` to each field of that block.
    name_bytes: usize,
    is_after_dot: bool,
    /// The `extensions` statement that is being scanned.
    extensions: Option<ExtensionsStatement>,
    /// The total size of the options that the parser will copy. For `extensions 1, 2, 3 [options];`
    /// it gives each of the three ranges its own copy.
    copied_option_bytes: usize,
}

/// A statement such as `extensions 1 to 9, 20 [options];`.
struct ExtensionsStatement {
    /// The number of open brackets at the keyword.
    depth: usize,
    /// The number of commas between its ranges so far.
    commas: usize,
    /// The position in the output at which its options start.
    options_start: Option<usize>,
}

impl Scanner {
    fn error(&self, reason: &str) -> SchemaError {
        invalid_schema(format!(
            "line {}: {reason}",
            self.output.matches('\n').count() + 1
        ))
    }

    fn word(&mut self, word: &str) -> Result<(), SchemaError> {
        if word == "edition" && !self.has_words {
            return Err(editions_error());
        }

        if word == "extensions" && self.extensions.is_none() {
            let depth = self.brackets.len();
            self.extensions = Some(ExtensionsStatement {
                depth,
                commas: 0,
                options_start: None,
            });
        }

        // A word starts a new name unless it follows a dot.
        if !std::mem::take(&mut self.is_after_dot) {
            self.name_bytes = 0;
        }
        self.name_bytes += word.len();
        self.has_words = true;
        self.output.push_str(word);
        check_limit(
            "the length of a full name",
            self.name_bytes,
            FULL_NAME_BYTES_MAX,
        )
    }

    fn symbol(&mut self, symbol: char) -> Result<(), SchemaError> {
        self.track_extensions(symbol)?;
        match symbol {
            '{' => self.brackets.push('}'),
            '[' => self.brackets.push(']'),
            '(' => self.brackets.push(')'),
            '<' => self.brackets.push('>'),
            '}' | ']' | ')' | '>' if self.brackets.last() == Some(&symbol) => {
                self.brackets.pop();
            }
            '.' => self.name_dots += 1,
            '=' | ';' | ',' | ':' | '-' | '+' | '/' | ' ' | '\t'..='\r' => {}
            _ => return Err(self.error(&format!("unexpected character {symbol:?}"))),
        }

        if symbol == '.' {
            // In `optional .a.B`, the keyword is not part of the name.
            if !self.output.ends_with(is_word) && self.name_dots == 1 {
                self.name_bytes = 0;
            }
            self.is_after_dot = true;
        }
        if matches!(symbol, '=' | ';' | ',' | ':' | '{') {
            self.name_dots = 0;
        }

        self.output.push(symbol);
        check_limit(
            "the number of dots in a name",
            self.name_dots,
            NAME_DOTS_MAX,
        )?;
        check_limit(
            "the schema's nesting depth",
            self.brackets.len(),
            NESTING_MAX,
        )
    }

    /// Follows the current `extensions` statement, and limits the option bytes that the parser will
    /// copy.
    fn track_extensions(&mut self, symbol: char) -> Result<(), SchemaError> {
        let depth = self.brackets.len();
        let Some(statement) = self
            .extensions
            .as_mut()
            .filter(|statement| statement.depth == depth)
        else {
            return Ok(());
        };
        match symbol {
            ',' => statement.commas += 1,
            '[' => statement.options_start = Some(self.output.len()),
            // The statement ends. Only a semicolon completes a real `extensions` statement; after
            // the other symbols, the word was just a name.
            ';' | '{' | '}' | ']' | ')' | '>' => {
                let option_bytes = statement
                    .options_start
                    .map_or(0, |start| self.output.len() - start);
                if symbol == ';' {
                    self.copied_option_bytes += statement.commas * option_bytes;
                }
                self.extensions = None;
            }
            _ => {}
        }
        let what = "the size of the options of extension ranges in bytes";
        check_limit(what, self.copied_option_bytes, SCHEMA_BYTES_MAX)
    }

    /// Copies the string literal at the start of `text`, and returns its length.
    fn string(&mut self, text: &[u8]) -> Result<usize, SchemaError> {
        let quote = text[0];
        self.output.push(quote.into());
        let mut at = 1;
        loop {
            match text.get(at) {
                None | Some(b'\n' | 0) => return Err(self.error("unterminated string")),
                Some(b'\\') => {
                    if !is_escape(&text[at + 1..]) {
                        return Err(self.error("invalid escape in a string"));
                    }
                    at += 1;
                    self.output.extend(['\\', text[at].into()]);
                }
                Some(&byte) if byte.is_ascii() => {
                    self.output.push(byte.into());
                    if byte == quote {
                        return Ok(at + 1);
                    }
                }
                // Write each byte of a multi-byte character as an octal escape.
                Some(byte) => _ = write!(self.output, "\\{byte:03o}"),
            }
            at += 1;
        }
    }
}

/// Tells whether `text`, which follows a backslash, starts with a valid escape.
fn is_escape(text: &[u8]) -> bool {
    let hex_digits = match text.first() {
        Some(b'x' | b'X') => 1,
        Some(b'u') => 4,
        Some(b'U') => 8,
        Some(byte) => return b"abfnrtv?\\'\"01234567".contains(byte),
        None => return false,
    };
    text.get(1..=hex_digits)
        .is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
}
