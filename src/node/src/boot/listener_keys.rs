//! Checks at startup that no listener setting which restricts access is silently ignored.
//!
//! [`check`] goes through the JAAS configurations and Kafka's per-listener keys, such as
//! `listener.name.external.ssl.client.auth`. Startup fails if a restriction is meant for an
//! existing listener but would not take effect. A key for a listener or protocol that this broker
//! does not serve only causes a warning, because there is nothing for it to protect.

use tailwater_metadata::config::BrokerSettings;
use tailwater_security::tls::ClientAuth;
use tailwater_server::{ListenerConfig, Mechanism};
use tailwater_settings::jaas::{self, JaasError};
use tailwater_settings::{BrokerPair, Settings, SettingsError};

use super::listeners::items;

const PREFIX: &str = "listener.name.";
const MECHANISMS: &str = "sasl.enabled.mechanisms";
const RECEIVE_SIZE: &str = "sasl.server.max.receive.size";
const CLIENT_AUTH: &str = "ssl.client.auth";

/// The reason why a JAAS configuration or a per-listener key cannot be honoured.
#[derive(Debug, thiserror::Error)]
enum ListenerKeyError {
    #[error("it has no effect: write the listener and the mechanism in lower case")]
    NotLowerCase,
    #[error("it has no effect with this mechanism in its name: correct or remove the mechanism")]
    WrongMechanism,
    #[error("all listeners share one limit, now {shared_bytes}: set {RECEIVE_SIZE}")]
    SharedLimit { shared_bytes: usize },
    #[error(transparent)]
    Jaas(#[from] JaasError),
    #[error(
        "it lists users with their passwords, which this broker does not read from its \
         configuration: `tailwater users add NAME` creates a credential for both SCRAM and PLAIN"
    )]
    ListsUsers,
    #[error(
        "Java plug-ins cannot run here, and ignoring this login module could admit clients that \
         it rejects: use Kafka's PlainLoginModule, ScramLoginModule or OAuthBearerLoginModule"
    )]
    CustomLoginModule,
}

/// Checks all JAAS configurations and `listener.name.*` keys against the configured listeners.
///
/// # Errors
/// The first key that cannot be honoured.
pub(super) fn check(
    settings: &Settings,
    listeners: &[ListenerConfig],
) -> Result<(), SettingsError> {
    for BrokerPair { name, value, .. } in settings.broker_pairs() {
        let Some(key) = BrokerSettings::base_name(name) else {
            continue;
        };

        // A name has the form `KEY`, `listener.name.LISTENER.KEY` or
        // `listener.name.LISTENER.MECHANISM.KEY`.
        let scope = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.strip_suffix(key));
        let scope = scope.map(|scope| Scope::new(scope.trim_end_matches('.'), listeners));

        let checked = if key == "sasl.jaas.config" {
            check_jaas(value, scope, listeners)
        } else if let Some(scope) = scope
            && BrokerSettings::has_effect(name)
        {
            check_scope(settings, name, key, scope)
        } else {
            Ok(())
        };
        checked.map_err(|reason| settings.reject(name, reason))?;
    }

    for listener in listeners {
        if listener.sasl.is_some() {
            check_sasl_listener(settings, listener)?;
        }
    }
    Ok(())
}

/// The `LISTENER` or `LISTENER.MECHANISM` part of a key.
#[derive(Clone, Copy)]
struct Scope<'a> {
    text: &'a str,
    /// The configured listener that the key names, matched case-insensitively.
    listener: Option<&'a ListenerConfig>,
    mechanism: Option<&'a str>,
}

impl<'a> Scope<'a> {
    fn new(text: &'a str, listeners: &'a [ListenerConfig]) -> Self {
        let find = |name: &str| {
            listeners
                .iter()
                .find(|listener| listener.name == name.to_uppercase())
        };

        // A listener's name may contain a dot, so try the whole text before splitting off a
        // mechanism.
        let (listener, mechanism) = match (find(text), text.split_once('.')) {
            (None, Some((name, mechanism))) => (find(name), Some(mechanism)),
            (listener, _) => (listener, None),
        };
        Self {
            text,
            listener,
            mechanism,
        }
    }

    /// Returns the reason why `key` has no effect under this listener and mechanism prefix, or
    /// `None` if it takes effect.
    fn mismatch(&self, key: &str) -> Option<ListenerKeyError> {
        if self.text != self.text.to_lowercase() {
            return Some(ListenerKeyError::NotLowerCase);
        }

        // Without a mechanism in the name, the key applies. With one, the key must be a setting
        // that can differ between mechanisms.
        let mechanism = self.mechanism?;
        let is_known =
            mechanism == "gssapi" || Mechanism::from_name(&mechanism.to_uppercase()).is_some();
        let applies = match key {
            MECHANISMS | RECEIVE_SIZE => false,
            _ if key.starts_with("sasl.oauthbearer.") => mechanism == "oauthbearer",
            _ => is_known && !key.starts_with("ssl."),
        };
        if applies {
            return None;
        }
        Some(ListenerKeyError::WrongMechanism)
    }
}

