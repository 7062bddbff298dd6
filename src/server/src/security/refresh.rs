//! Security tasks that no request drives: checking and creating users at startup, loading dynamic
//! keystores and OAuth keys (JWKS), and deleting expired delegation tokens.
//!
//! The *first user* is a SCRAM user that the configuration names, so that someone can authenticate
//! to a new cluster. The tasks run on shard 0, the first of the server's threads, with file and
//! network I/O on worker threads. [`refresh_periodically`] is the loop for the recurring tasks.

use std::sync::Arc;

use tailwater_broker::{Broker, BrokerError};
use tailwater_metadata::{MetadataError, Upsertion};
use tailwater_security::http::HttpError;
use tailwater_security::oauth::JwksError;
use tailwater_security::{Account, Acl, Decoy, ITERATIONS_DEFAULT, Scram, Shape, random_bytes};
use tailwater_shards::{Instant, expiry_clock_ms, now, sleep, spawn_blocking, spawn_blocking_io};

use super::ListenerSecurity;
use crate::config::{FirstUser, ServerConfig};
use crate::constants::{FIRST_USER_RETRY, SECURITY_REFRESH_INTERVAL};
use crate::error::StartError;
use crate::shard::Shard;

/// The Kafka config key for a listener's keystore file.
const KEYSTORE: &str = "ssl.keystore.location";

/// The size of the first user's random salts.
const SALT_BYTES: usize = 24;

/// A failure to store the credentials of a configured user.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the first user {name}: {error}")]
pub(crate) struct FirstUserError {
    name: String,
    error: BrokerError,
}

impl FirstUserError {
    fn new(user: &FirstUser, error: BrokerError) -> Self {
        Self {
            name: user.name.clone(),
            error,
        }
    }
}

