//! Recognizes passwords and other secrets in the settings of jobs and connectors, so that callers
//! can mask them or refuse to store them.
//!
//! These are heuristics. [`is_secret_key`] judges a property by its name, and [`embedded_secrets`]
//! finds passwords and tokens inside values such as URLs.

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
        // A password in a URL: `://user:PASSWORD@`. Digits before a semicolon are a port, as in SQL
        // Server's URLs.
        r"://(?:\$\{[^{}\s]*\}|[^\s/:;$]*):(\d*[^\s/;\d][^\s/]*|\d+)@",
        // A private key in PEM.
        r"BEGIN [A-Z ]*PRIVATE KEY(?: BLOCK)?-----((?s).+?)(?:-----END|$)",
        // Oracle's `user/PASSWORD@`.
        r"jdbc:oracle:[a-z]+:[^\s/@]+/(\S+)@",
        // An `Authorization` header.
        r#"authorization["']?\s*[:=]\s*["']?(?:bearer |basic |token )?([^\s"',|]+)"#,
        // The quoted, braced or bare value of a name that denotes a secret, as in
        // `password=SECRET`.
        &format!(
            r#"(?:(?:{WORDS}|[?&](?:sig|key))(?: *= *|"\s*:\s*)|-(?:key|token): *)(?:"((?:[^"\\]|\\.)+)"|'([^']+)'|(\{{(?:[^}}]|\}}\}})+\}}|[^\s;&"']+))"#
        ),
    ];
    regex(&format!("(?i){}", forms.join("|")))
});

/// Greedy patterns for secrets that contain unescaped delimiters, such as the password `p@ss/word`
/// in `postgres://user:p@ss/word@host`. Their matches can overlap, and can be harmless text. In
/// order, they find a password in a URL, a token in place of a URL's user, the rest of a header's
/// line, and the value of a query parameter or a property.
static AMBIGUOUS: LazyLock<[Regex; 4]> = LazyLock::new(|| {
    [
        r"://(?:\$\{[^{}\s]*\}|[^\s/:;$]*):(.+)@",
        r"://([^\s/:]+)(?::|:x-oauth-basic)?@",
        r#"(?:cookie|authorization)["']?\s*[:=]\s*(.+)"#,
        &format!(r"[?&][a-z._-]*(?:{WORDS}|key)=([^&\n]+)|(?:{WORDS}) *= *([^;\n]+)"),
    ]
    .map(|pattern| regex(&format!("(?i){pattern}")))
});

/// Returns whether a property's name suggests that its value is a secret.
#[must_use]
pub fn is_secret_key(key: &str) -> bool {
    SECRET_KEY.is_match(key) && !DESCRIPTIVE_KEY.is_match(key)
}

/// Returns the position of the first captured group of each match, unless that is a reference to a
/// config provider.
fn find(pattern: &Regex, text: &str) -> impl Iterator<Item = Range<usize>> {
    pattern
        .captures_iter(text)
        .filter_map(|groups| groups.iter().skip(1).flatten().next())
        .filter(|secret| !REFERENCE.is_match(secret.as_str()))
        .map(|secret| secret.range())
}

/// Returns the positions, which can overlap, of what may be secrets in URLs, connection strings,
/// headers and JSON.
#[must_use]
pub fn embedded_secrets(text: &str) -> Vec<Range<usize>> {
    AMBIGUOUS
        .iter()
        .chain([&*EMBEDDED])
        .flat_map(|pattern| find(pattern, text))
        .collect()
}

/// Returns whether a setting is a URL with a credential, which must not be stored with a job.
#[must_use]
pub fn is_url_with_credential(text: &str) -> bool {
    // `{cursor}` is a placeholder in the URL of a polling source.
    text.contains("://") && find(&EMBEDDED, text).any(|secret| &text[secret] != "{cursor}")
}
