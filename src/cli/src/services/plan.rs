//! Turns settings into validated services with bound ports, before the broker starts.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use tailwater_admin::AdminAuth;
use tailwater_client::{Address, Config};
use tailwater_security::tls::{ClientAuth, Keystore, Secret, ServerTls, check_handshake};
use tailwater_security::{Scram, base64, random_bytes};
use tailwater_server::{ListenerConfig, RunningServer, ServerConfig};

use super::config::{AdminApi, ConsoleSettings, KafkaEndpoint, Service, Trust};
use super::handoff::Handoff;
use super::supervisor::Supervisor;
use crate::logging::LogFormat;
use crate::settings::{Settings, Source, parse_listen_address, words};
use crate::{boot, to_message};

/// The value of `services` that enables none.
pub(crate) const NO_SERVICES: &str = "none";

/// The names of all services.
const NAMES: [&str; 1] = ["console"];

/// How the Kafka listener that the services use is protected.
#[derive(Default)]
pub(super) struct KafkaSecurity {
    /// Empty if the listener does not use SASL.
    pub(super) sasl_mechanisms: Vec<String>,
    /// Whether the traffic can be read on the network: the listener has no TLS and is not on loopback.
    pub(super) is_exposed: bool,
}

/// Services that are ready to start.
pub(crate) struct ServicesPlan {
    pub(super) handoff: Handoff,
    /// The name of the broker's listener that the services use.
    listener_name: String,
    /// The broker's own admin API, without its address, if the services can use it.
    own_admin: Option<AdminApi>,
    /// The environment variables that the child process must not inherit.
    hidden_variables: Vec<String>,
}

impl ServicesPlan {
    /// Prepares the services of a broker, if any are enabled, and adds a new token for them to `admin`. In a playground
    /// the console is enabled by default. The error is a message for the user.
    pub(crate) fn for_broker(
        settings: &Settings,
        config: &ServerConfig,
        admin: &mut AdminAuth,
        is_playground: bool,
    ) -> Result<Option<Self>, String> {
        let names = enabled(settings, is_playground)?;
        if names.is_empty() {
            return Ok(None);
        }
        let listener = choose_listener(settings, &config.listeners)?;
        let mechanisms = listener.sasl.iter().flat_map(|sasl| &sasl.mechanisms);
        let security = KafkaSecurity {
            sasl_mechanisms: mechanisms.map(|one| one.name().to_owned()).collect(),
            is_exposed: listener.tls.is_none() && !is_loopback(listener.listen),
        };
        let tls = listener.tls.as_ref();
        let tls = tls
            .map(|tls| broker_trust(settings, config, listener, tls))
            .transpose()?;
        let mut plan = Self::new(settings, &names, &security, is_playground)?;
        plan.handoff.kafka.tls = tls;
        plan.listener_name.clone_from(&listener.name);
        if admin.is_mutual {
            let reason = "services have no client certificate, so the console shows no latency or metrics of this broker";
            settings.warn("admin-client-ca", reason);
        } else {
            let token = base64(&random_bytes::<24>());
            admin.services_token = Some(Secret(token.clone()));
            plan.own_admin = Some(AdminApi {
                address: String::new(),
                tls: admin.tls.as_ref().map(|_| Trust::Parent),
                token: Some(token),
            });
        }
        Ok(Some(plan))
    }

    /// Prepares the services of a playground cluster, unless they are disabled.
    pub(crate) fn for_playground_cluster(settings: &Settings) -> Result<Option<Self>, String> {
        let names = enabled(settings, true)?;
        let plan = || Self::new(settings, &names, &KafkaSecurity::default(), true);
        (!names.is_empty()).then(plan).transpose()
    }

    /// Validates the settings of the named services and binds their ports.
    pub(super) fn new(
        settings: &Settings,
        names: &[&str],
        security: &KafkaSecurity,
        is_playground: bool,
    ) -> Result<Self, String> {
        let each = names
            .iter()
            .map(|name| service(name, settings, security, is_playground));
        let (services, listeners) = each.collect::<Result<_, String>>()?;
        Ok(Self {
            handoff: Handoff {
                kafka: KafkaEndpoint::default(),
                log_format: LogFormat::of(settings)?,
                services,
                listeners,
            },
            listener_name: String::new(),
            own_admin: None,
            hidden_variables: [
                crate::encryption::key_variables(settings),
                crate::remote_storage::credential_variables(),
            ]
            .concat(),
        })
    }

