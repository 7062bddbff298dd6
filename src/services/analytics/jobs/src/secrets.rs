//! Controls which of the service's files a job can read.
//!
//! A job's settings contain no passwords. They name a *secret*, a file in
//! `--analytics-secrets-dir`, which the job reads with [`Secrets::read`]. A pipeline that copies
//! files to a topic asks [`Secrets::allows_source`] first, so that it cannot publish a secret.
//!
//! If a job could name any file or environment variable, an administrator of the Kafka cluster
//! could send the host's encryption keys to a URL.

use std::path::PathBuf;

use tailwater_security::tls::Secret;

use crate::JobError;
use crate::validation::check_name;

/// A directory with one file for each secret, as Docker and Kubernetes mount them. Jobs can read
/// other files only in the directories that the operator has listed.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Secrets {
    directory: Option<PathBuf>,
    source_directories: Vec<PathBuf>,
}

impl Secrets {
    /// Uses the files in `directory`. Without one there are no secrets.
    #[must_use]
    pub fn new(directory: Option<PathBuf>) -> Self {
        Self {
            directory,
            source_directories: Vec::new(),
        }
    }

    /// Reads a secret, without trailing line breaks.
    ///
    /// # Errors
    /// Fails if the name is invalid or the file cannot be read.
    pub fn read(&self, name: &str) -> Result<Secret, JobError> {
        match std::fs::read_to_string(self.path(name)?) {
            Ok(text) => Ok(Secret(text.trim_end_matches(['\r', '\n']).to_owned())),
            Err(error) => Err(JobError::Unavailable(format!(
                "cannot read secret {name} in --analytics-secrets-dir: {error}"
            ))),
        }
    }

    /// Lets jobs copy the files below `source_directories`, unless they are secrets.
    #[must_use]
    pub fn with_source_directories(self, source_directories: Vec<PathBuf>) -> Self {
        Self {
            source_directories,
            ..self
        }
    }

    /// Returns whether a job may copy what is at a canonical path.
    #[must_use]
    pub fn allows_source(&self, path: &std::path::Path) -> bool {
        let contains = |directory: &PathBuf| {
            directory
                .canonicalize()
                .is_ok_and(|directory| path.starts_with(directory))
        };

        // Returns whether `path` is in the directory of secrets, or is the target of one of its
        // links. A secret can be a link to any file, so nothing is allowed if the secrets cannot be
        // listed.
        let has_secret = |directory: &PathBuf| match directory.read_dir() {
            Ok(mut secrets) => {
                contains(directory)
                    || secrets.any(|entry| entry.ok().is_none_or(|secret| contains(&secret.path())))
            }
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        };

        self.source_directories.iter().any(contains) && !self.directory.iter().any(has_secret)
    }

    /// Returns the file of a secret.
    ///
    /// # Errors
    /// Fails if the name is invalid or there is no directory.
    pub fn path(&self, name: &str) -> Result<PathBuf, JobError> {
        check_name("secret", name)?;
        let missing = || {
            JobError::Invalid(format!(
                "cannot read secret {name}: the service has no --analytics-secrets-dir"
            ))
        };
        Ok(self.directory.as_ref().ok_or_else(missing)?.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_the_directory() {
        let secrets = Secrets::new(Some("/run/secrets".into()));
        assert!(secrets.path("catalog-token").is_ok());
        for name in ["", ".", "..", "../key", "/etc/passwd", "a/b"] {
            assert!(secrets.path(name).is_err(), "{name}");
        }
    }
}
