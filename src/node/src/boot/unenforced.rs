//! Checks at startup for safety settings whose feature is turned off, such as a client CA on a
//! broker without TLS.
//!
//! A setting that states a restriction stops the startup, because the broker would admit what the
//! setting forbids. A setting that only prepares a feature causes a warning.

use tailwater_server::ListenerConfig;
use tailwater_settings::{Settings, SettingsError};

const NO_TLS: &str = "no listener uses TLS; set tls-cert, and use SSL:// or SASL_SSL:// in listen";
const NO_SASL: &str = "no listener authenticates its clients; use SASL_SSL:// in listen";
const NO_AUTHORIZER: &str = "every client may do everything, because authorizer.class.name is not \
                             set";
const NO_BUCKET: &str = "nothing is uploaded, because remote-storage is not set";

/// Checks the settings that depend on TLS, SASL, the authorizer or the bucket.
///
/// # Errors
/// The first restriction that would not be enforced.
pub(super) fn check(
    settings: &Settings,
    listeners: &[ListenerConfig],
) -> Result<(), SettingsError> {
    let value = |name: &str| match settings.value(name) {
        Some((value, _)) if settings.is_set(name) => value.trim(),
        _ => "",
    };
    let warn_if_set = |names: &[&str], reason: &str| {
        for name in names.iter().filter(|name| !value(name).is_empty()) {
            settings.warn(name, &format!("has no effect: {reason}"));
        }
    };

    if listeners.iter().all(|listener| listener.tls.is_none()) {
        for name in ["tls-client-ca", "tls-cert", "tls-key"] {
            if !value(name).is_empty() {
                return Err(settings.reject(name, NO_TLS));
            }
        }
        if value("ssl.client.auth") == "required" {
            return Err(settings.reject("ssl.client.auth", NO_TLS));
        }
        warn_if_set(&["ssl.keystore.key", "ssl.keystore.location"], NO_TLS);
    }

    if listeners.iter().all(|listener| listener.sasl.is_none()) {
        warn_if_set(&["first-user", "sasl.enabled.mechanisms"], NO_SASL);
    }

    if value("authorizer.class.name").is_empty() {
        let allow_everyone = "allow.everyone.if.no.acl.found";
        if value(allow_everyone).eq_ignore_ascii_case("false") {
            return Err(settings.reject(allow_everyone, NO_AUTHORIZER));
        }
        warn_if_set(&["roles", "super.users"], NO_AUTHORIZER);
    }

    if value("remote-storage").is_empty() {
        warn_if_set(
            &["remote-backup-interval", "remote-roll-interval"],
            NO_BUCKET,
        );
    }
    Ok(())
}