/// Checks the per-listener setting `name`, which sets `key` for `scope`.
fn check_scope(
    settings: &Settings,
    name: &str,
    key: &str,
    scope: Scope<'_>,
) -> Result<(), ListenerKeyError> {
    let is_served = scope.listener.is_some_and(|listener| {
        if key.starts_with("ssl.") {
            listener.tls.is_some()
        } else {
            listener.sasl.is_some()
        }
    });
    if !is_served {
        settings.warn(
            name,
            "ignored: no listener for clients has this name and uses this protocol",
        );
        return Ok(());
    }

    if let Some(reason) = scope.mismatch(key) {
        // The `ssl.key*` settings configure the broker's own certificate and do not restrict client
        // access.
        if !key.starts_with("ssl.key") {
            return Err(reason);
        }
        settings.warn(name, &reason.to_string());
    }

    // All listeners share one size limit. Ignoring a lower limit would loosen a restriction,
    // whereas ignoring a higher one is safe.
    if key == RECEIVE_SIZE {
        let size = |name| settings.value(name)?.0.trim().parse::<usize>().ok();
        let shared = size(key).unwrap_or_else(|| BrokerSettings::default().sasl_message_bytes_max);
        let reason = ListenerKeyError::SharedLimit {
            shared_bytes: shared,
        };
        match size(name) {
            Some(per_listener) if per_listener < shared => return Err(reason),
            Some(per_listener) if per_listener > shared => settings.warn(name, &reason.to_string()),
            _ => {}
        }
    }
    Ok(())
}

/// Rejects a SASL listener without mechanisms, and warns if it ignores the broker-wide
/// `ssl.client.auth`.
fn check_sasl_listener(
    settings: &Settings,
    listener: &ListenerConfig,
) -> Result<(), SettingsError> {
    let prefix = format!("{PREFIX}{}.", listener.name.to_lowercase());
    let per_listener = format!("{prefix}{MECHANISMS}");
    let name = match settings.value(&per_listener) {
        Some(_) => per_listener.as_str(),
        None => MECHANISMS,
    };
    if settings
        .value(name)
        .is_some_and(|(list, _)| items(list).next().is_none())
    {
        let reason = format!(
            "the SASL listener {} needs at least one mechanism",
            listener.name
        );
        return Err(settings.reject(name, reason));
    }

    // Warn if the user asked for client certificates broker-wide, but this listener does not
    // request them.
    let per_listener = format!("{prefix}{CLIENT_AUTH}");
    let is_requested = settings
        .value(CLIENT_AUTH)
        .is_some_and(|(value, _)| value.trim() != "none");
    let is_off = listener
        .tls
        .as_ref()
        .is_some_and(|tls| tls.client_auth == ClientAuth::None);
    if is_requested && is_off && settings.value(&per_listener).is_none() {
        let reason =
            format!("as in Kafka, it does not apply to SASL_SSL listeners: set {per_listener}");
        settings.warn(CLIENT_AUTH, &reason);
    }
    Ok(())
}

/// Checks a JAAS configuration. Only Kafka's built-in login modules are accepted, and `user_*`
/// options (users with their passwords) are rejected if they would apply to a listener that offers
/// PLAIN.
fn check_jaas(
    value: &str,
    scope: Option<Scope<'_>>,
    listeners: &[ListenerConfig],
) -> Result<(), ListenerKeyError> {
    if value.trim().is_empty() {
        return Ok(());
    }

    let module = jaas::parse(value)?;
    let lists_users = module.options.keys().any(|name| name.starts_with("user_"));
    let serves_plain = |listener: &ListenerConfig| {
        listener
            .sasl
            .as_ref()
            .is_some_and(|sasl| sasl.mechanisms.contains(&Mechanism::Plain))
    };
    let applies_to_plain = match scope {
        Some(scope) => scope.listener.is_some_and(serves_plain),
        None => listeners.iter().any(serves_plain),
    };
    if applies_to_plain && lists_users {
        return Err(ListenerKeyError::ListsUsers);
    }

    let is_gssapi = scope.is_some_and(|scope| scope.mechanism == Some("gssapi"));
    match module.class.as_str() {
        "org.apache.kafka.common.security.plain.PlainLoginModule"
        | "org.apache.kafka.common.security.scram.ScramLoginModule"
        | "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule" => Ok(()),
        // This broker never offers GSSAPI, so ignoring the Kerberos module admits no extra client.
        "com.sun.security.auth.module.Krb5LoginModule" if is_gssapi => Ok(()),
        _ => Err(ListenerKeyError::CustomLoginModule),
    }
}
