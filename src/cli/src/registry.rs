//! Selects the schema registry that a command uses.
//!
//! [`RegistryArgs`] is the `--registry-url` flag, from which a command gets its client.

use clap::Args;
use tailwater_schema::{RegistryClient, RegistryError};
use tailwater_settings::client::{REGISTRY_URL_KEY, Target};
use tailwater_terminal::Usage;

use crate::service_url::ServiceUrl;

/// The argument that selects a schema registry.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RegistryArgs {
    /// Schema registry URL. Your Kafka credentials are sent only to a URL from this flag or the client
    /// settings [default: schema.registry.url in -F or the profile, $TAILWATER_REGISTRY_URL, or port 8081 if the broker is localhost:9092]
    #[arg(long, global = true, value_name = "URL")]
    registry_url: Option<String>,
}

impl RegistryArgs {
    pub(crate) fn url(&self) -> ServiceUrl<'_> {
        ServiceUrl {
            flag: self.registry_url.as_deref(),
            property: REGISTRY_URL_KEY,
            variable: "TAILWATER_REGISTRY_URL",
            local: "http://127.0.0.1:8081",
        }
    }

    /// Returns a client, or `None` if no registry is named and the broker is not at the default
    /// address. Does not connect.
    pub(crate) fn client_if_known(
        &self,
        target: &Target,
    ) -> anyhow::Result<Option<RegistryClient>> {
        let Some(endpoint) = self.url().resolve(target)? else {
            return Ok(None);
        };
        let client = RegistryClient::new(&endpoint.url, endpoint.trust.as_ref());
        let client = client.map_err(|error| Usage(error.to_string()))?;
        Ok(Some(client.with_authorization(endpoint.authorization)))
    }

    /// Returns a client. Does not connect.
    pub(crate) fn client(&self, target: &Target) -> anyhow::Result<RegistryClient> {
        let message = "no schema registry is configured: pass --registry-url URL, such as \
                       http://127.0.0.1:8081";
        let missing = || Usage(message.to_owned());
        Ok(self.client_if_known(target)?.ok_or_else(missing)?)
    }
}

/// Returns a hint on how to fix a registry error, if one is known.
pub(crate) fn hint(error: &RegistryError) -> Option<&'static str> {
    match error {
        RegistryError::Unreachable(_) => Some(
            "start it with `tailwater serve --services registry`, or select another one with \
             --registry-url URL",
        ),
        RegistryError::Rejected { status: 401, .. } => Some(
            "check your Kafka credentials, and that you name the registry with --registry-url URL \
             or the client property schema.registry.url, because they are sent only then",
        ),
        // 40401 is the registry API's code for a subject that does not exist.
        RegistryError::Rejected {
            error_code: 40401, ..
        } => Some("list the existing subjects with `tailwater schemas list`"),
        _ => None,
    }
}
