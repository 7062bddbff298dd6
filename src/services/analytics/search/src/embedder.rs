//! Loads the model that turns text into vectors for an index with semantic search.
//!
//! [`EmbedderLoader::load`] returns an [`Embedder`]: either a model that runs in this process,
//! downloaded from Hugging Face if necessary, or the client of an OpenAI-compatible endpoint. The
//! indexer embeds records with it, and a search embeds its query.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use tailwater_analytics_api::{IndexSpec, VectorSpec};
use tailwater_embeddings::{EmbeddingEndpoint, EmbeddingError, LocalModel, ModelHub};
use tailwater_jobs::Secrets;
use tailwater_service::{Priority, Quota, QuotaPermit};
use tokio::sync::Mutex;

use crate::error::{RecordError, Result, SearchError, invalid};
use crate::{SearchConfig, blocking};

/// The maximum number of local models in memory, which users share. A job that needs another model
/// retries.
const MODELS_MAX: usize = 4;

/// A local model in memory. It counts for the user that needed it first.
pub(crate) struct LoadedModel {
    model: LocalModel,
    _permit: QuotaPermit,
}

/// An embedding model. Its methods block.
pub(crate) enum Embedder {
    Local(Arc<LoadedModel>),
    Remote {
        endpoint: EmbeddingEndpoint,
        secrets: Secrets,
        api_key_secret: Option<String>,
    },
}

impl Embedder {
    /// Returns the hash of a local model's files. An index is rebuilt when the hash changes.
    pub(crate) fn digest(&self) -> Option<String> {
        match self {
            Self::Local(loaded) => Some(loaded.model.digest().to_owned()),
            Self::Remote { .. } => None,
        }
    }

    /// Returns a normalized vector for each text.
    pub(crate) fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>> {
        match self {
            _ if texts.is_empty() => Ok(Vec::new()),
            Self::Local(loaded) => Ok(loaded.model.embed(texts)?),
            Self::Remote {
                endpoint,
                secrets,
                api_key_secret,
            } => {
                // Read the API key for each request, so that it can be rotated.
                let key = api_key_secret
                    .as_ref()
                    .map(|name| secrets.read(name))
                    .transpose()?;
                Ok(endpoint.embed(texts, key.as_ref())?)
            }
        }
    }

    /// Returns for each text its vector, or the reason why the endpoint rejects that text.
    pub(crate) fn embed_each(&self, texts: &[&str]) -> Result<Vec<Result<Vec<f32>, RecordError>>> {
        match self.embed(texts) {
            Err(SearchError::Embedding(EmbeddingError::Rejected(reason))) if texts.len() == 1 => {
                // Check that the endpoint accepts a harmless text. If it rejects everything, the
                // job must stop, whatever its error policy.
                self.embed(&["test"])?;
                Ok(vec![Err(RecordError::TextRejected(reason))])
            }
            Err(SearchError::Embedding(EmbeddingError::Rejected(_))) => {
                // Bisect the batch to find the texts that the endpoint rejects.
                let (first, second) = texts.split_at(texts.len() / 2);
                Ok([self.embed_each(first)?, self.embed_each(second)?].concat())
            }
            vectors => Ok(vectors?.into_iter().map(Ok).collect()),
        }
    }
}

/// A loader of models. Indexes with the same local model share it.
pub(crate) struct EmbedderLoader {
    hub: ModelHub,
    secrets: Secrets,
    allows_insecure: bool,
    /// The local models by name. The lock is held during a download or load, so that only one runs
    /// at a time.
    loaded: Arc<Mutex<HashMap<String, Weak<LoadedModel>>>>,
    models: Quota,
}

impl EmbedderLoader {
    pub(crate) fn new(config: &SearchConfig) -> Self {
        Self {
            hub: ModelHub::from_environment(config.models_directory.clone()),
            secrets: config.secrets.clone(),
            allows_insecure: config.allows_insecure,
            loaded: Arc::default(),
            models: Quota::new(MODELS_MAX),
        }
    }