    /// Returns the URL of the console, if it is enabled.
    pub(crate) fn console_url(&self) -> Option<String> {
        let mut services = self.handoff.services.iter().zip(&self.handoff.listeners);
        services.find_map(|(service, listener)| match service {
            Service::Console(console) => {
                let scheme = if console.certificate.is_some() {
                    "https"
                } else {
                    "http"
                };
                Some(format!("{scheme}://{}", listener.local_addr().ok()?))
            }
        })
    }

    /// Starts the services of a running broker, whose admin API is bound to `admin`.
    pub(crate) fn start(
        mut self,
        running: &RunningServer,
        admin: Option<SocketAddr>,
    ) -> Result<Supervisor, String> {
        let info = running.info();
        let listeners = info
            .listeners
            .iter()
            .filter(|one| one.name == self.listener_name);
        // The advertised address is the one for which the certificate is valid, and clients continue there anyway.
        let bootstrap = listeners.filter_map(|one| {
            let shard = || one.shards.first().map(|shard| shard.advertised.clone());
            one.advertised.clone().or_else(shard)
        });
        let bootstrap = bootstrap.collect();
        let admin = self
            .own_admin
            .take()
            .zip(admin)
            .map(|(api, address)| AdminApi {
                address: connectable(address).to_string(),
                ..api
            });
        self.supervise(bootstrap, admin.into_iter().collect(), info.cpus.clone())
    }

    /// Starts the services of a playground cluster, given each node's client address, admin address and CPU.
    pub(crate) fn start_for_nodes(
        self,
        nodes: &[(SocketAddr, SocketAddr, usize)],
    ) -> Result<Supervisor, String> {
        let admin = nodes.iter().map(|(_, admin, _)| AdminApi {
            address: admin.to_string(),
            tls: None,
            token: None,
        });
        let bootstrap = nodes.iter().map(|(clients, ..)| clients.to_string());
        let cpus = nodes.iter().map(|(.., cpu)| *cpu);
        self.supervise(bootstrap.collect(), admin.collect(), cpus.collect())
    }

    fn supervise(
        mut self,
        bootstrap: Vec<String>,
        mut admin: Vec<AdminApi>,
        shard_cpus: Vec<usize>,
    ) -> Result<Supervisor, String> {
        self.handoff.kafka.bootstrap = bootstrap;
        for service in &mut self.handoff.services {
            match service {
                // `console-admin` lists all brokers, this one included.
                Service::Console(console) if console.admin.is_empty() => {
                    console.admin.append(&mut admin)
                }
                Service::Console(_) => {}
            }
        }
        Supervisor::start(self.handoff, self.hidden_variables, shard_cpus)
            .map_err(|error| format!("cannot start the services: {error}"))
    }
}

/// Returns the names in `services`. If it is not set, `has_default` selects the console.
pub(super) fn enabled(settings: &Settings, has_default: bool) -> Result<Vec<&'static str>, String> {
    let named = settings.parse("services", |text| {
        let given = text.split(',').map(str::trim);
        let given: Vec<&str> = given
            .filter(|name| !["", NO_SERVICES].contains(name))
            .collect();
        match given.iter().find(|name| !NAMES.contains(*name)) {
            Some(name) => Err(format!(
                "unknown service `{name}`; the services are: {}",
                NAMES.join(", ")
            )),
            None => Ok(NAMES
                .into_iter()
                .filter(|name| given.contains(name))
                .collect()),
        }
    });
    let default = || {
        if has_default {
            vec!["console"]
        } else {
            Vec::new()
        }
    };
    let names: Vec<&'static str> = named.map_err(to_message)?.unwrap_or_else(default);
    if !names.contains(&"console") && !is_default(settings, "console") {
        settings.warn("console", "has no effect without --services console");
    }
    Ok(names)
}

/// Validates the settings of one service and binds its port.
fn service(
    name: &str,
    settings: &Settings,
    security: &KafkaSecurity,
    is_playground: bool,
) -> Result<(Service, TcpListener), String> {
    match name {
        "console" => console(settings, security, is_playground),
        _ => unreachable!("{name} is not in NAMES"),
    }
}

