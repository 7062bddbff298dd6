//! What security needs while the server runs: certificates that are exchanged, the keys of identity providers, and
//! delegation tokens whose time is up. Runs on shard 0; what reads files or asks others is done aside.

use std::sync::Arc;

use tailwater_broker::metadata::Upsertion;
use tailwater_broker::{Broker, BrokerError};
use tailwater_security::tls::Secret;
use tailwater_security::{ITERATIONS_GOOD, Scram, random_bytes};
use tailwater_shards::{Instant, apart, aside, now, sleep, wall_clock_ms};

use super::Entrance;
use crate::error::StartError;
use crate::limits::UPKEEP_INTERVAL;
use crate::shard::Shard;

/// Kafka's key of the file with a listener's certificate.
const KEYSTORE: &str = "ssl.keystore.location";

/// A user who is there from the first start on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstUser {
    /// The name.
    pub name: String,
    /// Hashed into a credential at the first start, and not kept.
    pub password: Secret,
}

/// Gives the first user a credential, unless there is one of that name.
///
/// # Errors
/// The name or the password is no good, or the log cannot be written.
pub(crate) async fn let_in_first(broker: &Broker, user: &FirstUser) -> Result<(), StartError> {
    let name: Arc<str> = Arc::from(&*user.name);
    let image = broker.image();
    if image.security().mechanisms_of(&name).next().is_some() {
        return Ok(());
    }
    let refuse = |why: String| StartError::Config(format!("the first user, {name}: {why}"));
    for scram in Scram::ALL {
        let salt = random_bytes::<24>().to_vec();
        let password = user.password.clone();
        let salted = aside({
            let salt = salt.clone();
            move || scram.salted(password.0.as_bytes(), &salt, ITERATIONS_GOOD.unsigned_abs())
        });
        let upsertion = Upsertion {
            user: Arc::clone(&name),
            mechanism: scram.code(),
            iterations: ITERATIONS_GOOD,
            salted: salted.await,
            salt,
        };
        // As in Kafka, a request changes a user once.
        let altered = broker.alter_credentials(Vec::new(), vec![upsertion]).await;
        for (_, outcome) in altered.map_err(|error| refuse(error.to_string()))? {
            outcome.map_err(|refused| refuse(refused.to_string()))?;
        }
    }
    Ok(())
}

/// How the settings of a listener begin.
fn prefix(entrance: &Entrance) -> String {
    format!("listener.name.{}.", entrance.name.to_lowercase())
}

/// Reads the certificates of all listeners that have changed, from the next connection on. What cannot be read
/// leaves what was there before, and is told once.
pub(crate) async fn renew_certificates(broker: &Broker, entrances: &[Arc<Entrance>]) {
    for entrance in entrances.iter().filter(|entrance| entrance.encrypts()) {
        let image = broker.image();
        let own = format!("{}{KEYSTORE}", prefix(entrance));
        let general = || {
            image
                .settings()
                .value(KEYSTORE)
                .filter(|_| !entrance.has_own_keystore)
        };
        let file = image
            .settings()
            .value(&own)
            .or_else(general)
            .map(str::to_owned);
        let renewing = Arc::clone(entrance);
        let name = &*entrance.name;
        match apart(move || renewing.renew(file.as_deref())).await {
            Ok(false) => {}
            Ok(true) => tracing::warn!(listener = name, "the certificate was exchanged"),
            Err(why) => {
                tracing::error!(listener = name, "the certificate stays what it was: {why}");
            }
        }
    }
}

/// Reads the keys of identity providers where they are due. A provider takes its time.
pub(crate) async fn renew_keys(entrances: &[Arc<Entrance>]) {
    for entrance in entrances {
        let (Some(url), Some(tokens)) = (entrance.keys_due(now()), entrance.tokens.clone()) else {
            continue;
        };
        let trust = entrance
            .sasl
            .as_ref()
            .and_then(|sasl| sasl.oauth.keys_trust.clone());
        let read = move || {
            let keys = tailwater_security::http::keys(&url, trust.as_ref())?;
            tokens
                .replace_keys(&keys)
                .map_err(|why| format!("{}: {why}", tailwater_security::http::redact_url(&url)))
        };
        let taken = apart(read).await;
        entrance.keys_tried(now(), taken.is_ok());
        if let Err(error) = taken {
            tracing::error!(listener = &*entrance.name, %error, "failed to load the JWKS");
        }
    }
}

/// Checks keystores that somebody wants to be used from now on.
///
/// # Errors
/// One is no good.
pub(crate) async fn check(
    shard: &Shard,
    settings: Vec<(&String, &Option<String>)>,
) -> Result<(), BrokerError> {
    for (name, file) in settings {
        let (Some(file), Some(of)) = (file, name.strip_suffix(KEYSTORE)) else {
            continue;
        };
        for entrance in &shard.guard.entrances {
            if !of.is_empty() && of != prefix(entrance) {
                continue;
            }
            let (trying, file) = (Arc::clone(entrance), file.clone());
            let tried = aside(move || trying.try_keystore(&file)).await;
            tried.map_err(|why| BrokerError::InvalidConfig(format!("{name}: {why}")))?;
        }
    }
    Ok(())
}

/// Looks after everything, for ever.
pub(crate) async fn keep_up(broker: Broker, entrances: Vec<Arc<Entrance>>) {
    let mut swept = now();
    loop {
        sleep(UPKEEP_INTERVAL).await;
        renew_certificates(&broker, &entrances).await;
        renew_keys(&entrances).await;
        sweep(&broker, &mut swept).await;
    }
}

async fn sweep(broker: &Broker, swept: &mut Instant) {
    let image = broker.image();
    let [_, _, interval_ms] = image.settings().token_times_ms;
    let is_due = i64::try_from((now() - *swept).as_millis()).is_ok_and(|past| past >= interval_ms);
    if !is_due {
        return;
    }
    *swept = now();
    let at = wall_clock_ms();
    let mut tokens = image.security().tokens.values();
    if tokens.any(|token| token.has_expired(at))
        && let Err(error) = broker.sweep_tokens(at).await
    {
        tracing::warn!("delegation tokens whose time is up are still there: {error}");
    }
}
