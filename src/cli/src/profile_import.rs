//! Converts a client properties file to a profile, for `profile add -F FILE`.
//!
//! A profile holds no secrets, and must work from any directory. [`Import::read`] therefore
//! replaces each literal secret with a reference to a private file, and makes every path absolute.
//! The properties file is not needed afterwards, but the certificates that it names are.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tailwater_security::tls::Secret;
use tailwater_settings::client::profiles::{Cluster, ProfileStore, imported_secrets_dir};
use tailwater_settings::client::{ResolvedTarget, credentials};
use tailwater_terminal::{Usage, notice};
use uuid::Uuid;

use crate::output_file::create_private;

/// The contents of a properties file, in the form that a profile stores.
#[derive(Default)]
pub(crate) struct Import {
    /// The bootstrap servers. Empty if the file names none.
    pub(crate) bootstrap: String,
    /// The settings to save, each `KEY=VALUE`. They refer to the files in `secrets`.
    pub(crate) settings: Vec<String>,
    /// The same settings with their literal secrets, to validate before anything is written.
    pub(crate) literal_settings: Vec<String>,
    secrets: Vec<SecretFile>,
}

/// A secret, and the file that will hold it.
struct SecretFile {
    path: PathBuf,
    secret: Secret,
}

impl Import {
    /// Reads a properties file. Writes nothing.
    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let resolved = ResolvedTarget::of_file(file)?;
        let mut import = Self {
            bootstrap: resolved.bootstrap,
            ..Self::default()
        };

        for setting in &resolved.settings {
            let (key, value) = setting.split_once('=').expect("a setting is KEY=VALUE");
            let mut value = with_absolute_path(key, value, file)?;
            import.literal_settings.push(format!("{key}={value}"));

            if credentials::is_secret_key(key) && !credentials::is_reference(&value) {
                // A reference yields only the first line of its file, except for a PEM key.
                if value.contains('\n') && !value.contains("-----BEGIN") {
                    let message = format!("cannot import {key}, because it has a line break");
                    return Err(Usage(message).into());
                }

                // A random name keeps a profile that is replaced intact until the new one is saved.
                let id = Uuid::from_bytes(tailwater_security::random_bytes());
                let path = imported_secrets_dir()?.join(id.to_string());
                let reference = format!("file:{}", path.display());
                let secret = Secret(std::mem::replace(&mut value, reference));
                import.secrets.push(SecretFile { path, secret });
            }
            import.settings.push(format!("{key}={value}"));
        }
        Ok(import)
    }

    /// Writes the secrets to files that only their owner can read.
    pub(crate) fn write_secrets(&self) -> anyhow::Result<()> {
        for SecretFile { path, secret } in &self.secrets {
            let dir = imported_secrets_dir()?;
            let created = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            created.with_context(|| format!("cannot create {}", dir.display()))?;

            let file = create_private(path);
            let written = file.and_then(|mut file| file.write_all(secret.0.as_bytes()));
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

/// Deletes the imported secrets of a profile that was removed or replaced, unless a profile in
/// `store` still refers to them.
pub(crate) fn remove_secrets(removed: &Cluster, store: &ProfileStore) -> anyhow::Result<()> {
    let dir = imported_secrets_dir()?;
    for path in referenced_files(removed) {
        let mut in_use = store.profiles.values().flat_map(referenced_files);
        if path.parent() != Some(&dir) || in_use.any(|used| used == path) || !path.exists() {
            continue;
        }
        fs::remove_file(path).with_context(|| format!("cannot delete {}", path.display()))?;
    }
    Ok(())
}

/// Returns the files that the `file:PATH` references of a profile name.
fn referenced_files(profile: &Cluster) -> impl Iterator<Item = &Path> {
    profile.settings.iter().filter_map(|setting| {
        let (_, value) = setting.split_once('=')?;
        value.strip_prefix("file:").map(Path::new)
    })
}

/// Returns a setting's value, with an absolute path if it names a file.
fn with_absolute_path(key: &str, value: &str, properties: &Path) -> anyhow::Result<String> {
    if key.ends_with(".location") && !value.is_empty() {
        return Ok(locate(Path::new(value), properties)?.display().to_string());
    }
    match value.strip_prefix("file:") {
        Some(path) => Ok(format!(
            "file:{}",
            locate(Path::new(path), properties)?.display()
        )),
        None => Ok(value.to_owned()),
    }
}

/// Returns the absolute form of `path`. If that file does not exist, the properties may have been
/// copied from another host together with it, so a file of the same name beside them is used.
fn locate(path: &Path, properties: &Path) -> anyhow::Result<PathBuf> {
    if !path.exists()
        && let Some(name) = path.file_name()
    {
        let beside = std::path::absolute(properties.with_file_name(name))?;
        if beside.exists() {
            notice!(
                "{} does not exist: using {}",
                path.display(),
                beside.display()
            );
            return Ok(beside);
        }
    }
    Ok(std::path::absolute(path)?)
}
