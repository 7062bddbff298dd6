//! Logs a background job, such as a sink, in to Kafka as the user who created it, its *owner*.
//!
//! The analytics service never learns the owner's password. [`OwnerLogin::open`] requests a
//! delegation token on the owner's behalf (KIP-373), unless the job names a *secret*, a file of the
//! operator's, with other credentials. The caller must log in again at [`OwnerLogin::renew_at_ms`],
//! before the token expires.
//!
//! The broker says who the owner is: the creator's connection requests a token that expires at
//! once, and the response names the principal. Keeping a token of the creator would not work,
//! because a token cannot be renewed beyond its maximum lifetime.

use std::time::Duration;

use tailwater_analytics_api::JobSpec;
use tailwater_client::now_ms;
use tailwater_client::{Client, Config, DelegationToken, SaslCredentials, Tokio};
use tailwater_security::{Operation, Scram};
use tokio::time::sleep;

use crate::job_type::connect;
use crate::{JobError, JobRuntime};

/// The remaining lifetime at which a token is replaced.
const RENEWAL_MARGIN_MS: i64 = 30 * 60 * 1_000;
/// The delays after which a failed login is repeated. A new token takes a moment to reach all
/// brokers.
const LOGIN_DELAYS_MS: [u64; 3] = [100, 400, 1_000];

const NEEDS_ALTER: &str = "the job's owner needs Alter on the cluster, because it uses the \
                           service's files, network or secrets";
const NEEDS_SCRAM: &str =
    "delegation tokens need SCRAM on the broker's listener: enable it, or use --credentials-secret";

/// A connection as a job's user.
pub(crate) struct OwnerLogin {
    pub(crate) client: Client<Tokio>,
    pub(crate) kafka: Config,
    /// The result of [`user_of`].
    pub(crate) user: Option<String>,
    /// When the job must log in again, in Unix milliseconds.
    pub(crate) renew_at_ms: i64,
}

/// Returns whether the runtime must keep checking that a job's user has `Alter` on the cluster. A
/// *privileged* job needs that permission, because it uses the service's files, network or secrets.
///
/// A job with a `credentials_secret` is not checked. The user in the secret does not need the
/// permission, and the service has no login of that job's owner.
pub(crate) fn needs_alter(runtime: &JobRuntime, spec: &JobSpec) -> bool {
    runtime.authenticates() && spec.is_privileged() && spec.credentials_secret.is_none()
}

/// Returns the user as whom a job logs in. Returns `None` if its credentials do not tell, as without
/// SASL or with a secret that has a token.
pub(crate) fn user_of(
    runtime: &JobRuntime,
    owner: &str,
    spec: &JobSpec,
) -> Result<Option<String>, JobError> {
    if !runtime.authenticates() {
        return Ok(None);
    }
    let Some(secret) = &spec.credentials_secret else {
        return Ok(Some(owner.to_owned()));
    };

    Ok(match from_secret(runtime, secret)? {
        SaslCredentials::Scram { by_token: true, .. }
        | SaslCredentials::OAuthBearer(_)
        | SaslCredentials::MskIam(_) => None,
        SaslCredentials::Scram { user, .. }
        | SaslCredentials::SaltedScram { user, .. }
        | SaslCredentials::Plain { user, .. } => Some(user),
    })
}

impl OwnerLogin {
    /// Fails with [`JobError::Forbidden`] if the broker says that the user lacks `Alter` on the
    /// cluster.
    pub(crate) async fn require_alter(&mut self) -> Result<(), JobError> {
        let allowed = Box::pin(self.client.cluster_operations()).await?;
        if allowed.contains(&Operation::Alter) {
            Ok(())
        } else {
            Err(JobError::Forbidden(NEEDS_ALTER.to_owned()))
        }
    }

    /// Connects with the credentials of a job.
    pub(crate) async fn open(
        runtime: &JobRuntime,
        owner: &str,
        spec: &JobSpec,
    ) -> Result<Self, JobError> {
        let mut renew_at_ms = i64::MAX;
        let credentials = if !runtime.authenticates() {
            None
        } else if let Some(secret) = &spec.credentials_secret {
            Some(from_secret(runtime, secret)?)
        } else {
            let mechanism = token_mechanism(runtime)?;
            let token = token(runtime, owner).await?;
            // Renew the login one margin before the token expires. If the token has less than two
            // margins left, renew it after half of the remaining time.
            let (expiry_ms, _) = token.ends_ms;
            renew_at_ms = expiry_ms - RENEWAL_MARGIN_MS.min((expiry_ms - now_ms()) / 2);
            Some(SaslCredentials::Scram {
                mechanism,
                user: token.id,
                password: token.hmac,
                by_token: true,
            })
        };
        let kafka = runtime.kafka(credentials);

        let mut delays_ms = LOGIN_DELAYS_MS.into_iter();
        loop {
            let error = match connect(&kafka).await {
                Ok(client) => {
                    return Ok(Self {
                        client,
                        kafka,
                        user: user_of(runtime, owner, spec)?,
                        renew_at_ms,
                    });
                }
                Err(error) => error,
            };
            let Some(delay_ms) = delays_ms.next() else {
                return Err(JobError::Unavailable(format!(
                    "the job cannot log in: {error}"
                )));
            };
            sleep(Duration::from_millis(delay_ms)).await;
        }
    }
}

/// Reads the SASL credentials in a secret that is a client properties file.
fn from_secret(runtime: &JobRuntime, secret: &str) -> Result<SaslCredentials, JobError> {
    let path = runtime.config.secrets.path(secret)?;
    (runtime.config.load_credentials)(&path).map_err(|error| {
        // The error may quote the file, so it is only logged.
        tracing::warn!(
            secret,
            error = error.to_string(),
            "cannot read a job's credentials"
        );
        JobError::Unavailable(format!(
            "secret {secret} is missing, or is not a client properties file with SASL credentials"
        ))
    })
}

/// Returns the SCRAM mechanism for a login with a token: the service's own, or else the first that
/// the broker offers.
fn token_mechanism(runtime: &JobRuntime) -> Result<Scram, JobError> {
    if let Some(SaslCredentials::Scram { mechanism, .. }) = runtime.config.credentials {
        return Ok(mechanism);
    }

    let offered = runtime
        .config
        .sasl_mechanisms
        .iter()
        .find_map(|name| Scram::from_name(name));
    offered.ok_or_else(|| JobError::Invalid(NEEDS_SCRAM.to_owned()))
}

/// Returns a token of `owner` that is not about to expire. The broker keeps the tokens, so restarts
/// and retries reuse one, and the service stores none.
async fn token(runtime: &JobRuntime, owner: &str) -> Result<DelegationToken, JobError> {
    let mut client = connect(&runtime.kafka(runtime.config.credentials.clone())).await?;

    let is_usable = |token: &DelegationToken| {
        let (expiry_ms, _) = token.ends_ms;
        token.owner == owner && expiry_ms > now_ms() + 2 * RENEWAL_MARGIN_MS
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
