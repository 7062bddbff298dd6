//! Connects a link to its *source*, the cluster whose topics it mirrors.
//!
//! The metadata has no credentials. A link only names a *secret*, a client properties file that
//! each node has on its own disk. [`Source::load`] reads that file, and [`CachedClient`] keeps a
//! client connected with the result.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Config, Error, InvalidAddress};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::LinkConfig;
use tailwater_shards::spawn_blocking_io;

use crate::error::LinkError;

/// How long a request to the source is retried. After that, the failure is reported and the next
/// sync tries again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// A link's secret that cannot be turned into a client configuration.
#[derive(Debug, thiserror::Error)]
#[error("cannot use secret {name}: {}", with_sources(.cause.as_ref()))]
pub struct SecretError {
    /// The secret's name.
    pub name: String,
    /// The error of the secret's provider. It appears in the link's status, so it must not contain
    /// the secret.
    pub cause: Box<dyn std::error::Error + Send + Sync>,
}

/// Joins the messages of an error and of its chain of sources.
fn with_sources(error: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    Vec::from_iter(chain.map(ToString::to_string)).join(": ")
}

/// A node's store of the credentials that links name.
pub trait LinkSecrets: Debug + Send + Sync {
    /// Returns the client configuration for the servers `bootstrap`, with the secret `name`. May
    /// block.
    ///
    /// # Errors
    /// The secret cannot be read, or is not a valid configuration.
    fn client_config(&self, name: &str, bootstrap: &str) -> Result<Config, SecretError>;
}

/// A link's configuration, with its secret resolved.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) link: Arc<LinkConfig>,
    pub(crate) client: Config,
}

impl Source {
    /// Resolves the link's secret, if it names one, into a client configuration.
    pub(crate) async fn load(
        link: Arc<LinkConfig>,
        secrets: Option<Arc<dyn LinkSecrets>>,
    ) -> Result<Arc<Self>, LinkError> {
        let bootstrap = link.bootstrap.clone();
        let client = match (link.secret.clone(), secrets) {
            (None, _) => bootstrap
                .split_terminator(',')
                .map(|address| address.trim().parse())
                .collect::<Result<_, InvalidAddress>>()
                .map(Config::new)
                .map_err(|error| LinkError::Source(error.to_string())),
            (Some(name), Some(secrets)) => {
                spawn_blocking_io(move || secrets.client_config(&name, &bootstrap))
                    .await
                    .map_err(|error| LinkError::Source(error.to_string()))
            }
            (Some(name), None) => Err(LinkError::Source(format!(
                "cannot read secret {name}: a node has no --link-secrets-dir"
            ))),
        };
        Ok(Arc::new(Self {
            link,
            client: client?,
        }))
    }
}

/// A client that is kept until its [`Source`] is loaded again.
#[derive(Default)]
pub(crate) struct CachedClient(Option<(Arc<Source>, Box<Client<OnShard>>)>);

impl CachedClient {
    pub(crate) async fn get(
        &mut self,
        source: &Arc<Source>,
    ) -> Result<&mut Client<OnShard>, Error> {
        let client = match self.0.take() {
            Some((connected_to, client)) if Arc::ptr_eq(&connected_to, source) => client,
            _ => {
                let config = Config {
                    timeout: RETRY_TIMEOUT,
                    ..source.client.clone()
                };
                Box::new(Client::connect(OnShard, config).await?)
            }
        };
        let (_, client) = self.0.insert((Arc::clone(source), client));
        Ok(client)
    }
}
