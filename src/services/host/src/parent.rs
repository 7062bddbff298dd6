//! Decides how services, such as the console, connect to their *parent*: the broker that starts
//! them in a child process.
//!
//! At startup the broker describes itself as a [`ParentBroker`]. [`choose_listener`] picks the
//! Kafka listener that the services use, and [`broker_trust`] finds a truststore that accepts that
//! listener's certificate. *Mutual* means that TLS requires a client certificate.

use std::net::SocketAddr;
use std::path::Path;

use tailwater_security::Mechanism;
use tailwater_security::tls::{ClientAuth, Keystore, ServerTls, check_handshake};
use tailwater_settings::Settings;

use crate::{HostError, Trust, services_ca};

/// The parts of a broker's configuration that its services depend on.
pub struct ParentBroker<'a> {
    /// The client listeners.
    pub listeners: Vec<BrokerListener<'a>>,
    /// The data directory.
    pub data_dir: &'a Path,
    /// Whether the broker is not a node of a cluster.
    pub is_standalone: bool,
    /// The CAs that verify other nodes.
    pub cluster_trust: Option<&'a Keystore>,
    /// Whether the admin API uses TLS.
    pub admin_uses_tls: bool,
    /// Whether the admin API requires a client certificate.
    pub admin_is_mutual: bool,
}

/// A client listener of a broker.
pub struct BrokerListener<'a> {
    /// The listener's name.
    pub name: &'a str,
    /// The address that it binds.
    pub listen: SocketAddr,
    /// The host that it advertises, if one is configured.
    pub advertised_host: Option<&'a str>,
    /// Its certificate, or `None` without TLS.
    pub tls: Option<&'a ServerTls>,
    /// Its mechanisms, or `None` without SASL.
    pub sasl: Option<&'a [Mechanism]>,
}

/// Returns the listener through which the services reach the broker.
///
/// Services connect with their users' credentials, so they cannot use a listener that requires a
/// client certificate. If any listener authenticates clients, an open listener is never chosen by
/// default, because users could then bypass authentication through a service. Among SASL listeners,
/// one with TLS is preferred.
pub(crate) fn choose_listener<'a>(
    settings: &Settings,
    listeners: &'a [BrokerListener<'a>],
) -> Result<&'a BrokerListener<'a>, HostError> {
    if let Some(named) =
        settings.parse("services-listener", |name| named_listener(listeners, name))?
    {
        return Ok(named);
    }

    let with_sasl = listeners
        .iter()
        .filter(|listener| listener.sasl.is_some() && !is_mutual(listener))
        .min_by_key(|listener| listener.tls.is_none());
    if let Some(listener) = with_sasl {
        return Ok(listener);
    }

    // No usable listener has SASL. Take the first, unless the broker authenticates by certificate.
    match listeners.first() {
        Some(first) if !listeners.iter().any(is_mutual) => Ok(first),
        _ => Err(HostError::NoUsableListener),
    }
}

/// The reason why the value of `services-listener` is invalid.
#[derive(Debug, thiserror::Error)]
enum NamedListenerError {
    #[error("expected one of the listeners: {}", .names.join(", "))]
    Unknown { names: Vec<String> },
    #[error("this listener requires a client certificate, which services do not have")]
    Mutual,
}

/// Returns the listener that `services-listener` names.
fn named_listener<'a>(
    listeners: &'a [BrokerListener<'a>],
    name: &str,
) -> Result<&'a BrokerListener<'a>, NamedListenerError> {
    let found = listeners
        .iter()
        .find(|listener| listener.name.eq_ignore_ascii_case(name));
    let Some(listener) = found else {
        let names = listeners.iter().map(|listener| listener.name.to_owned());
        return Err(NamedListenerError::Unknown {
            names: names.collect(),
        });
    };

    if is_mutual(listener) {
        return Err(NamedListenerError::Mutual);
    }
    Ok(listener)
}

/// Returns whether a listener requires a client certificate.
fn is_mutual(listener: &BrokerListener<'_>) -> bool {
    listener
        .tls
        .is_some_and(|tls| tls.client_auth == ClientAuth::Required)
}

/// Returns the first truststore that accepts the listener's certificate for its advertised host.
/// Users' passwords travel over these connections, possibly to other nodes, so verification is
/// never skipped.
pub(crate) fn broker_trust(
    settings: &Settings,
    broker: &ParentBroker<'_>,
    listener: &BrokerListener<'_>,
    tls: &ServerTls,
) -> Result<Trust, HostError> {
    let host = listener
        .advertised_host
        .map_or_else(|| listener.listen.ip().to_string(), str::to_owned);

    let mut candidates = Vec::new();
    if let Some(given) = services_ca(settings) {
        candidates.push(given);
    } else {
        candidates.extend(broker.cluster_trust.cloned().map(Trust::from));
        candidates.extend(tls.trust.clone().map(Trust::from));
        candidates.push(Trust::System);
        // Other nodes have other certificates, so only a standalone broker can trust its own.
        if broker.is_standalone {
            candidates.push(tls.chain.clone().into());
        }
    }

    // Try a handshake with each candidate, and keep the last failure for the error message.
    let server = tls.load()?;
    let mut last_error = None;
    for trust in candidates {
        match trust
            .load()
            .and_then(|client| check_handshake(client, server.clone(), &host))
        {
            Ok(()) => return Ok(trust),
            Err(error) => last_error = Some(error),
        }
    }
    Err(HostError::UnverifiedBroker {
        listener: listener.name.to_owned(),
        host,
        error: Box::new(last_error.expect("there is a candidate")),
    })
}
