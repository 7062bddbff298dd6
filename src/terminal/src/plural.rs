//! Counts with a noun in the right number.

use std::fmt::Display;

/// Formats a count and a regular noun, given in the singular: `1 record`, `2 batches`.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = match count.as_str() {
        "1" => "",
        _ if noun.ends_with("ch") || noun.ends_with('x') => "es",
        _ => "s",
    };
    format!("{count} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(counted(0, "record"), "0 records");
        assert_eq!(counted(1, "record"), "1 record");
        assert_eq!(counted(11, "WAL batch"), "11 WAL batches");
        assert_eq!(counted(2, "index"), "2 indexes");
    }
}
