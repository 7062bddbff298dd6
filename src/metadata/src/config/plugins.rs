//! Keys that name Java plug-ins which could restrict access.
//!
//! Java classes cannot run here, and ignoring one could admit clients that it rejects. So these
//! keys accept only Kafka's own classes whose behaviour this broker implements. The authorizer,
//! principal builder, policy and quota callback keys are restricted in the same way by their key
//! tables.
//!
//! Plug-ins that cannot restrict access have no effect: metric reporters, custom replica selectors,
//! tiered storage, the share persister, the store of topology descriptions, and the classes with
//! which a broker obtains its own client credentials.

use crate::MetadataError;

const CALLBACK_HANDLER: &str = "sasl.server.callback.handler.class";

const PLAIN_HANDLER: &str =
    "org.apache.kafka.common.security.plain.internals.PlainServerCallbackHandler";
const SCRAM_HANDLER: &str =
    "org.apache.kafka.common.security.scram.internals.ScramServerCallbackHandler";
const OAUTH_HANDLER: &str =
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler";
const UNSECURED_OAUTH_HANDLER: &str = "org.apache.kafka.common.security.oauthbearer.internals.\
                                       unsecured.OAuthBearerUnsecuredValidatorCallbackHandler";
const GSSAPI_HANDLER: &str =
    "org.apache.kafka.common.security.authenticator.SaslServerCallbackHandler";

/// Returns the built-in values that `key` accepts, or `None` if `key` does not name a plug-in that
/// could restrict access. `name` is `key` with its listener and mechanism prefixes.
fn builtins(name: &str, key: &str) -> Option<&'static [&'static str]> {
    Some(match key {
        CALLBACK_HANDLER => builtin_handlers(name),
        "sasl.login.class" => &[
            "org.apache.kafka.common.security.authenticator.DefaultLogin",
            "org.apache.kafka.common.security.kerberos.KerberosLogin",
            "org.apache.kafka.common.security.oauthbearer.internals.OAuthBearerRefreshingLogin",
        ],
        "sasl.oauthbearer.jwt.validator.class" => &[
            "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
            "org.apache.kafka.common.security.oauthbearer.BrokerJwtValidator",
        ],
        "security.providers" => &[],
        "ssl.engine.factory.class" => &[
            "org.apache.kafka.common.security.ssl.DefaultSslEngineFactory",
            "org.apache.kafka.common.security.ssl.CommonNameLoggingSslEngineFactory",
        ],
        // Other values select code from a third-party security provider.
        "ssl.provider" => &["SunJSSE"],
        "ssl.keymanager.algorithm" => &["SunX509", "NewSunX509", "PKIX"],
        "ssl.trustmanager.algorithm" => &["PKIX", "SunPKIX", "SunX509", "X509", "X.509"],
        _ => return None,
    })
}

/// Returns the built-in callback handlers for the SASL mechanism in `name`. In Kafka, configuring
/// another mechanism's handler rejects every client.
fn builtin_handlers(name: &str) -> &'static [&'static str] {
    let prefix = name.strip_suffix(CALLBACK_HANDLER).unwrap_or_default();
    // The prefix has the form `listener.name.LISTENER.MECHANISM.`.
    match prefix.split('.').nth(3) {
        Some("plain") => &[PLAIN_HANDLER],
        Some("scram-sha-256" | "scram-sha-512") => &[SCRAM_HANDLER],
        Some("oauthbearer") => &[OAUTH_HANDLER, UNSECURED_OAUTH_HANDLER],
        Some("gssapi") => &[GSSAPI_HANDLER],
        _ => &[
            PLAIN_HANDLER,
            SCRAM_HANDLER,
            OAUTH_HANDLER,
            UNSECURED_OAUTH_HANDLER,
        ],
    }
}

/// Checks the trimmed `value` of `name`, which is `key` with any listener and mechanism prefix.
///
/// # Errors
/// `InvalidConfig` if it names a plug-in that could restrict access and is not built in.
pub(super) fn check(name: &str, key: &str, value: &str) -> Result<(), MetadataError> {
    let Some(builtins) = builtins(name, key) else {
        return Ok(());
    };

    // Java matches algorithm names case-insensitively.
    let is_builtin = |builtin: &&str| {
        if key.ends_with(".algorithm") {
            builtin.eq_ignore_ascii_case(value)
        } else {
            *builtin == value
        }
    };
    if value.is_empty() || builtins.iter().any(is_builtin) {
        return Ok(());
    }

    let alternatives = match builtins {
        [] => String::new(),
        _ => format!(", or set it to one of: {}", builtins.join(", ")),
    };
    Err(MetadataError::InvalidConfig(format!(
        "Invalid value {value} for configuration {name}: Java plug-ins cannot run here, and \
         ignoring this one could admit clients that it rejects. Remove the key{alternatives}."
    )))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::broker_keys::broker_keys;
    use crate::config::{Alteration, BrokerSettings, ConfigOperation, ConfigType};

    fn accepts(name: &str, value: &str) -> bool {
        BrokerSettings::from_pairs(&[(name.to_owned(), value.to_owned())].into()).is_ok()
    }

    #[test]
    fn every_class_key_is_rejected_or_known_to_be_harmless() {
        const HARMLESS: [&str; 9] = [
            "group.share.dlq.manager.class.name",
            "group.share.persister.class.name",
            "group.streams.topology.description.plugin.class",
            "remote.log.metadata.manager.class.name",
            "remote.log.storage.manager.class.name",
            "replica.selector.class",
            "sasl.client.callback.handler.class",
            "sasl.login.callback.handler.class",
            "sasl.oauthbearer.jwt.retriever.class",
        ];
        let suffixes = [".class", ".class.name", ".provider", ".providers"];
        for key in broker_keys().map(|key| &key.key) {
            let is_class = key.kind == ConfigType::Class
                || suffixes.iter().any(|suffix| key.name.ends_with(suffix));
            if !is_class || HARMLESS.contains(&key.name) {
                continue;
            }
            for prefix in ["", "listener.name.a.", "listener.name.a.plain."] {
                let name = format!("{prefix}{}", key.name);
                assert!(!accepts(&name, "com.example.A"), "{name}");
                let value = Some("com.example.A".to_owned());
                for alteration in [
                    Alteration::Replace(vec![(name.clone(), value.clone())]),
                    Alteration::Operations(vec![ConfigOperation {
                        name: name.clone(),
                        operation: 0,
                        value: value.clone(),
                    }]),
                ] {
                    assert!(alteration.of_broker(&BTreeMap::new()).is_err(), "{name}");
                }
            }
        }
    }

    #[test]
    fn builtin_classes_are_accepted_for_their_own_mechanism() {
        let handler = |mechanism| format!("listener.name.a.{mechanism}.{CALLBACK_HANDLER}");
        assert!(accepts(&handler("plain"), PLAIN_HANDLER));
        assert!(accepts(&handler("scram-sha-512"), SCRAM_HANDLER));
        assert!(accepts(&handler("oauthbearer"), UNSECURED_OAUTH_HANDLER));
        assert!(!accepts(&handler("plain"), OAUTH_HANDLER));
        let lookalike = "com.example.OAuthBearerUnsecuredValidatorCallbackHandler";
        assert!(!accepts(&handler("oauthbearer"), lookalike));
        assert!(accepts("ssl.trustmanager.algorithm", "pkix"));
        assert!(accepts(
            "listener.name.a.principal.builder.class",
            "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder"
        ));
    }
}
