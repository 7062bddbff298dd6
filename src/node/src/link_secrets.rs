//! Loads the credentials of *links*, which mirror topics from another Kafka cluster.
//!
//! A link's configuration holds only the name of a *secret*. The secret is the client properties
//! file of that name in `--link-secrets-dir`.

use std::path::PathBuf;

use tailwater_client::Config;
use tailwater_link::{LinkSecrets, SecretError};
use tailwater_settings::client::client_config_from_secret;

/// A directory with one file for each secret.
#[derive(Debug)]
pub(crate) struct SecretsDirectory(pub(crate) PathBuf);

impl LinkSecrets for SecretsDirectory {
    fn client_config(&self, name: &str, bootstrap: &str) -> Result<Config, SecretError> {
        client_config_from_secret(&self.0.join(name), bootstrap).map_err(|error| SecretError {
            name: name.to_owned(),
            // Format the chain now, because a boxed `anyhow::Error` shows only its first message.
            cause: format!("{error:#}").into(),
        })
    }
}