    /// Checks the settings without loading the model.
    pub(crate) fn validate(&self, spec: &VectorSpec) -> Result<()> {
        if spec.field.is_some() && !spec.text_fields.is_empty() {
            return invalid("vectors come either from a vector field or from text fields");
        }

        match (&spec.model, &spec.endpoint) {
            (_, None) if spec.api_key_secret.is_some() => invalid("an API key needs an endpoint"),
            (None, Some(_)) => invalid("an endpoint needs the name of a model"),
            (None, None) if spec.field.is_none() => {
                invalid("vectors need a vector field or a model")
            }
            (None, None) => Ok(()),
            (Some(model), None) if Path::new(model).is_absolute() => Ok(()),
            (Some(model), None) => Ok(ModelHub::check_id(model)?),
            (Some(model), Some(url)) => {
                EmbeddingEndpoint::new(url, model)?;
                match &spec.api_key_secret {
                    Some(_) if !self.allows_insecure && !tailwater_schema::is_confidential(url) => {
                        invalid(
                            "the API key would be sent unencrypted: use https://, or accept the \
                             risk with --services-allow-insecure",
                        )
                    }
                    Some(name) => self
                        .secrets
                        .read(name)
                        .map(drop)
                        .or_else(|error| invalid(error.to_string())),
                    None => Ok(()),
                }
            }
        }
    }

    /// Returns an index's model, if it has one. Loading a local model needs room for `owner`.
    pub(crate) async fn load(
        &self,
        spec: &IndexSpec,
        owner: &str,
        priority: Priority,
    ) -> Result<Option<Arc<Embedder>>> {
        let Some(VectorSpec {
            model: Some(model),
            endpoint,
            api_key_secret,
            ..
        }) = spec.vectors.clone()
        else {
            return Ok(None);
        };
        Ok(Some(Arc::new(match endpoint {
            Some(url) => Embedder::Remote {
                endpoint: EmbeddingEndpoint::new(&url, &model)?,
                secrets: self.secrets.clone(),
                api_key_secret,
            },
            None => Embedder::Local(self.load_local(model, owner, priority).await?),
        })))
    }

    /// Returns the local model with this ID or absolute path, and loads it unless it is in memory.
    async fn load_local(
        &self,
        name: String,
        owner: &str,
        priority: Priority,
    ) -> Result<Arc<LoadedModel>> {
        let mut loaded = Arc::clone(&self.loaded).lock_owned().await;
        if let Some(model) = loaded.get(&name).and_then(Weak::upgrade) {
            return Ok(model);
        }

        loaded.retain(|_, model| model.strong_count() > 0);
        let reserved = self.models.reserve(owner, 1, priority);
        let permit = reserved.map_err(|rejection| {
            SearchError::Unavailable(format!(
                "no room in this instance's number of local models: {rejection}; use a model that \
                 another index has, or an endpoint"
            ))
        })?;

        // Move the lock into the task, so that it is held until the load ends even if the caller is
        // cancelled.
        let hub = self.hub.clone();
        blocking(move || {
            let folder = if Path::new(&name).is_absolute() {
                PathBuf::from(&name)
            } else {
                hub.download(&name)?
            };
            let model = Arc::new(LoadedModel {
                model: LocalModel::load(&folder)?,
                _permit: permit,
            });
            loaded.insert(name, Arc::downgrade(&model));
            Ok(model)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn user_with_a_local_model_leaves_room_for_others() {
        let loader = EmbedderLoader {
            hub: ModelHub::from_environment(PathBuf::from("/missing")),
            secrets: Secrets::default(),
            allows_insecure: false,
            loaded: Arc::default(),
            models: Quota::new(MODELS_MAX),
        };
        let _first = loader.models.reserve("a", 1, Priority::Normal).unwrap();

        // A load that is admitted fails too, because the model does not exist.
        for (owner, priority, has_room) in [
            ("a", Priority::Normal, false),
            ("b", Priority::Normal, true),
            ("a", Priority::Reserved, true),
        ] {
            let name = "/missing/model".to_owned();
            let error = loader.load_local(name, owner, priority).await.err();
            assert_eq!(error.unwrap().to_string().contains("no room"), !has_room);
        }
        assert_eq!(loader.models.counts().total(), 1);
    }
}
