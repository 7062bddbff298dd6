//! Parses the value of `sasl.jaas.config`, for both the broker's listeners and the client commands.
//! The syntax is `MODULE FLAG (NAME=VALUE)*;`, as in:
//!
//! ```text
//!   org.apache.kafka.common.security.plain.PlainLoginModule required username="a" password="b";
//! ```
//!
//! Tokens follow `java.io.StreamTokenizer` as Kafka configures it. The text contains passwords, so
//! errors quote none of it.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// A login module with its options.
pub struct LoginModule {
    /// The Java class name.
    pub class: String,
    /// The options by name. If a name is repeated, the last value wins.
    pub options: BTreeMap<String, String>,
}

/// A syntax error in `sasl.jaas.config`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant's message describes it")]
pub enum JaasError {
    #[error("expected the class name of a login module")]
    MissingClass,
    #[error("expected required, requisite, sufficient or optional after the login module")]
    MissingFlag,
    #[error("expected NAME=\"VALUE\": quote values that contain punctuation")]
    InvalidOptionName,
    #[error("expected NAME=\"VALUE\": quote values that do not begin with a letter")]
    InvalidOptionValue,
    #[error("expected a semicolon at the end")]
    MissingSemicolon,
    #[error("expected one login module, but there is more after the semicolon")]
    TrailingText,
}

/// Parses a value with exactly one login module, as Kafka requires.
///
/// # Errors
/// The text has a syntax error.
pub fn parse(text: &str) -> Result<LoginModule, JaasError> {
    const FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];
    let mut tokens = Tokens(text.chars().peekable());

    // Read the module's class and its control flag.
    let Some(Token::Text(class)) = tokens.next() else {
        return Err(JaasError::MissingClass);
    };
    match tokens.next() {
        Some(Token::Text(flag)) if FLAGS.contains(&&*flag.to_lowercase()) => {}
        _ => return Err(JaasError::MissingFlag),
    }

    // Read the options up to the semicolon.
    let mut options = BTreeMap::new();
    loop {
        let name = match tokens.next() {
            Some(Token::Symbol(';')) => break,
            Some(Token::Text(name)) => name,
            Some(_) => return Err(JaasError::InvalidOptionName),
            None => return Err(JaasError::MissingSemicolon),
        };
        let (Some(Token::Symbol('=')), Some(Token::Text(value))) = (tokens.next(), tokens.next())
        else {
            return Err(JaasError::InvalidOptionValue);
        };
        options.insert(name, value);
    }

    match tokens.next() {
        None => Ok(LoginModule { class, options }),
        Some(_) => Err(JaasError::TrailingText),
    }
}

/// Quotes an option value so that [`parse`] and Kafka read it back unchanged.
pub fn quote(value: &str) -> String {
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}

enum Token {
    /// A word or a quoted string.
    Text(String),
    /// Any other character. This includes a leading digit: Java reads it as a number, which is
    /// never valid in a JAAS entry.
    Symbol(char),
}

struct Tokens<'a>(Peekable<Chars<'a>>);

fn starts_word(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || c == '$' || c >= '\u{a0}'
}

fn continues_word(c: &char) -> bool {
    starts_word(*c) || c.is_ascii_digit() || matches!(c, '.' | '-')
}

fn is_within_line(c: &char) -> bool {
    !matches!(c, '\n' | '\r')
}

impl Iterator for Tokens<'_> {
    type Item = Token;

    fn next(&mut self) -> Option<Token> {
        loop {
            match self.0.next()? {
                '\0'..=' ' => {}
                '/' => self.skip_comment(),
                quote @ ('"' | '\'') => return Some(Token::Text(self.quoted(quote))),
                first if starts_word(first) => {
                    let rest = std::iter::from_fn(|| self.0.next_if(continues_word));
                    return Some(Token::Text(std::iter::once(first).chain(rest).collect()));
                }
                other => return Some(Token::Symbol(other)),
            }
        }
    }
}

impl Tokens<'_> {
    /// Skips the rest of a comment. Even a single slash begins a line comment.
    fn skip_comment(&mut self) {
        if self.0.next_if_eq(&'*').is_none() {
            while self.0.next_if(is_within_line).is_some() {}
            return;
        }
        while let Some(c) = self.0.next() {
            if c == '*' && self.0.next_if_eq(&'/').is_some() {
                return;
            }
        }
    }

    /// Reads a string up to its closing quote or the end of the line.
    fn quoted(&mut self, quote: char) -> String {
        let mut text = String::new();
        while let Some(c) = self.0.next_if(is_within_line).filter(|c| *c != quote) {
            text.extend(if c == '\\' { self.escape() } else { Some(c) });
        }
        text
    }

    /// Reads the escape sequence that follows a backslash.
    fn escape(&mut self) -> Option<char> {
        Some(match self.0.next()? {
            'a' => '\u{7}',
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\u{b}',
            first @ '0'..='7' => {
                // An octal escape, whose value is at most \377.
                let more = if first <= '3' { 2 } else { 1 };
                let rest = (0..more).map_while(|_| self.0.next_if(|c| c.is_digit(8)));
                let digits: String = std::iter::once(first).chain(rest).collect();
                char::from(u8::from_str_radix(&digits, 8).ok()?)
            }
            other => other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(options: &str) -> Result<String, JaasError> {
        let mut module = parse(&format!("a.b.Module Required {options}"))?;
        Ok(module.options.remove("password").unwrap_or_default())
    }

    #[test]
    fn values_are_tokenized_as_by_kafka() {
        for (options, expected) in [
            (r#"password="a b;c=d";"#, "a b;c=d"),
            (r#"password = 'a"b' ;"#, "a\"b"),
            (r#""password"="a\"b\\c\td\q";"#, "a\"b\\c\tdq"),
            (r#"password="\101\7\477";"#, "A\u{7}'7"),
            ("password=_a-1.b$ä;", "_a-1.b$ä"),
            ("password=a password=b;", "b"),
            ("/* password=a **/ password=b; // password=c", "b"),
            ("password=a/b\n;", "a"),
            ("password=\"/* a // b\n;", "/* a // b"),
            (r#"password="";"#, ""),
        ] {
            assert_eq!(password(options).as_deref(), Ok(expected), "{options}");
        }
    }

    #[test]
    fn values_that_kafka_rejects_are_rejected() {
        for options in [
            "password=a",
            "password=1a;",
            "password=-a;",
            "password=a@b;",
            "password=;",
            "password;",
            "password=\"a;",
            "; other.Module required;",
        ] {
            assert!(password(options).is_err(), "{options}");
        }
        assert!(parse("").is_err() && parse("Module password=a;").is_err());
    }

    #[test]
    fn quoted_values_round_trip() {
        let value = "a\"b\\n\n'; ä";
        assert_eq!(
            password(&format!("password={};", quote(value))).as_deref(),
            Ok(value)
        );
    }
}
