//! The recognition of secrets in settings.

use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;

/// The ends of names that denote a secret.
const WORDS: &str = r"pass(?:word|wd|phrase)|pwd|secret|token|credentials?|signature|(?:api|access|account|private|secret|sas|keystore|encryption|license)[._-]?key(?:[._-]?(?:base64|b64|hex|pem|data|content))?";

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is a valid constant")
}

/// The name of a property that is a secret.
static SECRET_KEY: LazyLock<Regex> = LazyLock::new(|| {
    regex(&format!(
        r"(?i)(?:{WORDS}|[._]pass|jaas\.config|user\.info|keyfile|authorization|license|cookie)s?(?:$|[._\d-])"
    ))
});
/// The name of a property that only describes a secret, such as `oauth.token.url`.
static DESCRIPTIVE_KEY: LazyLock<Regex> =
    LazyLock::new(|| regex(r"(?i)[._-](?:url|endpoint|class|provider|source|type|ms|seconds)$"));
/// A reference to a config provider (KIP-297).
pub static REFERENCE: LazyLock<Regex> = LazyLock::new(|| regex(r"^\$\{[^{}:]+:[^{}]+\}$"));
/// A secret inside a text. Each alternative captures it in one group.
static EMBEDDED: LazyLock<Regex> = LazyLock::new(|| {
    let forms = [
        // Digits before a semicolon are a port, as in SQL Server's URLs.
        r"://(?:\$\{[^{}\s]*\}|[^\s/:;$]*):(\d*[^\s/;\d][^\s/]*|\d+)@",
        r"BEGIN [A-Z ]*PRIVATE KEY(?: BLOCK)?-----((?s).+?)(?:-----END|$)",
        r"jdbc:oracle:[a-z]+:[^\s/@]+/(\S+)@",
        r#"authorization["']?\s*[:=]\s*["']?(?:bearer |basic |token )?([^\s"',|]+)"#,
        &format!(
            r#"(?:(?:{WORDS}|[?&](?:sig|key))(?: *= *|"\s*:\s*)|-(?:key|token): *)(?:"((?:[^"\\]|\\.)+)"|'([^']+)'|(\{{(?:[^}}]|\}}\}})+\}}|[^\s;&"']+))"#
        ),
    ];
    regex(&format!("(?i){}", forms.join("|")))
});

/// The most that a secret can span if its delimiters are not escaped. Matches overlap, and can be harmless text.
static AMBIGUOUS: LazyLock<[Regex; 4]> = LazyLock::new(|| {
    [
        r"://(?:\$\{[^{}\s]*\}|[^\s/:;$]*):(.+)@",
        r"://([^\s/:]+)(?::|:x-oauth-basic)?@",
        r#"(?:cookie|authorization)["']?\s*[:=]\s*(.+)"#,
        &format!(r"[?&][a-z._-]*(?:{WORDS}|key)=([^&\n]+)|(?:{WORDS}) *= *([^;\n]+)"),
    ]
    .map(|it| regex(&format!("(?i){it}")))
});

/// Returns whether a property's name suggests that its value is a secret.
#[must_use]
pub fn is_secret_key(key: &str) -> bool {
    SECRET_KEY.is_match(key) && !DESCRIPTIVE_KEY.is_match(key)
}

fn find(pattern: &Regex, text: &str) -> impl Iterator<Item = Range<usize>> {
    pattern
        .captures_iter(text)
        .filter_map(|it| it.iter().skip(1).flatten().next())
        .filter(|it| !REFERENCE.is_match(it.as_str()))
        .map(|it| it.range())
}

/// Returns the positions, which can overlap, of what may be secrets in URLs, connection strings, headers and JSON.
#[must_use]
pub fn embedded_secrets(text: &str) -> Vec<Range<usize>> {
    AMBIGUOUS
        .iter()
        .chain([&*EMBEDDED])
        .flat_map(|it| find(it, text))
        .collect()
}

/// Returns whether a setting is a URL with a credential, which must not be stored with a job.
#[must_use]
pub fn is_url_with_credential(text: &str) -> bool {
    text.contains("://") && find(&EMBEDDED, text).any(|it| &text[it] != "{cursor}")
}
