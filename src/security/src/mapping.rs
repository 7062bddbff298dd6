//! `ssl.principal.mapping.rules`: from a certificate's distinguished name to a principal name
//! (KIP-371).
//!
//! [`Mapping::parse`] compiles the rules at startup, and [`Mapping::name_of`] applies the first
//! matching rule when a client authenticates with a certificate. For example,
//! `RULE:^CN=(.*?),OU=.*$/$1/L` maps `CN=Alice,OU=dev` to `alice`.
//!
//! A rule gives the same name as Kafka's `SslPrincipalMapper`, or is rejected at startup.
//! `testdata/mapping.jsonl` has Kafka's results.

mod error;
mod pattern;
mod replacement;

pub use self::error::MappingError;
use self::error::RuleError;
use self::pattern::Pattern;
use self::replacement::Replacement;

/// The length limit of a name that patterns are applied to. The search is quadratic in the worst
/// case.
const NAME_BYTES_MAX: usize = 2048;
/// The characters that Java's `.` and `$` treat specially.
const LINE_TERMINATORS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];

/// A list of mapping rules, of which the first that matches applies.
#[derive(Clone, Debug)]
pub struct Mapping(Vec<Rule>);

/// One mapping rule.
#[derive(Clone, Debug)]
enum Rule {
    /// The distinguished name itself.
    Default,
    /// The distinguished name with each match of `pattern` replaced, if `pattern` matches the whole
    /// name.
    Replace {
        pattern: Pattern,
        replacement: Replacement,
        case: Case,
    },
}

/// The case conversion that a rule's `L` or `U` suffix selects.
#[derive(Clone, Copy, Debug)]
enum Case {
    Unchanged,
    Lower,
    Upper,
}

impl Mapping {
    /// Parses a comma-separated list of `RULE:PATTERN/REPLACEMENT/[LU]` and `DEFAULT`. `\/` is a
    /// literal slash.
    ///
    /// # Errors
    /// A rule is malformed, or uses a construct whose result could differ from Java's.
    pub fn parse(text: &str) -> Result<Self, MappingError> {
        let is_separator = |character: char| character == ',' || character.is_ascii_whitespace();
        let mut rules = Vec::new();
        let mut rest = text.trim_start_matches(is_separator);
        while !rest.is_empty() {
            let invalid = |reason| MappingError {
                reason,
                rest: rest.to_owned(),
            };
            let mut after = rest;
            let rule = Rule::take(&mut after).map_err(invalid)?;
            let after = after.trim_ascii_start();
            if !after.is_empty() && !after.starts_with(',') {
                return Err(invalid(RuleError::MissingComma));
            }
            rules.push(rule);
            rest = after.trim_start_matches(is_separator);
        }
        Ok(Self(rules))
    }

    /// Maps a distinguished name to a principal name, which is never empty.
    ///
    /// `None` is an authentication failure: no rule matches, the result is empty, or a pattern
    /// would have to be applied to a name that contains a line terminator or is longer than 2048
    /// bytes.
    pub fn name_of(&self, distinguished: &str) -> Option<String> {
        let is_matchable =
            distinguished.len() <= NAME_BYTES_MAX && !distinguished.contains(LINE_TERMINATORS);

        for rule in &self.0 {
            let name = match rule {
                Rule::Default => distinguished.to_owned(),
                Rule::Replace { .. } if !is_matchable => return None,
                Rule::Replace { pattern, .. } if !pattern.matches(distinguished) => continue,
                Rule::Replace {
                    pattern,
                    replacement,
                    case,
                } => {
                    let name = pattern.replace_all(distinguished, replacement);
                    match case {
                        Case::Unchanged => name,
                        Case::Lower => name.to_lowercase(),
                        Case::Upper => name.to_uppercase(),
                    }
                }
            };
            // The first rule that matches decides, even if its result is unusable.
            return if name.is_empty() { None } else { Some(name) };
        }
        None
    }
}

