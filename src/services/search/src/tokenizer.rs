//! Splitting of text into lowercase words, each prefixed with the path of its field.

use tantivy::tokenizer::{Token, TokenStream, Tokenizer};

/// The end of the path in a term, and in the tokenizer's input. No indexed path contains it.
pub(crate) const PATH_END: char = '\0';
/// Longer words are truncated, in records and in queries.
const WORD_CHARS_MAX: usize = 128;

/// A tokenizer that turns `PATH\0Some text` into `PATH\0some` and `PATH\0text`.
#[derive(Clone, Default)]
pub(crate) struct PathTokenizer(Token);

pub(crate) struct PathTokens<'a> {
    path: &'a str,
    rest: &'a str,
    token: &'a mut Token,
}

impl Tokenizer for PathTokenizer {
    type TokenStream<'a> = PathTokens<'a>;

    fn token_stream<'a>(&'a mut self, text: &'a str) -> PathTokens<'a> {
        let (path, rest) = text.split_once(PATH_END).unwrap_or(("", text));
        self.0.reset();
        PathTokens {
            path,
            rest,
            token: &mut self.0,
        }
    }
}

impl TokenStream for PathTokens<'_> {
    fn advance(&mut self) -> bool {
        let text = self.rest.trim_start_matches(|c: char| !c.is_alphanumeric());
        let end = match text.chars().next() {
            None => return false,
            Some(first) if is_han_or_kana(first) => first.len_utf8(),
            Some(_) => text
                .find(|c: char| !c.is_alphanumeric() || is_han_or_kana(c))
                .unwrap_or(text.len()),
        };
        self.rest = &text[end..];
        self.token.position = self.token.position.wrapping_add(1);
        self.token.text.clear();
        self.token.text.push_str(self.path);
        self.token.text.push(PATH_END);
        self.token.text.extend(
            text[..end]
                .chars()
                .take(WORD_CHARS_MAX)
                .flat_map(char::to_lowercase),
        );
        true
    }

    fn token(&self) -> &Token {
        self.token
    }

    fn token_mut(&mut self) -> &mut Token {
        self.token
    }
}

/// These scripts have no spaces, so each character is a token and a word is matched as a phrase.
fn is_han_or_kana(c: char) -> bool {
    matches!(c, '\u{3040}'..='\u{30ff}' | '\u{3400}'..='\u{9fff}' | '\u{20000}'..='\u{3ffff}')
}

/// Returns the terms under which `text` is indexed at `path`.
pub(crate) fn tokenize(path: &str, text: &str) -> Vec<String> {
    let mut terms = Vec::new();
    PathTokens {
        path,
        rest: text,
        token: &mut Token::default(),
    }
    .process(&mut |token| terms.push(token.text.clone()));
    terms
}
