//! Indents and highlights a record's JSON key or value for the console.
//!
//! [`format()`] splits the text into tokens instead of parsing it into a tree, so key order,
//! duplicate keys and number precision are preserved.

use maud::{Html, html};

use super::render::visible;

/// Deeper levels are not indented further, which limits the size of the output.
const INDENT_LEVELS_MAX: usize = 16;
/// The HTML may be this many times as large as the text, plus an allowance for the markup of small
/// documents.
const GROWTH_MAX: usize = 4;
const ALLOWANCE_BYTES: usize = 16 << 10;

/// Returns the formatted text, or `None` if it is not a JSON object or array, or would become too
/// large.
pub(super) fn format(text: &str) -> Option<Html> {
    if !text.trim_start().starts_with(['{', '[']) {
        return None;
    }

    // Validate the text first. The loop below relies on closed strings and balanced brackets.
    serde_json::from_str::<serde::de::IgnoredAny>(text).ok()?;

    let mut out = String::new();
    let bytes_max = text.len() * GROWTH_MAX + ALLOWANCE_BYTES;
    let mut rest = text.trim_start();
    let mut depth = 0_usize;
    let line = |depth: usize| format!("\n{}", "  ".repeat(depth.min(INDENT_LEVELS_MAX)));
    let mut is_after_opening = false;
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        rest = after.trim_start();

        // Choose the token's CSS class and the whitespace around it. An empty object or array stays
        // on one line.
        let is_opening = matches!(token, "{" | "[");
        let mut class = None;
        let piece = match token {
            "{" | "[" => {
                depth += 1;
                if rest.starts_with(['}', ']']) {
                    token.to_owned()
                } else {
                    token.to_owned() + &line(depth)
                }
            }
            "}" | "]" => {
                depth -= 1;
                if is_after_opening {
                    token.to_owned()
                } else {
                    line(depth) + token
                }
            }
            "," => token.to_owned() + &line(depth),
            ":" => ": ".to_owned(),
            _ if token.starts_with('"') => {
                class = Some(if rest.starts_with(':') {
                    "key"
                } else {
                    "string"
                });
                visible(token)
            }
            _ => {
                class = Some("literal");
                token.to_owned()
            }
        };

        let piece =
            html! { @if let Some(class) = class { span.(class) { (piece) } } @else { (piece) } };
        out.push_str(&piece.into_string());
        if out.len() > bytes_max {
            return None;
        }
        is_after_opening = is_opening;
    }
    Some(Html::from_already_escaped(out))
}

/// Returns the length of the first token of valid JSON.
pub(super) fn token_length(text: &str) -> usize {
    // A literal ends at the next delimiter, and a delimiter is a token of one byte.
    if !text.starts_with('"') {
        return text
            .find(|c| "{}[],: \t\r\n".contains(c))
            .unwrap_or(text.len())
            .max(1);
    }

    // A string ends at the first quote that is not escaped.
    let mut length = 1;
    while text.as_bytes()[length] != b'"' {
        length += if text.as_bytes()[length] == b'\\' {
            2
        } else {
            1
        };
    }
    length + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_order_and_precision_and_escapes_markup() {
        let html = format(r#" {"z":12345678901234567890.10,"a\\":[ ],"<b>":"\"é"} "#)
            .unwrap()
            .into_string();
        let text: String = html.split(['<', '>']).step_by(2).collect();
        let expected =
            "{\n  'z': 12345678901234567890.10,\n  'a\\\\': [],\n  '&lt;b&gt;': '\\'é'\n}";
        assert_eq!(text.replace("&quot;", "'"), expected);
    }

    #[test]
    fn rejects_other_text_and_excessive_growth() {
        assert!(
            ["", "1", "{", "[\"a]", "[]]"]
                .into_iter()
                .all(|text| format(text).is_none())
        );
        let deep = "[".repeat(10_000) + &"]".repeat(10_000);
        assert!(format(&deep).is_none());
    }
}
