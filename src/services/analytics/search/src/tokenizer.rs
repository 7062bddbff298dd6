//! Splits text into normalized words, in the same way for indexed records and for search queries.
//!
//! Each word becomes a *term* of the index, prefixed with its *path*: the dotted name of the
//! record's field, which is empty for a search of all fields.
//!
//! A word is a run of grapheme clusters (UAX #29) that begin with a letter or digit. The standard's
//! own words are not used, because they keep `example.com` and `order_id` in one piece.

use tantivy::tokenizer::{Language, Stemmer, TextAnalyzer, Token, TokenStream, Tokenizer};
use unicode_normalization::UnicodeNormalization;
use unicode_segmentation::UnicodeSegmentation;

/// The end of the path in a term, and in the tokenizer's input. No indexed path contains it.
pub(crate) const PATH_END: char = '\0';
/// Longer words are truncated, in records and in queries.
const WORD_CHARS_MAX: usize = 128;

/// A tokenizer that turns `PATH\0Some text` into `PATH\0some` and `PATH\0text`.
#[derive(Clone, Default)]
pub(crate) struct PathTokenizer {
    /// Whether the terms are only the words, without `PATH\0`.
    omits_path: bool,
    token: Token,
}

pub(crate) struct PathTokens<'a> {
    prefix: &'a str,
    rest: &'a str,
    token: &'a mut Token,
}

impl Tokenizer for PathTokenizer {
    type TokenStream<'a> = PathTokens<'a>;

    fn token_stream<'a>(&'a mut self, text: &'a str) -> PathTokens<'a> {
        let (prefix, rest) = text.split_at(text.find(PATH_END).map_or(0, |end| end + 1));
        self.token.reset();
        PathTokens {
            prefix: if self.omits_path { "" } else { prefix },
            rest,
            token: &mut self.token,
        }
    }
}

impl TokenStream for PathTokens<'_> {
    fn advance(&mut self) -> bool {
        let text = self.rest.trim_start_matches(|c: char| !c.is_alphanumeric());
        if text.is_empty() {
            return false;
        }
        let word;
        (word, self.rest) = text.split_at(word_bytes(text));
        self.token.position = self.token.position.wrapping_add(1);
        self.prefix.clone_into(&mut self.token.text);
        push_normalized(&mut self.token.text, word);
        true
    }

    fn token(&self) -> &Token {
        self.token
    }

    fn token_mut(&mut self) -> &mut Token {
        self.token
    }
}

/// Returns the length of the word at the start of `text`, which begins with a letter or digit.
fn word_bytes(text: &str) -> usize {
    // Most words are ASCII and end at an ASCII character, which needs no segmentation.
    let ascii = text.bytes().take_while(u8::is_ascii_alphanumeric).count();
    if text.as_bytes().get(ascii).is_none_or(u8::is_ascii) {
        return ascii;
    }

    let is_unspaced = text.starts_with(is_in_unspaced_script);
    let mut clusters = text.grapheme_indices(true).skip(1);
    let end = clusters.find(|(_, cluster)| {
        is_unspaced
            || cluster.starts_with(|c: char| !c.is_alphanumeric() || is_in_unspaced_script(c))
    });
    end.map_or(text.len(), |(at, _)| at)
}

/// Returns whether a character is Thai, Lao, Myanmar, Khmer, kana or Han. These scripts have no
/// spaces, so each cluster is a token and a word is matched as a phrase.
fn is_in_unspaced_script(c: char) -> bool {
    matches!(c,
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}'
        | '\u{3040}'..='\u{30ff}' | '\u{ff66}'..='\u{ff9f}'
        | '\u{3400}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{20000}'..='\u{3ffff}')
}

/// Appends a word in NFKC (UAX #15), in lower case and without diacritics. Marks that are vowels in
/// their scripts remain.
fn push_normalized(term: &mut String, word: &str) {
    if word.is_ascii() {
        return term.extend(
            word.chars()
                .take(WORD_CHARS_MAX)
                .map(|c| c.to_ascii_lowercase()),
        );
    }

    // The combining diacritical marks, and the vowel points of Hebrew and Arabic.
    let is_diacritic =
        |c| matches!(c, '\u{300}'..='\u{36f}' | '\u{591}'..='\u{5bd}' | '\u{64b}'..='\u{652}');
    let decomposed = word.chars().take(4 * WORD_CHARS_MAX).nfkd();
    let composed = decomposed.filter(|c| !is_diacritic(*c)).nfc();
    // Going through upper case makes ß equal to ss, and ς to σ.
    let folded = composed
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase);

    // Unicode does not decompose letters with a stroke.
    let without_stroke = |c| match c {
        'đ' => 'd',
        'ħ' => 'h',
        'ł' => 'l',
        'ø' => 'o',
        'ŧ' => 't',
        other => other,
    };
    term.extend(folded.map(without_stroke).take(WORD_CHARS_MAX));
}

/// Returns the analyzer that turns `PATH\0Some texts` into the English stems `some` and `text`.
pub(crate) fn stem_analyzer() -> TextAnalyzer {
    let words = PathTokenizer {
        omits_path: true,
        ..PathTokenizer::default()
    };
    TextAnalyzer::builder(words)
        .filter(Stemmer::new(Language::English))
        .build()
}

fn terms(mut analyzer: TextAnalyzer, path: &str, text: &str) -> Vec<String> {
    let input = format!("{path}{PATH_END}{text}");
    let mut terms = Vec::new();
    let mut tokens = analyzer.token_stream(&input);
    tokens.process(&mut |token| terms.push(token.text.clone()));
    terms
}

/// Returns the terms under which `text` is indexed at `path`.
pub(crate) fn tokenize(path: &str, text: &str) -> Vec<String> {
    terms(PathTokenizer::default().into(), path, text)
}

/// Returns the stems of the words in `text`.
pub(crate) fn stems(text: &str) -> Vec<String> {
    terms(stem_analyzer(), "", text)
}
