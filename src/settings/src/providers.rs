//! Implements Kafka's built-in config providers (KIP-297, KIP-421, KIP-887), which replace
//! placeholders such as `${file:/etc/secrets.properties:password}` in configuration values.
//!
//! [`Providers::declared`] reads which providers a configuration enables, and
//! [`Providers::resolve`] then expands each value.
//!
//! Kafka leaves a placeholder that it cannot resolve in the value. Here that is an error, because
//! the placeholder would otherwise become a guessable secret. Only local configuration is resolved,
//! never a value from a client, so the providers' `allowed.paths` and `allowlist.pattern`
//! parameters have nothing to protect and are not read.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::properties::{self, PropertiesError};

/// The key that lists the providers' names, and the prefix of their settings.
pub(crate) const PROVIDERS_KEY: &str = "config.providers";

const PACKAGE: &str = "org.apache.kafka.common.config.provider";

#[derive(Clone, Copy)]
enum Provider {
    /// `${NAME:PATH:KEY}`: a key of a properties file.
    File,
    /// `${NAME:DIRECTORY:FILE}`: the contents of a file.
    Directory,
    /// `${NAME:VARIABLE}`: an environment variable.
    Environment,
}

/// The providers that a configuration declares, by name.
pub(crate) struct Providers(BTreeMap<String, Provider>);

/// The reason why a provider's declaration or a placeholder is invalid. It contains no secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    #[error(
        "Java plug-ins cannot run here: use FileConfigProvider, DirectoryConfigProvider or \
         EnvVarConfigProvider of {PACKAGE}"
    )]
    UnsupportedClass,
    #[error("{PROVIDERS_KEY}.{name}.class is not set")]
    MissingClass { name: String },
    #[error(
        "it contains a ${{PROVIDER:...}} placeholder whose provider is not listed in \
         config.providers"
    )]
    NotListed,
    #[error("expected ${{PROVIDER:VARIABLE}}")]
    UnexpectedPath,
    #[error("expected ${{PROVIDER:PATH:KEY}}")]
    MissingPath,
    #[error("the environment variable {name} is not set, or is not UTF-8")]
    MissingVariable { name: String },
    #[error("cannot read {}: {error}", .path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{path}: {error}")]
    NotProperties {
        path: String,
        error: PropertiesError,
    },
    #[error("{path} has no key {key}")]
    MissingKey { path: String, key: String },
}

/// A provider declaration that cannot be honoured.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {reason}")]
pub(crate) struct InvalidProvider {
    /// The key at fault.
    pub(crate) key: String,
    /// The reason why the declaration is invalid.
    pub(crate) reason: ProviderError,
}

impl Providers {
    /// Reads `config.providers` and `config.providers.NAME.class`.
    ///
    /// # Errors
    /// A listed provider has no class, or a class is not one of Kafka's own.
    pub(crate) fn declared(pairs: &BTreeMap<&str, &str>) -> Result<Self, InvalidProvider> {
        let mut classes = BTreeMap::new();
        for (key, class) in pairs {
            let name = key.strip_prefix("config.providers.");
            let Some(name) = name.and_then(|name| name.strip_suffix(".class")) else {
                continue;
            };
            let provider = match class.trim().strip_prefix(PACKAGE) {
                Some(".FileConfigProvider") => Provider::File,
                Some(".DirectoryConfigProvider") => Provider::Directory,
                Some(".EnvVarConfigProvider") => Provider::Environment,
                _ => {
                    return Err(InvalidProvider {
                        key: (*key).to_owned(),
                        reason: ProviderError::UnsupportedClass,
                    });
                }
            };
            classes.insert(name, provider);
        }

        // Only the providers that `config.providers` lists can be used, and each needs a class.
        let names = pairs.get(PROVIDERS_KEY).copied().unwrap_or_default();
        let names = names
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let mut providers = BTreeMap::new();
        for name in names {
            let Some(provider) = classes.get(name) else {
                return Err(InvalidProvider {
                    key: PROVIDERS_KEY.to_owned(),
                    reason: ProviderError::MissingClass {
                        name: name.to_owned(),
                    },
                });
            };
            providers.insert(name.to_owned(), *provider);
        }
        Ok(Self(providers))
    }

