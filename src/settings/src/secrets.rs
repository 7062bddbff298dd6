//! Resolves secret values, and keeps them out of error messages and diagnostics.
//!
//! Loading the settings ends with `Settings::resolve_secrets`, which expands Kafka's
//! `${PROVIDER:...}` placeholders. Error messages hide a value if `is_hidden` says so. Diagnostics
//! that a user sends to others go through the stricter [`redact`].

use std::collections::BTreeMap;

use tailwater_security::tls::Secret;

use super::providers::{PROVIDERS_KEY, Providers, has_placeholder};
use super::{Settings, SettingsError, Source, SourcedValue};

/// The text that replaces a secret in messages.
pub(super) const HIDDEN: &str = "[hidden]";

/// Keys that have Kafka's password type but hold public certificates.
const CERTIFICATE_KEYS: [&str; 2] = [
    "ssl.keystore.certificate.chain",
    "ssl.truststore.certificates",
];

/// Returns whether messages must not show this value, even if the key is not one of Kafka's
/// secrets.
pub(super) fn is_hidden(name: &str, value: &str) -> bool {
    // These keys take a file path, but a user may pass the secret itself by mistake.
    matches!(name, "admin-token" | "cluster-secret-file" | "first-user" | "otlp-headers")
        || matches!(name, "cluster-secondary-secret-file" | "services-user")
        || matches!(name, "encryption-key" | "encryption-previous-key")
        || name == "console-oidc-client-secret"
        // A URL may have credentials in its user information or its query.
        || (matches!(name, "otlp-endpoint" | "remote-storage" | "read-only") && value.contains(['@', '?']))
        || embeds_secret(value)
}

/// Returns `value`, or a placeholder if it may be a secret. This hides more than error messages do,
/// because it is for files that are sent to others.
pub fn redact<'a>(name: &str, value: &'a str) -> &'a str {
    const WORDS: [&str; 6] = ["password", "secret", "jaas", "token", "credential", ".key"];
    let name = name.to_lowercase();
    let has_url_credentials = value.contains("://") && value.contains(['@', '?']);
    if WORDS.iter().any(|word| name.contains(word))
        || has_url_credentials
        || is_hidden(&name, value)
    {
        HIDDEN
    } else {
        value
    }
}

/// Returns whether a value contains a private key or another setting's secret. For example, a stray
/// backslash in a properties file makes the password part of the value of `log.dirs`:
///
/// ```text
///   log.dirs=/data\
///   ssl.key.password=secret
/// ```
fn embeds_secret(value: &str) -> bool {
    let markers = [
        "PRIVATE KEY-----",
        ".password=",
        ".secret.key=",
        ".jaas.config=",
    ];
    markers.iter().any(|marker| value.contains(marker))
}

/// Returns whether an unknown entry of a properties file looks like a mistyped key. If not, it may
/// be part of a multi-line secret whose previous line lacks the continuation backslash.
pub(super) fn is_plausible_key(key: &str, value: &str) -> bool {
    let is_key_char = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_lower_case = !key.chars().any(|c| c.is_ascii_uppercase());
    let has_value = !value.trim_matches(['=', ' ']).is_empty();
    has_value && key.chars().all(is_key_char) && (key.contains('.') || is_lower_case)
}

impl Settings {
    /// Returns all values by key, with a placeholder for the values that may be secret. A key that
    /// Tailwater does not define, such as a plug-in's, counts as secret.
    pub fn redacted(&self) -> BTreeMap<String, String> {
        let kafka = self.known.broker_keys;
        let entries = self
            .values
            .iter()
            .map(|(name, SourcedValue { value, .. })| {
                let is_defined = self.known.is_own(name) || kafka.base_name(name).is_some();
                let shown = if is_defined && !kafka.is_secret(name) {
                    redact(name, value)
                } else {
                    HIDDEN
                };
                (name.clone(), shown.to_owned())
            });
        entries.collect()
    }

    /// Resolves config provider placeholders, and warns of secrets on the command line.
    ///
    /// # Errors
    /// A provider or a placeholder is invalid, or a secret appears in the value of a key that is
    /// not hidden in messages.
    pub(super) fn resolve_secrets(&mut self) -> Result<(), SettingsError> {
        // Read the providers' declarations, and remove them because they are not broker settings.
        let pairs = self
            .values
            .iter()
            .map(|(name, entry)| (name.as_str(), entry.value.as_str()));
        let providers = Providers::declared(&pairs.collect());
        let providers = providers.map_err(|error| self.reject(&error.key, error.reason))?;
        self.values
            .retain(|name, _| !name.starts_with(PROVIDERS_KEY));

        for (name, SourcedValue { value, source }) in self.values.clone() {
            let base_name = self.known.broker_keys.base_name(&name);
            let is_secret = self.known.broker_keys.is_secret(&name);
            let is_public = base_name.is_some_and(|key| CERTIFICATE_KEYS.contains(&key));
            let is_literal = !value.trim().is_empty() && !has_placeholder(&value);
            if is_secret && !is_public && is_literal && matches!(source, Source::Flag(_)) {
                self.warn(
                    &name,
                    "a secret on the command line is visible to all local users; set it in the \
                     configuration file, in the environment or through a config provider",
                );
            }

            let value = providers
                .resolve(&value)
                .map_err(|reason| self.reject(&name, reason))?;

            // Messages and logs may show this key's value, so the value must not contain a secret.
            let is_shown = !is_secret && (base_name.is_some() || self.known.is_own(&name));
            if is_shown && embeds_secret(&value) {
                let reason = "it contains a secret: check for a stray backslash, or for PEM in \
                              place of a file name";
                return Err(self.bad(&name, &value, &source, reason));
            }
            self.put(&name, value, source);
        }
        Ok(())
    }
}

/// The reason why a secret cannot be read from its file. It omits the path, in case the secret
/// itself was given in its place.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    /// The file cannot be read.
    #[error("expected the path of a file that holds the secret: {0}")]
    Unreadable(std::io::Error),
    /// The file or its first line is empty.
    #[error("the first line of the file is empty")]
    Empty,
}

/// Reads a secret from the first line of its file.
pub fn first_line(file: &str) -> Result<Secret, SecretFileError> {
    let text = std::fs::read_to_string(file).map_err(SecretFileError::Unreadable)?;
    match text.lines().next() {
        None | Some("") => Err(SecretFileError::Empty),
        Some(line) => Ok(Secret(line.to_owned())),
    }
}

/// Excludes this process's memory from its core dump.
pub fn exclude_memory_from_core_dump() {
    if let Err(error) = std::fs::write("/proc/self/coredump_filter", "0") {
        tracing::warn!(%error, "cannot exclude keys and passwords from core dumps");
    }
}
