//! Downloads embedding models from the Hugging Face Hub, or a mirror of it, into a local cache.
//!
//! A search index that names a model by its ID calls [`ModelHub::download`] before it loads the
//! model. The files are downloaded once, and are never updated.
//!
//! A few GET requests need no client library, and can use the project's TLS configuration. There
//! are no revisions, resumption or proxies: a user who needs those loads the model from a folder.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_security::tls::Secret;
use ureq::config::RedirectAuthHeaders;

use crate::EmbeddingError;
use crate::model::{MODEL_FILES, ModelFile};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1800);
/// The maximum length of the owner or the name in a model's ID.
const NAME_BYTES_MAX: usize = 96;

/// A model hub and the directory in which its models are cached.
#[derive(Debug, Clone)]
pub struct ModelHub {
    endpoint: String,
    token: Option<Secret>,
    cache: PathBuf,
}

impl ModelHub {
    /// Uses Hugging Face, or the mirror in `HF_ENDPOINT`, with the access token in `HF_TOKEN` if
    /// that is set.
    #[must_use]
    pub fn from_environment(cache: PathBuf) -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self {
            endpoint: variable("HF_ENDPOINT")
                .unwrap_or_else(|| "https://huggingface.co".to_owned()),
            token: variable("HF_TOKEN").map(Secret),
            cache,
        }
    }

    /// Checks the syntax of a model ID, which becomes a part of URLs and paths.
    ///
    /// # Errors
    /// Fails unless the ID has the form `OWNER/NAME`.
    pub fn check_id(id: &str) -> Result<(), EmbeddingError> {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_name = |name: &str| {
            (1..=NAME_BYTES_MAX).contains(&name.len())
                && !name.starts_with('.')
                && name.bytes().all(is_legal)
        };
        match id.split_once('/') {
            Some((owner, name)) if is_name(owner) && is_name(name) => Ok(()),
            _ => Err(EmbeddingError::InvalidModel(format!(
                "model {id:?} is neither a Hugging Face ID (OWNER/NAME) nor an absolute path"
            ))),
        }
    }

    /// Returns the folder of a model, after downloading its main branch unless it is cached. A
    /// cached folder is complete.
    ///
    /// # Errors
    /// Fails if the model does not exist, or cannot be downloaded or stored.
    pub fn download(&self, id: &str) -> Result<PathBuf, EmbeddingError> {
        Self::check_id(id)?;
        let folder = self.cache.join(id);
        if folder.is_dir() {
            return Ok(folder);
        }

        tracing::info!(model = id, "downloading a model");
        let cannot_store =
            |error| EmbeddingError::Unavailable(format!("cannot store model {id}: {error}"));

        // With `true`, the agent reports a status of 400 or above as an error.
        let agent = tailwater_security::http::agent(DOWNLOAD_TIMEOUT, true, None)
            .map_err(|error| EmbeddingError::Unavailable(error.to_string()))?;

        // Download to a temporary directory and then rename it, so that the cache never has a
        // partial model.
        create_parent(&folder).map_err(cannot_store)?;
        let partial = tempfile::tempdir_in(&self.cache).map_err(cannot_store)?;
        for file in MODEL_FILES {
            let failed = format!("cannot download {} of model {id}", file.name);
            match self.download_file(&agent, id, file, partial.path()) {
                Ok(()) => {}
                Err(ureq::Error::StatusCode(404)) if file.default.is_some() => {}
                Err(ureq::Error::StatusCode(status @ (401 | 403 | 404))) => {
                    return Err(EmbeddingError::InvalidModel(format!(
                        "{failed}: status {status}; check the ID, and set HF_TOKEN for a private \
                         model"
                    )));
                }
                Err(error @ ureq::Error::BodyExceedsLimit(_)) => {
                    return Err(EmbeddingError::InvalidModel(format!("{failed}: {error}")));
                }
                Err(error) => {
                    return Err(EmbeddingError::Unavailable(format!("{failed}: {error}")));
                }
            }
        }

        match fs::rename(partial.path(), &folder) {
            // Another process may have downloaded the model at the same time.
            Err(error) if !folder.is_dir() => Err(cannot_store(error)),
            _ => Ok(folder),
        }
    }

    fn download_file(
        &self,
        agent: &ureq::Agent,
        id: &str,
        file: &ModelFile,
        folder: &Path,
    ) -> Result<(), ureq::Error> {
        let url = format!(
            "{}/{id}/resolve/main/{}",
            self.endpoint.trim_end_matches('/'),
            file.name
        );
        let mut request = agent
            .get(&url)
            .config()
            .https_only(url.starts_with("https:"))
            // Large files are redirected to a CDN, which must not get the token.
            .redirect_auth_headers(RedirectAuthHeaders::SameHost)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .build();
        if let Some(token) = &self.token {
            request = request.header("Authorization", format!("Bearer {}", token.0));
        }

        let mut body = request
            .call()?
            .into_body()
            .into_with_config()
            .limit(file.bytes_max)
            .reader();
        let path = folder.join(file.name);
        create_parent(&path)?;
        let mut output = File::create(path)?;
        io::copy(&mut body, &mut output)?;
        Ok(output.sync_all()?)
    }
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_cannot_leave_the_cache() {
        for id in [
            "", "name", "../name", "owner/..", "a/b/c", "/a", "a/b?c", "a/%2e",
        ] {
            assert!(ModelHub::check_id(id).is_err(), "{id}");
        }
    }
}
