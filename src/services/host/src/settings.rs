//! Validates the settings that all services have in common: addresses, TLS, allowed hosts and
//! origins, and the URLs of other services (see [`Service::keys`]).
//!
//! This runs at startup, before the child process that runs the services exists, so that a mistake
//! fails the startup. [`validate`] checks one service, and [`bind`] opens its port. Most rules keep
//! passwords off the network and anonymous users out. Every error is a message for the user.
//!
//! A *prefix* is the first word of the keys that protect a listener. It is `services`, as in
//! `services-tls-cert`, unless the service has such keys of its own, as in `console-tls-cert`.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tailwater_client::Config;
use tailwater_security::Scram;
use tailwater_security::tls::{Keystore, check_handshake};
use tailwater_service::{AuditLog, TrustedProxies};
use tailwater_settings::{Settings, SettingsError, ValueError, parse_listen_address, size};

use crate::config::{EnabledService, Endpoint, ServiceUrl, Trust};
use crate::{HostError, Service, ValidationContext};

/// Maximum connections that wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = 4096;

/// The longest wait for a port that is in use, and the interval between attempts. The services
/// process of a killed broker keeps its ports while it finishes its requests.
const BIND_RETRY_MAX: Duration = Duration::from_secs(3);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The reason why the value of a key that all services have is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("expected at least 128MiB")]
    TooLittleMemory,
    #[error("expected IP addresses or networks, such as 10.0.0.0/24")]
    Networks,
    #[error("expected host names without a scheme or port")]
    HostNames,
    #[error("expected origins without a path, such as https://app.example, or *")]
    Origins,
}

/// How the Kafka listener that the services use is protected.
#[derive(Default)]
pub(crate) struct KafkaSecurity {
    /// Empty if the listener does not use SASL.
    pub(crate) sasl_mechanisms: Vec<String>,
    /// Whether the traffic can be read on the network: the listener has no TLS and is not on
    /// loopback.
    pub(crate) is_exposed: bool,
}

/// Validates the settings of one service. Returns `None` if the service is skipped.
pub(crate) fn validate(
    service: &dyn Service,
    context: &ValidationContext<'_>,
    security: &KafkaSecurity,
) -> Result<Option<EnabledService>, HostError> {
    let Some(own_settings) = service.validate(context).map_err(HostError::Validation)? else {
        return Ok(None);
    };

    let settings = context.settings;
    let prefix = key_prefix(service);
    let mut endpoint = endpoint(service.name(), prefix, settings, security)?;
    service.check_mechanisms(settings, &endpoint.sasl_mechanisms)?;

    // Load the certificate and, below, the credentials, so that a file that the child could not
    // load fails the startup.
    endpoint.monitored_tls = endpoint.load_tls(prefix)?;
    if let Some(key) = declared_key(service, "client-ca")
        && let Some(file) = settings.path(&key)
    {
        endpoint.client_ca = Some(file);
        let reason = match endpoint.load_tls(prefix) {
            Ok(Some(tls)) => {
                endpoint.monitored_tls = Some(tls);
                None
            }
            Ok(None) => Some(format!(
                "client certificates need TLS: set --{prefix}-tls-cert"
            )),
            Err(HostError::Certificate { error, .. }) => Some(error.to_string()),
            Err(error) => return Err(error),
        };
        if let Some(reason) = reason {
            return Err(settings.reject(&key, reason).into());
        }
    }

    let origins = declared_key(service, "origins").map(|key| origins(settings, &key));
    let client_config = declared_key(service, "client-config").and_then(|key| settings.path(&key));
    let enabled = EnabledService {
        name: service.name().to_owned(),
        endpoint,
        allowed_origins: origins.transpose()?.unwrap_or_default(),
        client_config: client_config.filter(|_| context.uses_sasl),
        own_url: None,
        settings: own_settings,
    };
    enabled.load_identity(Config::new(Vec::new()))?;
    Ok(Some(enabled))
}