/// Stored access rules that the configuration would not enforce.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster has {0}, so every client could read and change everything: start with --secure or \
     with your security settings, or turn the protection off with --secure=false"
)]
pub(crate) struct UnenforcedAccess(&'static str);

/// Checks that the stored ACLs and users have an effect, as far as the configuration demands it.
pub(crate) fn check_access_is_enforced(
    broker: &Broker,
    config: &ServerConfig,
) -> Result<(), UnenforcedAccess> {
    let image = broker.image();
    if image.settings().access.is_some() {
        return Ok(());
    }

    // The broker creates the ACLs of the services' user even without an authorizer.
    let services_user = config.security.services_user.as_ref();
    let services_principal = services_user.map(|(user, _)| format!("User:{}", user.name));
    let is_operators = |acl: Acl| Some(&*acl.principal) != services_principal.as_deref();
    if config.security.acls_need_authorizer && image.security().acls.iter().any(is_operators) {
        return Err(UnenforcedAccess("ACLs, but this broker has no authorizer"));
    }
    check_users_are_enforced(broker, config)
}

/// Checks only the stored users. That suffices for a read-only broker, which serves nothing while
/// it has ACLs and no authorizer.
pub(crate) fn check_users_are_enforced(
    broker: &Broker,
    config: &ServerConfig,
) -> Result<(), UnenforcedAccess> {
    let has_users = !broker.image().security().credentials.is_empty();
    if config.security.users_need_authentication && has_users {
        return Err(UnenforcedAccess(
            "users, but no listener of this broker authenticates clients",
        ));
    }
    Ok(())
}

/// Creates the first user's SCRAM credentials, unless the user already exists.
///
/// # Errors
/// The name or password is invalid, or the metadata log cannot be written.
pub(crate) async fn create_first_user(broker: &Broker, user: &FirstUser) -> Result<(), StartError> {
    let exists = broker
        .image()
        .security()
        .mechanisms_of(&user.name)
        .next()
        .is_some();
    if exists {
        return Ok(());
    }

    for scram in Scram::ALL {
        let salt = random_bytes::<SALT_BYTES>().to_vec();
        let stored = store_credential(broker, user, scram, salt).await;
        stored
            .flatten()
            .map_err(|error| StartError::config(FirstUserError::new(user, error)))?;
    }
    Ok(())
}

/// Creates the first user like [`create_first_user`], on a cluster node. Retries until the
/// controller responds.
///
/// Several nodes do this at once, and a node may stop after it has stored the credential of only
/// one SCRAM mechanism. The salts are therefore derived from the cluster ID instead of being
/// random. All nodes then store the same credentials. They can also tell an incomplete first user,
/// which has the derived salt, from a user whose password an operator has changed.
///
/// # Errors
/// The name or password is invalid.
pub(crate) async fn create_first_user_in_cluster(
    broker: &Broker,
    user: &FirstUser,
) -> Result<(), FirstUserError> {
    // `Decoy` is used here only to derive a salt from the user's name and the cluster ID.
    let cluster_id = broker.cluster_id();
    let salt = |scram| Decoy::new(scram, &user.name, cluster_id.as_bytes(), &Shape::default()).salt;

    // A credential is to be created if the user lacks it and all of the user's other credentials
    // have the derived salts. Any other salt means that someone has changed the user.
    let is_missing = |scram| {
        let image = broker.image();
        Scram::ALL.into_iter().all(|mechanism| {
            match image.security().account(&user.name, mechanism) {
                Account::Known(_, credential) => {
                    mechanism != scram && credential.salt == salt(mechanism)
                }
                Account::Unknown(_) => true,
            }
        })
    };

    for scram in Scram::ALL {
        while is_missing(scram) {
            match store_credential(broker, user, scram, salt(scram).to_vec()).await {
                Ok(stored) => {
                    stored.map_err(|error| FirstUserError::new(user, error))?;
                    break;
                }
                Err(error) => tracing::warn!(%error, "failed to create the first user; retrying"),
            }
            sleep(FIRST_USER_RETRY).await;
        }
    }
    Ok(())
}

/// Creates the ACLs in `acls` that do not exist yet.
pub(crate) async fn create_missing_acls(broker: &Broker, acls: &[Acl]) -> Result<(), BrokerError> {
    let mut missing = acls.to_vec();
    missing.retain(|acl| !broker.image().security().acls.contains(acl));
    if missing.is_empty() {
        Ok(())
    } else {
        broker.create_acls(missing).await
    }
}

/// Stores one credential. As in Kafka, a request may alter a user only once, so each mechanism
/// needs a call of its own.
///
/// The outer error means that the call failed, and the inner error is the controller's rejection.
async fn store_credential(
    broker: &Broker,
    user: &FirstUser,
    scram: Scram,
    salt: Vec<u8>,
) -> Result<Result<(), BrokerError>, BrokerError> {
    let salted = spawn_blocking({
        let password = user.password.clone();
        let salt = salt.clone();
        move || {
            scram.salted(
                password.0.as_bytes(),
                &salt,
                ITERATIONS_DEFAULT.unsigned_abs(),
            )
        }
    });
    let upsertion = Upsertion {
        user: Arc::from(&*user.name),
        mechanism: scram.code(),
        iterations: ITERATIONS_DEFAULT,
        salted: salted.await,
        salt,
    };

    let altered = broker
        .alter_credentials(Vec::new(), vec![upsertion])
        .await?;
    let outcome = altered.into_iter().try_for_each(|(_, outcome)| outcome);
    Ok(outcome.map_err(BrokerError::from))
}

/// Returns the prefix of a listener's config keys.
fn prefix(listener_security: &ListenerSecurity) -> String {
    format!("listener.name.{}.", listener_security.name.to_lowercase())
}

/// Applies the dynamically configured keystores to new connections. On failure the previous
/// certificate stays in use, and the error is logged once.
pub(crate) async fn renew_certificates(
    broker: &Broker,
    listener_securities: &[Arc<ListenerSecurity>],
) {
    for listener_security in listener_securities {
        if !listener_security.uses_tls() {
            continue;
        }

        // A dynamic config for this listener takes precedence over the general config, which does
        // not apply to a listener with a keystore of its own.
        let image = broker.image();
        let listener_key = format!("{}{KEYSTORE}", prefix(listener_security));
        let mut file = image.settings().value(&listener_key);
        if file.is_none() && !listener_security.has_own_keystore {
            file = image.settings().value(KEYSTORE);
        }
        let file = file.map(str::to_owned);

        let renewing = Arc::clone(listener_security);
        let name = &*listener_security.name;
        match spawn_blocking_io(move || renewing.use_keystore(file)).await {
            Ok(false) => {}
            Ok(true) => tracing::info!(listener = name, "TLS certificate reloaded"),
            Err(reason) => {
                tracing::error!(
                    listener = name,
                    error = %reason,
                    "failed to reload the TLS certificate; keeping the previous one"
                );
            }
        }
    }
}

/// A failure to load an identity provider's keys.
#[derive(Debug, thiserror::Error)]
enum KeyLoadError {
    #[error(transparent)]
    Fetch(#[from] HttpError),
    #[error("{redacted_url}: {error}")]
    Invalid {
        redacted_url: String,
        error: JwksError,
    },
}

/// Reloads the JWKS of each listener whose keys are due. May wait for a slow identity provider.
pub(crate) async fn renew_keys(listener_securities: &[Arc<ListenerSecurity>]) {
    for listener_security in listener_securities {
        let Some(url) = listener_security.keys_due(now()) else {
            continue;
        };
        let Some(tokens) = listener_security.tokens.clone() else {
            continue;
        };

        let trust = listener_security
            .sasl
            .as_ref()
            .and_then(|sasl| sasl.oauth.keys_trust.clone());
        let read = move || {
            let keys = tailwater_security::http::keys(&url, trust.as_ref())?;
            tokens
                .replace_keys(&keys)
                .map_err(|error| KeyLoadError::Invalid {
                    redacted_url: tailwater_security::http::redact_url(&url),
                    error,
                })
        };

        let loaded = spawn_blocking_io(read).await;
        listener_security.record_key_load(now(), loaded.is_ok());
        if let Err(error) = loaded {
            tracing::error!(listener = &*listener_security.name, %error, "failed to load the JWKS");
        }
    }
}

/// Validates the keystores named in a dynamic config change.
///
/// # Errors
/// A keystore cannot be loaded.
pub(crate) async fn check(
    shard: &Shard,
    settings: Vec<(&String, &Option<String>)>,
) -> Result<(), BrokerError> {
    for (name, file) in settings {
        let Some(file) = file else {
            continue;
        };
        let Some(key_prefix) = name.strip_suffix(KEYSTORE) else {
            continue;
        };

        // A key without a prefix applies to all listeners.
        for listener_security in &shard.security.listener_securities {
            if !key_prefix.is_empty() && key_prefix != prefix(listener_security) {
                continue;
            }
            let listener = Arc::clone(listener_security);
            let file = file.clone();
            let loaded = spawn_blocking(move || listener.try_keystore(&file)).await;
            loaded.map_err(|reason| {
                BrokerError::Metadata(MetadataError::InvalidConfig(format!("{name}: {reason}")))
            })?;
        }
    }
    Ok(())
}

/// Periodically reloads certificates and keys and deletes expired tokens. Never returns.
pub(crate) async fn refresh_periodically(
    broker: Broker,
    listener_securities: Vec<Arc<ListenerSecurity>>,
) {
    let mut swept = now();
    loop {
        sleep(SECURITY_REFRESH_INTERVAL).await;
        renew_certificates(&broker, &listener_securities).await;
        renew_keys(&listener_securities).await;
        delete_expired_tokens(&broker, &mut swept).await;
    }
}

/// Deletes the expired delegation tokens, if the check interval has passed since `swept`.
async fn delete_expired_tokens(broker: &Broker, swept: &mut Instant) {
    let image = broker.image();

    let interval_ms = image.settings().token_expiry_check_interval_ms;
    let is_due = i64::try_from((now() - *swept).as_millis()).is_ok_and(|past| past >= interval_ms);
    if !is_due {
        return;
    }

    *swept = now();
    let Some(at) = expiry_clock_ms() else {
        return;
    };
    let mut tokens = image.security().tokens.values();
    if tokens.any(|token| token.has_expired(at))
        && let Err(error) = broker.sweep_tokens(at).await
    {
        tracing::warn!(%error, "failed to delete expired delegation tokens");
    }
}