fn console(
    settings: &Settings,
    security: &KafkaSecurity,
    is_playground: bool,
) -> Result<(Service, TcpListener), String> {
    let address = settings
        .parse("console", parse_listen_address)
        .map_err(to_message)?;
    let address = address.expect("the key has a default");
    let file = |name| settings.value(name).map(|(path, _)| PathBuf::from(path));
    let certificate = match (file("console-tls-cert"), file("console-tls-key")) {
        (None, Some(_)) => return Err("console-tls-key requires console-tls-cert".to_owned()),
        (chain, key) => chain.map(|chain| (chain.clone(), key.unwrap_or(chain))),
    };
    let reject = |reason: String| settings.reject("console", reason).to_string();
    let allows_insecure = switch(settings, "console-allow-insecure")?;
    if !is_loopback(address) {
        if let Some(risk) = remote_access_risk(security, certificate.is_some())
            && !allows_insecure
        {
            return Err(reject(format!(
                "{risk}, use a loopback address, or accept the risk with --console-allow-insecure"
            )));
        }
        if settings
            .value("authorizer.class.name")
            .is_some_and(|(name, _)| !name.is_empty())
        {
            settings.warn(
                "console",
                "ACLs and the audit log see this host's address for every console user",
            );
        }
    }
    let console = ConsoleSettings {
        certificate,
        sasl_mechanisms: offered_mechanisms(security, allows_insecure)?,
        host_names: host_names(settings)?,
        shows_messages: switch(settings, "console-messages")?
            || (is_playground && is_default(settings, "console-messages")),
        admin: admin_apis(settings)?,
    };
    // Fail now on a file that the child could not load.
    console.load(Config::new(Vec::new()))?;
    let listener = match TcpListener::bind(address) {
        Err(error)
            if error.kind() == ErrorKind::AddrInUse
                && is_playground
                && is_default(settings, "console") =>
        {
            TcpListener::bind((address.ip(), 0))
        }
        bound => bound,
    };
    let listener = listener.map_err(|error| {
        format!("cannot start the console on {address}: {error}; choose another address with --console HOST:PORT")
    })?;
    Ok((Service::Console(console), listener))
}

/// Returns why the console must not be reachable from other hosts, and the proper fix.
fn remote_access_risk(security: &KafkaSecurity, has_tls: bool) -> Option<&'static str> {
    match security.sasl_mechanisms.is_empty() {
        false if !has_tls => Some(
            "users would send their passwords to the console unencrypted: set --console-tls-cert",
        ),
        true => Some(
            "other hosts would get access to the cluster without signing in: enable SASL on the Kafka listener",
        ),
        false => None,
    }
}

/// Returns the mechanisms to offer at sign-in. All but SCRAM send the secret itself to the broker.
fn offered_mechanisms(
    security: &KafkaSecurity,
    allows_insecure: bool,
) -> Result<Vec<String>, String> {
    let mut offered = security.sasl_mechanisms.clone();
    if security.is_exposed && !allows_insecure && !offered.is_empty() {
        offered.retain(|name| Scram::from_name(name).is_some());
        if offered.is_empty() {
            return Err(format!(
                "with {}, the console would send its users' credentials to the broker unencrypted: enable TLS or SCRAM \
                 on the Kafka listener, or accept the risk with --console-allow-insecure",
                security.sasl_mechanisms.join(", ")
            ));
        }
    }
    Ok(offered)
}

/// Parses `console-hosts`.
fn host_names(settings: &Settings) -> Result<Vec<String>, String> {
    let name = |text: &str| {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        match !text.is_empty() && text.chars().all(is_valid) {
            true => Ok(text.to_owned()),
            false => Err("expected host names without a scheme or port".to_owned()),
        }
    };
    let names = settings.parse("console-hosts", |text| {
        text.split(',')
            .map(str::trim)
            .map(name)
            .collect::<Result<Vec<_>, _>>()
    });
    Ok(names.map_err(to_message)?.unwrap_or_default())
}

/// Parses `console-admin`.
fn admin_apis(settings: &Settings) -> Result<Vec<AdminApi>, String> {
    let token = settings
        .parse("admin-token", boot::first_line)
        .map_err(to_message)?;
    let api = |url: &str| -> Result<AdminApi, String> {
        let (scheme, address) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let uses_tls = words(scheme, &[("http", false), ("https", true)])?;
        let address = address.trim_end_matches('/');
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port || address.parse::<Address>().is_err() {
            return Err("expected HOST:PORT or https://HOST:PORT for each broker".to_owned());
        }
        Ok(AdminApi {
            address: address.to_owned(),
            tls: uses_tls.then(|| services_ca(settings).unwrap_or(Trust::System)),
            token: token.clone().map(|secret| secret.0),
        })
    };
    let apis = settings.parse("console-admin", |text| {
        text.split(',').map(api).collect::<Result<Vec<_>, _>>()
    });
    Ok(apis.map_err(to_message)?.unwrap_or_default())
}