/// Returns the key `NAME-suffix`, if the service has it.
fn declared_key(service: &dyn Service, suffix: &str) -> Option<String> {
    let name = format!("{}-{suffix}", service.name());
    service
        .keys()
        .iter()
        .any(|key| key.name == name)
        .then_some(name)
}

/// Returns the first word of the keys that configure a service's listeners.
pub(crate) fn key_prefix(service: &dyn Service) -> &'static str {
    declared_key(service, "tls-cert").map_or("services", |_| service.name())
}

fn address(name: &str, settings: &Settings) -> Result<SocketAddr, SettingsError> {
    let address = settings.parse(name, parse_listen_address);
    Ok(address?.expect("the key has a default"))
}

/// Validates the protection of the listener whose address is in the key `name`.
pub(crate) fn endpoint(
    name: &str,
    prefix: &str,
    settings: &Settings,
    security: &KafkaSecurity,
) -> Result<Endpoint, HostError> {
    let file = |key| settings.path(&format!("{prefix}-{key}"));
    let certificate = match (file("tls-cert"), file("tls-key")) {
        (None, Some(_)) => {
            return Err(HostError::KeyWithoutCertificate {
                prefix: prefix.to_owned(),
            });
        }
        // Without a key file, the certificate's file holds the key too.
        (chain, key) => chain.map(|chain| (chain.clone(), key.unwrap_or(chain))),
    };

    // An address that other hosts can reach needs TLS and sign-in, unless the user accepts the
    // risk.
    let allows_insecure = settings.switch(&format!("{prefix}-allow-insecure"))?;
    if !is_loopback(address(name, settings)?) {
        if let Some(risk) = remote_access_risk(security, certificate.is_some(), prefix)
            && !allows_insecure
        {
            let reason = format!(
                "{risk}, use a loopback address, or accept the risk with --{prefix}-allow-insecure"
            );
            return Err(settings.reject(name, reason).into());
        }
        let authorizer = settings.value("authorizer.class.name");
        if authorizer.is_some_and(|(class, _)| !class.is_empty()) {
            let reason =
                format!("ACLs and the audit log see this host's address for every {name} user");
            settings.warn(name, &reason);
        }
    }

    Ok(Endpoint {
        certificate,
        client_ca: None,
        monitored_tls: None,
        sasl_mechanisms: offered_mechanisms(security, allows_insecure, prefix)?,
        host_names: host_names(settings, &format!("{prefix}-hosts"))?,
        trusted_proxies: list(
            settings,
            "services-trusted-proxies",
            InvalidValue::Networks,
            |network| TrustedProxies::parse(&[network]).is_some(),
        )?,
    })
}

/// Binds a service's port. In a playground (a local trial cluster), a default port that is in use
/// is replaced by a free one.
pub(crate) fn bind(
    name: &str,
    settings: &Settings,
    is_playground: bool,
) -> Result<TcpListener, HostError> {
    let address = address(name, settings)?;
    let may_use_free_port = is_playground && !settings.is_set(name);
    let deadline = Instant::now() + BIND_RETRY_MAX;

    let listener = loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && may_use_free_port => {
                break TcpListener::bind((address.ip(), 0));
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(BIND_RETRY_INTERVAL);
            }
            bound => break bound,
        }
    };

    let listener = listener.and_then(|listener| {
        // The standard library's backlog of 128 overflows when thousands of subscribers reconnect.
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        Ok(listener)
    });
    listener.map_err(|error| HostError::Bind {
        name: name.to_owned(),
        address,
        error,
    })
}

/// Returns why a service must not be reachable from other hosts, and the proper fix.
fn remote_access_risk(security: &KafkaSecurity, has_tls: bool, prefix: &str) -> Option<String> {
    if security.sasl_mechanisms.is_empty() {
        return Some(
            "other hosts would get access to the cluster without signing in: enable SASL on the \
             Kafka listener"
                .to_owned(),
        );
    }
    if !has_tls {
        return Some(format!(
            "users would send their passwords to the {prefix} unencrypted: set --{prefix}-tls-cert"
        ));
    }
    None
}