    /// Replaces every placeholder in `value`. Replacements are not expanded again.
    ///
    /// # Errors
    /// Why a placeholder cannot be resolved. The message contains no secret.
    pub(crate) fn resolve(&self, value: &str) -> Result<String, ProviderError> {
        let mut resolved = String::new();
        let mut rest = value;
        while let Some(Placeholder {
            before,
            name,
            reference,
            after,
        }) = first_placeholder(rest)
        {
            let provider = self.0.get(name).ok_or(ProviderError::NotListed)?;
            resolved.push_str(before);
            resolved.push_str(&provider.read(reference)?);
            rest = after;
        }
        Ok(resolved + rest)
    }
}

/// Returns whether `value` contains a placeholder.
pub(crate) fn has_placeholder(value: &str) -> bool {
    first_placeholder(value).is_some()
}

/// A text that is split at a placeholder, as `BEFORE${NAME:REFERENCE}AFTER`.
struct Placeholder<'a> {
    before: &'a str,
    /// The provider's name.
    name: &'a str,
    /// What the provider is to look up.
    reference: &'a str,
    after: &'a str,
}

/// Splits `text` at its first placeholder. A `${...}` without a colon is not a placeholder.
fn first_placeholder(text: &str) -> Option<Placeholder<'_>> {
    text.match_indices("${").find_map(|(start, _)| {
        let (before, rest) = text.split_at(start);
        let (inner, after) = rest.strip_prefix("${")?.split_once('}')?;
        let (name, reference) = inner.split_once(':')?;
        Some(Placeholder {
            before,
            name,
            reference,
            after,
        })
    })
}

impl Provider {
    /// Returns the value that `reference` names, which is `PATH:KEY` or, for the environment,
    /// `VARIABLE`.
    fn read(self, reference: &str) -> Result<String, ProviderError> {
        let (path, key) = reference.split_once(':').unwrap_or(("", reference));
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|error| ProviderError::Unreadable {
                path: path.to_owned(),
                error,
            })
        };

        match (self, path) {
            // Discard the error of `std::env::var`: it would quote a value that is not UTF-8, which
            // may be a secret.
            (Self::Environment, "") => {
                std::env::var(key).map_err(|_| ProviderError::MissingVariable {
                    name: key.to_owned(),
                })
            }
            (Self::Environment, _) => Err(ProviderError::UnexpectedPath),
            (_, "") => Err(ProviderError::MissingPath),
            (Self::Directory, _) => read(&Path::new(path).join(key)),
            (Self::File, _) => {
                let entries = properties::parse(&read(Path::new(path))?);
                let entries = entries.map_err(|error| ProviderError::NotProperties {
                    path: path.to_owned(),
                    error,
                })?;
                let entry = entries.into_iter().rfind(|entry| entry.key == key);
                entry
                    .map(|entry| entry.value)
                    .ok_or_else(|| ProviderError::MissingKey {
                        path: path.to_owned(),
                        key: key.to_owned(),
                    })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builtin_providers_resolve_placeholders() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("secrets"), "a=1\na=${d:x}").unwrap();
        let classes =
            ["File", "Directory", "EnvVar"].map(|kind| format!("{PACKAGE}.{kind}ConfigProvider"));
        let pairs = [
            (PROVIDERS_KEY, "f, d,e"),
            ("config.providers.f.class", &classes[0]),
            ("config.providers.d.class", &classes[1]),
            ("config.providers.e.class", &classes[2]),
        ];
        let providers = Providers::declared(&pairs.into()).unwrap();
        let resolve =
            |value: &str| providers.resolve(&value.replace("DIR", dir.path().to_str().unwrap()));
        assert_eq!(
            resolve("<${f:DIR/secrets:a}${cn}>").unwrap(),
            "<${d:x}${cn}>"
        );
        assert_eq!(resolve("${d:DIR:secrets}").unwrap(), "a=1\na=${d:x}");
        assert_eq!(resolve("${e:PATH}").ok(), std::env::var("PATH").ok());
        for value in [
            "${f:DIR/secrets:b}",
            "${d:DIR:b}",
            "${e:NEVER_SET}",
            "${vault:a:b}",
            "${f:a}",
        ] {
            assert!(resolve(value).is_err(), "{value}");
        }
    }

    #[test]
    fn custom_and_incomplete_providers_are_rejected() {
        for pair in [
            ("config.providers.v.class", "com.example.Vault"),
            (PROVIDERS_KEY, "v"),
        ] {
            assert_eq!(
                Providers::declared(&[pair].into()).err().unwrap().key,
                pair.0
            );
        }
    }
}
