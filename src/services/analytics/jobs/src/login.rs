//! The credentials with which a job acts as its owner: a delegation token that the service requests for them (KIP-373).

use std::time::Duration;

use tailwater_analytics_api::JobSpec;
use tailwater_client::{Client, Config, DelegationToken, SaslCredentials, Tokio};
use tailwater_security::{Operation, Scram};
use tokio::time::sleep;

use crate::job_type::connect;
use crate::{JobError, JobRuntime, now_ms};

/// The remaining lifetime at which a token is replaced.
const RENEWAL_MARGIN_MS: i64 = 30 * 60 * 1_000;
/// A new token takes a moment to reach all brokers, so a failed login is repeated after these delays.
const LOGIN_DELAYS_MS: [u64; 3] = [100, 400, 1_000];

/// A connection as a job's user.
pub(crate) struct OwnerLogin {
    pub(crate) client: Client<Tokio>,
    pub(crate) kafka: Config,
    /// The Unix time at which the job must log in again.
    pub(crate) renew_at_ms: i64,
}

/// Returns whether a job's user needs `Alter` on the cluster. The user in a `credentials_secret` does not, and the service has no
/// login with which to check that job's owner.
pub(crate) fn needs_alter(runtime: &JobRuntime, spec: &JobSpec) -> bool {
    runtime.authenticates() && spec.is_privileged() && spec.credentials_secret.is_none()
}

impl OwnerLogin {
    /// Fails with [`JobError::Forbidden`] if the broker says that the user lacks `Alter` on the cluster.
    pub(crate) async fn require_alter(&mut self) -> Result<(), JobError> {
        let allowed = Box::pin(self.client.cluster_operations()).await?;
        if allowed.contains(&Operation::Alter) {
            Ok(())
        } else {
            Err(JobError::Forbidden("the job's owner needs Alter on the cluster, because it uses the service's files, network or secrets".to_owned()))
        }
    }

    pub(crate) async fn open(
        runtime: &JobRuntime,
        owner: &str,
        spec: &JobSpec,
    ) -> Result<Self, JobError> {
        let (credentials, renew_at_ms) = match &spec.credentials_secret {
            _ if !runtime.authenticates() => (None, i64::MAX),
            Some(secret) => (Some(from_secret(runtime, secret)?), i64::MAX),
            None => {
                let mechanism = token_mechanism(runtime)?;
                let DelegationToken {
                    id,
                    hmac,
                    ends_ms: (expiry_ms, _),
                    ..
                } = token(runtime, owner).await?;
                let credentials = SaslCredentials::Scram {
                    mechanism,
                    user: id,
                    password: hmac,
                    by_token: true,
                };
                (
                    Some(credentials),
                    expiry_ms - RENEWAL_MARGIN_MS.min((expiry_ms - now_ms()) / 2),
                )
            }
        };
        let kafka = runtime.kafka(credentials);
        let mut delays_ms = LOGIN_DELAYS_MS.into_iter();
        loop {
            match (connect(&kafka).await, delays_ms.next()) {
                (Ok(client), _) => {
                    return Ok(Self {
                        client,
                        kafka,
                        renew_at_ms,
                    });
                }
                (Err(error), None) => {
                    return Err(JobError::Unavailable(format!(
                        "the job cannot log in: {error}"
                    )));
                }
                (Err(_), Some(delay_ms)) => sleep(Duration::from_millis(delay_ms)).await,
            }
        }
    }
}

fn from_secret(runtime: &JobRuntime, secret: &str) -> Result<SaslCredentials, JobError> {
    (runtime.config.load_credentials)(&runtime.config.secrets.path(secret)?).map_err(|error| {
        // The error may quote the file, so it is only logged.
        tracing::warn!(secret, error, "cannot read a job's credentials");
        JobError::Unavailable(format!(
            "secret {secret} is missing, or is not a client properties file with SASL credentials"
        ))
    })
}

fn token_mechanism(runtime: &JobRuntime) -> Result<Scram, JobError> {
    if let Some(SaslCredentials::Scram { mechanism, .. }) = runtime.config.credentials {
        return Ok(mechanism);
    }
    let offered = runtime
        .config
        .sasl_mechanisms
        .iter()
        .find_map(|name| Scram::from_name(name));
    offered.ok_or_else(|| JobError::Invalid("delegation tokens need SCRAM on the broker's listener: enable it, or use --credentials-secret".to_owned()))
}

/// Returns a token of `owner`. The broker keeps the tokens, so restarts and retries reuse one and the service stores none.
async fn token(runtime: &JobRuntime, owner: &str) -> Result<DelegationToken, JobError> {
    let mut client = connect(&runtime.kafka(runtime.config.credentials.clone())).await?;
    let is_usable = |token: &DelegationToken| {
        token.owner == owner && token.ends_ms.0 > now_ms() + 2 * RENEWAL_MARGIN_MS
    };
    if let Some(token) = client.tokens().await?.into_iter().find(is_usable) {
        return Ok(token);
    }
    client
        .create_token_for(owner, &[], None)
        .await
        .map_err(|error| {
            JobError::Unavailable(format!(
                "the service cannot act as {owner} ({error}); its user needs CreateTokens: \
             `tailwater acls allow SERVICE_USER create-tokens user:User:{owner}`"
            ))
        })
}