/// Returns the mechanisms with which users may sign in. If the Kafka traffic can be read on the
/// network, only SCRAM is offered, because the other mechanisms send the secret itself.
fn offered_mechanisms(
    security: &KafkaSecurity,
    allows_insecure: bool,
    prefix: &str,
) -> Result<Vec<String>, HostError> {
    let mut offered = security.sasl_mechanisms.clone();
    if security.is_exposed && !allows_insecure && !offered.is_empty() {
        offered.retain(|name| Scram::from_name(name).is_some());
        if offered.is_empty() {
            return Err(HostError::ExposedCredentials {
                prefix: prefix.to_owned(),
                mechanisms: security.sasl_mechanisms.clone(),
            });
        }
    }
    Ok(offered)
}

/// Returns the URL in `services-NAME-url`, or `None` if it is not set. Fails like [`checked_url`].
pub(crate) fn configured_url<T>(
    name: &str,
    settings: &Settings,
    security: &KafkaSecurity,
    client: fn(&ServiceUrl) -> Result<T, HostError>,
) -> Result<Option<ServiceUrl>, HostError> {
    let key = format!("services-{name}-url");
    let url = settings.value(&key);
    url.map(|(url, _)| checked_url(name, &key, url, settings, security, client))
        .transpose()
}

/// Checks a URL from the setting `key`: `client` must be able to build a client for it, and
/// passwords must not travel there unencrypted.
pub(crate) fn checked_url<T>(
    name: &str,
    key: &str,
    url: &str,
    settings: &Settings,
    security: &KafkaSecurity,
    client: fn(&ServiceUrl) -> Result<T, HostError>,
) -> Result<ServiceUrl, HostError> {
    let service = ServiceUrl {
        url: url.to_owned(),
        trust: services_ca(settings).unwrap_or(Trust::System),
    };
    client(&service).map_err(|error| HostError::ServiceUrl {
        key: key.to_owned(),
        error: Box::new(error),
    })?;

    if !security.sasl_mechanisms.is_empty()
        && !tailwater_schema::is_confidential(url)
        && !settings.switch("services-allow-insecure")?
    {
        let reason = format!(
            "users' passwords would reach the {name} service unencrypted: use https://, or accept \
             the risk with --services-allow-insecure"
        );
        return Err(settings.reject(key, reason).into());
    }
    Ok(service)
}

/// Returns the URL of a service in this process, with a host name and a truststore that accept its
/// certificate.
pub(crate) fn local_url(
    settings: &Settings,
    service: &EnabledService,
    listener: &TcpListener,
) -> Result<ServiceUrl, HostError> {
    let name = &service.name;
    let endpoint = &service.endpoint;
    let address = connectable(listener.local_addr()?);
    let (Some(server), Some((chain, _))) = (endpoint.load_tls("services")?, &endpoint.certificate)
    else {
        return Ok(ServiceUrl {
            url: format!("http://{address}"),
            trust: Trust::System,
        });
    };

    // The certificate may name the IP address, localhost or a configured host name.
    let mut hosts = vec![address.ip().to_string()];
    if is_loopback(address) {
        hosts.push("localhost".to_owned());
    }
    hosts.extend(endpoint.host_names.iter().cloned());

    // Find the first truststore and host with which a handshake succeeds.
    let others = [Trust::System, Keystore::file(chain).into()];
    for trust in services_ca(settings).into_iter().chain(others) {
        let Ok(client) = trust.load() else { continue };
        let passes_handshake =
            |host: &&String| check_handshake(client.clone(), server.clone(), host).is_ok();
        if let Some(host) = hosts.iter().find(passes_handshake) {
            let url = match host.parse::<IpAddr>() {
                Ok(ip) => format!("https://{}", SocketAddr::new(ip, address.port())),
                Err(_) => format!("https://{host}:{}", address.port()),
            };
            return Ok(ServiceUrl { url, trust });
        }
    }

    Err(HostError::UnverifiedService {
        name: name.clone(),
        hosts,
    })
}

