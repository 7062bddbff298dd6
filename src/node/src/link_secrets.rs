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
        let config = client_config_from_secret(&self.0.join(name), bootstrap);
        #[cfg(feature = "cloud")]
        let config = config.and_then(machine_role::apply);

        config.map_err(|error| SecretError {
            name: name.to_owned(),
            // Format the chain now, because a boxed `anyhow::Error` shows only its first message.
            cause: format!("{error:#}").into(),
        })
    }
}

/// Lets a link to Amazon MSK use the credentials with which this node would access S3, such as the
/// role of its instance or its pod.
#[cfg(feature = "cloud")]
mod machine_role {
    use std::sync::Arc;

    use tailwater_client::msk_iam::{AwsCredentialSource, AwsCredentials};
    use tailwater_client::security::tls::Secret;
    use tailwater_client::{Config, SaslCredentials};
    use tailwater_cloud::AwsCredentialChain;

    #[derive(Debug)]
    struct ChainSource(AwsCredentialChain);

    impl AwsCredentialSource for ChainSource {
        fn credentials(&self) -> Result<AwsCredentials, Box<dyn std::error::Error + Send + Sync>> {
            let current = self.0.current()?;
            Ok(AwsCredentials {
                access_key_id: current.key_id.clone(),
                secret_access_key: Secret(current.secret_key.clone()),
                session_token: current.token.clone().map(Secret),
            })
        }
    }

    /// Makes `config` use those credentials if it needs some and names none.
    pub(super) fn apply(mut config: Config) -> anyhow::Result<Config> {
        if let Some(SaslCredentials::MskIam(iam)) = &mut config.sasl
            && iam.source.is_none()
        {
            let chain = AwsCredentialChain::new(std::env::vars_os())?;
            iam.source = Some(Arc::new(ChainSource(chain)));
        }
        Ok(config)
    }
}