impl Rule {
    /// Consumes the rule at the start of `rest`.
    fn take(rest: &mut &str) -> Result<Self, RuleError> {
        if let Some(after) = rest.strip_prefix("DEFAULT") {
            *rest = after;
            return Ok(Self::Default);
        }

        *rest = rest.strip_prefix("RULE:").ok_or(RuleError::Syntax)?;
        let pattern = take_until_slash(rest).ok_or(RuleError::Syntax)?;
        let replacement = take_until_slash(rest).ok_or(RuleError::Syntax)?;
        let case = if let Some(after) = rest.strip_prefix('L') {
            *rest = after;
            Case::Lower
        } else if let Some(after) = rest.strip_prefix('U') {
            *rest = after;
            Case::Upper
        } else {
            Case::Unchanged
        };

        let pattern = Pattern::compile(pattern)?;
        let replacement = Replacement::parse(replacement, pattern.group_names())?;
        Ok(Self::Replace {
            pattern,
            replacement,
            case,
        })
    }
}

/// Consumes the text up to and including the first slash that is not escaped, and returns it
/// without that slash.
fn take_until_slash<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let text = *rest;
    let mut escaped = false;
    let end = text.find(|character| {
        let is_end = character == '/' && !escaped;
        escaped = character == '\\' && !escaped;
        is_end
    })?;
    *rest = &text[end + 1..];
    Some(&text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is `[rules, distinguished name, Kafka's result]`; the result is null if Kafka
    /// throws.
    fn vectors(lines: &str) -> impl Iterator<Item = (String, String, Option<String>)> {
        lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
    }

    #[test]
    fn maps_names_as_kafka_does() {
        for (rules, name, expected) in vectors(include_str!("../testdata/mapping.jsonl")) {
            let mapped = Mapping::parse(&rules).map(|mapping| mapping.name_of(&name));
            match expected.filter(|expected| !expected.is_empty()) {
                Some(expected) => {
                    assert_eq!(mapped.ok(), Some(Some(expected)), "{rules} on {name}")
                }
                None => assert_eq!(mapped.ok().flatten(), None, "{rules} on {name}"),
            }
        }
    }

    #[test]
    fn rejects_constructs_whose_result_could_differ_from_java() {
        for pattern in [
            r"(?=C).*",
            r"(?<!x).*",
            r"(.)\1",
            r"(?<a>.)\k<a>",
            r".*+",
            r"(?>.*)",
            r"\bCN.*",
            r"(?x)C N",
            r"(?iu)cn",
            r"(?U)\w",
            r"(?m)^C",
            r"[a-z&&[^b]]",
            r"[[:alpha:]]",
            r"(a*)*",
            r"(?:(a)b)*",
            r"(?i)\p{Lower}",
            r"a{2}{3}",
            r"(?:.{1000}){1000}",
        ] {
            let error = Mapping::parse(&format!("RULE:{pattern}/x/"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("ssl.principal.mapping.rules") && error.contains(pattern),
                "{error}"
            );
        }
        assert!(Mapping::parse(&format!("RULE:{}/x/", "(".repeat(100_000))).is_err());
    }

    #[test]
    fn rejects_rules_that_kafka_fails_on() {
        for rules in [
            "RULE:a/b",
            "RULE:(/b/",
            "EVERYBODY",
            "DEFAULT DEFAULT",
            "RULE:a/b/l",
            "RULE:a/$1/",
            "RULE:(a)/${x}/",
            "RULE:(a)/$/",
            "RULE:(a)/$2$3/",
            "RULE:(?P<x>a)/b/",
        ] {
            assert!(Mapping::parse(rules).is_err(), "{rules}");
        }
    }

    #[test]
    fn patterns_are_not_applied_to_long_or_multiline_names() {
        let mapping = Mapping::parse("RULE:^CN=([^,]*)$/$1/,DEFAULT").unwrap();
        let name = |bytes: usize| format!("CN={}", "a".repeat(bytes - 3));
        assert!(mapping.name_of(&name(NAME_BYTES_MAX)).is_some());
        assert_eq!(mapping.name_of(&name(NAME_BYTES_MAX + 1)), None);
        assert_eq!(mapping.name_of("CN=admin\n"), None);
    }
}