/// Returns the file for the services' audit log. If the broker has an audit log, the services need
/// one too, which by default is beside the broker's.
pub(crate) fn audit_log(settings: &Settings) -> Result<Option<PathBuf>, HostError> {
    let given = settings.path("services-audit-log");
    let path = match (given, settings.value("audit-log")) {
        (Some(path), _) => path,
        (None, None | Some(("", _))) => return Ok(None),
        // The broker's `audit-log` is either a file or `topic:NAME`.
        (None, Some((topic, _))) if topic.starts_with("topic:") => {
            return Err(HostError::AuditLogIsTopic);
        }
        (None, Some((path, _))) => PathBuf::from(format!("{path}.services")),
    };

    // Open the file only to check that it can be written.
    open_audit_log(&path)?;
    Ok(Some(path))
}

/// Returns the memory limit of all services, in bytes.
pub(crate) fn memory_limit(settings: &Settings) -> Result<usize, SettingsError> {
    let bytes = settings.parse("services-memory", |text| {
        let bytes = usize::try_from(size(text)?).ok();
        let bytes = bytes.filter(|bytes| *bytes >= 128 << 20);
        bytes.ok_or(InvalidValue::TooLittleMemory)
    });
    Ok(bytes?.expect("the key has a default"))
}

/// Opens the audit log.
pub(crate) fn open_audit_log(path: &std::path::Path) -> Result<AuditLog, HostError> {
    AuditLog::open(path).map_err(|error| HostError::AuditLog {
        path: path.to_owned(),
        error,
    })
}

fn host_names(settings: &Settings, key: &str) -> Result<Vec<String>, SettingsError> {
    list(settings, key, InvalidValue::HostNames, |name| {
        is_made_of(name, "-._")
    })
}

fn origins(settings: &Settings, key: &str) -> Result<Vec<String>, SettingsError> {
    list(
        settings,
        key,
        InvalidValue::Origins,
        |origin| match origin.split_once("://") {
            Some(("http" | "https", authority)) => is_made_of(authority, "-._:[]"),
            _ => origin == "*",
        },
    )
}

fn is_made_of(text: &str, punctuation: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_valid)
}

/// Parses a comma-separated list. Fails with `error` unless every item is valid.
fn list(
    settings: &Settings,
    key: &str,
    error: InvalidValue,
    is_valid: fn(&str) -> bool,
) -> Result<Vec<String>, SettingsError> {
    let items = settings.parse(key, |text| {
        let items = text.split(',').map(str::trim);
        if items.clone().all(is_valid) {
            Ok(items.map(str::to_owned).collect())
        } else {
            Err(error)
        }
    });
    Ok(items?.unwrap_or_default())
}

/// Returns the CAs in `services-ca`, if it is set.
pub fn services_ca(settings: &Settings) -> Option<Trust> {
    settings
        .value("services-ca")
        .map(|(file, _)| Keystore::file(file).into())
}

pub(crate) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Replaces a wildcard address with the loopback address.
pub(crate) fn connectable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_only_scram_on_an_exposed_listener() {
        let offered = |mechanisms: &[&str], is_exposed, allows_insecure| {
            let security = KafkaSecurity {
                sasl_mechanisms: mechanisms.iter().map(|&name| name.to_owned()).collect(),
                is_exposed,
            };
            offered_mechanisms(&security, allows_insecure, "services").map(|names| names.join(","))
        };
        let mixed = ["PLAIN", "SCRAM-SHA-256", "OAUTHBEARER"];
        assert_eq!(offered(&mixed, true, false).unwrap(), "SCRAM-SHA-256");
        assert_eq!(offered(&mixed, true, true).unwrap(), mixed.join(","));
        assert_eq!(offered(&mixed, false, false).unwrap(), mixed.join(","));
        assert_eq!(offered(&[], true, false).unwrap(), "");
        // An empty list would turn sign-in off.
        assert!(offered(&["PLAIN"], true, false).is_err());
    }
}