/// Returns the listener through which the services reach the broker.
///
/// Services have no identity of their own, so they cannot use a listener that requires a client certificate. A listener
/// without authentication is never chosen by default if another one has any, because the console would bypass it. Among
/// SASL listeners, one with TLS is preferred.
fn choose_listener<'a>(
    settings: &Settings,
    listeners: &'a [ListenerConfig],
) -> Result<&'a ListenerConfig, String> {
    let is_mutual = |one: &ListenerConfig| {
        one.tls
            .as_ref()
            .is_some_and(|tls| tls.client_auth == ClientAuth::Required)
    };
    let named = settings.parse("services-listener", |name| {
        match listeners
            .iter()
            .find(|one| one.name.eq_ignore_ascii_case(name))
        {
            Some(one) if is_mutual(one) => Err(
                "this listener requires a client certificate, which services do not have"
                    .to_owned(),
            ),
            Some(one) => Ok(one),
            None => {
                let names: Vec<&str> = listeners.iter().map(|one| one.name.as_str()).collect();
                Err(format!(
                    "expected one of the listeners: {}",
                    names.join(", ")
                ))
            }
        }
    });
    let with_sasl = || {
        listeners
            .iter()
            .filter(|one| one.sasl.is_some() && !is_mutual(one))
            .min_by_key(|one| one.tls.is_none())
    };
    let unprotected = || {
        listeners
            .first()
            .filter(|_| !listeners.iter().any(is_mutual))
    };
    named.map_err(to_message)?.or_else(with_sasl).or_else(unprotected).ok_or_else(|| {
        "the broker requires client certificates, and services cannot present their users' certificates: add a SASL \
         listener without ssl.client.auth=required, or name another listener with --services-listener"
            .to_owned()
    })
}

/// Returns the first truststore that accepts the listener's certificate for its advertised host. Users' passwords travel
/// over these connections, possibly to other nodes, so verification is never skipped.
fn broker_trust(
    settings: &Settings,
    config: &ServerConfig,
    listener: &ListenerConfig,
    tls: &ServerTls,
) -> Result<Trust, String> {
    let direct = listener
        .shard_direct
        .as_ref()
        .and_then(|direct| direct.advertise.as_ref());
    let advertised = listener.advertise.as_ref().or(direct);
    let host = advertised.map_or_else(|| listener.listen.ip().to_string(), |one| one.host.clone());
    let candidates = services_ca(settings).map_or_else(
        || {
            let configured = [config.security.cluster_trust.clone(), tls.trust.clone()];
            // Other nodes have other certificates, so only a standalone broker can trust its own.
            let own = config.cluster.is_none().then(|| tls.chain.clone().into());
            let configured = configured.into_iter().flatten().map(Trust::from);
            configured.chain([Trust::System]).chain(own).collect()
        },
        |given| vec![given],
    );
    let (server, mut reason) = (tls.load()?, String::new());
    for trust in candidates {
        match trust
            .load()
            .and_then(|client| check_handshake(client, server.clone(), &host))
        {
            Ok(()) => return Ok(trust),
            Err(error) => reason = error,
        }
    }
    Err(format!(
        "services cannot verify the certificate of listener {} for the advertised host {host} ({reason}): set \
         --services-ca to the CA that issued it, and check that it names this host",
        listener.name
    ))
}

fn services_ca(settings: &Settings) -> Option<Trust> {
    settings
        .value("services-ca")
        .map(|(file, _)| Keystore::file(file).into())
}

fn switch(settings: &Settings, name: &str) -> Result<bool, String> {
    let value = settings.parse(name, |text| {
        words(text, &[("true", true), ("false", false)])
    });
    Ok(value.map_err(to_message)? == Some(true))
}

fn is_default(settings: &Settings, name: &str) -> bool {
    settings
        .value(name)
        .is_some_and(|(_, source)| *source == Source::Default)
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Replaces a wildcard address with the loopback address.
fn connectable(mut address: SocketAddr) -> SocketAddr {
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
            offered_mechanisms(&security, allows_insecure).map(|names| names.join(","))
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
