//! Extends `--secure` from the Kafka listener to the admin API and to the services' listeners.
//!
//! All of them get the node's generated certificate. They need no users of their own, because they
//! check their clients against the Kafka users. Every setting here is only a default: an operator
//! who names a certificate or a token keeps it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use tailwater_server::Address;
use tailwater_settings::client::{ANALYTICS_URL_KEY, REGISTRY_URL_KEY};
use tailwater_settings::{Settings, SettingsError, parse_listen_address};

use super::services::enabled;
use super::{ADMIN_TOKEN, SERVER_CERTIFICATE, SERVER_KEY, put_unless_set};

/// The first words of the keys that protect the services' listeners, as in `console-tls-cert`.
const KEY_PREFIXES: [&str; 2] = ["console", "services"];

/// Points the admin API and the services at the generated files in `dir`.
pub(super) fn secure_all(dir: &Path, settings: &mut Settings) -> Result<(), SettingsError> {
    let file = |name: &str| dir.join(name).display().to_string();

    put_unless_set(settings, "admin-tls", "true".to_owned());
    put_unless_set(settings, "admin-authenticate-loopback", "true".to_owned());
    put_unless_set(settings, "admin-token", file(ADMIN_TOKEN));
    put_unless_set(settings, "services-ca", file("ca.pem"));

    for prefix in KEY_PREFIXES {
        if uses_generated_certificate(settings, prefix)? {
            put_unless_set(
                settings,
                &format!("{prefix}-tls-cert"),
                file(SERVER_CERTIFICATE),
            );
            put_unless_set(settings, &format!("{prefix}-tls-key"), file(SERVER_KEY));
        }
    }
    Ok(())
}

/// Returns whether the services with this key prefix need the generated certificate. They do not if
/// they have their own, or if the operator has turned TLS off for a proxy that provides it.
fn uses_generated_certificate(settings: &Settings, prefix: &str) -> Result<bool, SettingsError> {
    let has_own = settings.is_set(&format!("{prefix}-tls-cert"))
        || settings.is_set(&format!("{prefix}-tls-key"));
    Ok(!has_own && !settings.switch(&format!("{prefix}-allow-insecure"))?)
}

/// Returns the names that the certificate needs for the admin API and the services: the addresses
/// that they bind, and the host names that the operator has listed for them.
pub(super) fn host_names(settings: &Settings) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for key in enabled(settings).chain(["admin", "analytics-postgres"]) {
        if let Some(address) = bound_address(settings, key)
            && !address.ip().is_unspecified()
        {
            names.insert(address.ip().to_string());
        }
    }

    for prefix in KEY_PREFIXES {
        if let Some((hosts, _)) = settings.value(&format!("{prefix}-hosts")) {
            names.extend(hosts.split(',').map(|host| host.trim().to_owned()));
        }
    }
    names
}

/// Returns the client properties, each `KEY=URL`, with which the commands find this node's
/// services. `host` is the name that the node advertises. Call this before [`secure_all`].
pub(super) fn service_urls(settings: &Settings, host: &str) -> Result<Vec<String>, SettingsError> {
    // The client files trust only the generated CA, so they could not verify another certificate.
    let mut properties = Vec::new();
    if !uses_generated_certificate(settings, "services")? {
        return Ok(properties);
    }

    for (service, key) in [
        ("registry", REGISTRY_URL_KEY),
        ("analytics", ANALYTICS_URL_KEY),
    ] {
        // Port 0 stands for a port that is not known yet.
        if enabled(settings).any(|name| name == service)
            && let Some(bound) = bound_address(settings, service).filter(|bound| bound.port() != 0)
        {
            let host = if bound.ip().is_unspecified() {
                host.to_owned()
            } else {
                bound.ip().to_string()
            };
            let address = Address {
                host,
                port: bound.port(),
            };
            properties.push(format!("{key}=https://{address}"));
        }
    }
    Ok(properties)
}

/// Returns the address in a listener's key. The listener's own validation reports an invalid one.
fn bound_address(settings: &Settings, key: &str) -> Option<SocketAddr> {
    let (address, _) = settings.value(key)?;
    parse_listen_address(address).ok()
}
