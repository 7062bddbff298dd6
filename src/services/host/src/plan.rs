//! Turns settings into validated services with bound ports, before the broker starts.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use tailwater_admin::AdminAuth;
use tailwater_security::tls::{ClientAuth, Secret, ServerTls, check_handshake};
use tailwater_security::{base64, random_bytes};
use tailwater_server::{ListenerConfig, RunningServer, ServerConfig};

use super::analytics::{ANALYTICS, AnalyticsSettings};
use super::apis::REGISTRY;
use super::config::{AdminApi, KafkaEndpoint, Service, ServiceKind, ServiceUrl, Trust};
use super::handoff::Handoff;
use super::settings::{
    KafkaSecurity, audit_log, bind, bind_postgres, configured_url, connectable, enabled,
    is_loopback, local_url, service, services_ca,
};
use super::supervisor::Supervisor;
use crate::logging::LogFormat;
use crate::settings::Settings;
use crate::to_message;

/// The value of `services` that enables none.
pub(crate) const NO_SERVICES: &str = "none";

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
    /// all are enabled by default. The error is a message for the user.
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
        let mut plan = Self::new(
            settings,
            &names,
            &security,
            Some(&config.data_dir),
            is_playground,
        )?;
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
    pub(crate) fn for_playground_cluster(
        settings: &Settings,
        dir: &Path,
    ) -> Result<Option<Self>, String> {
        let names = enabled(settings, true)?;
        let plan = || Self::new(settings, &names, &KafkaSecurity::default(), Some(dir), true);
        (!names.is_empty()).then(plan).transpose()
    }

    /// Validates the settings of the named services and binds their ports.
    pub(super) fn new(
        settings: &Settings,
        names: &[&'static str],
        security: &KafkaSecurity,
        data_dir: Option<&Path>,
        is_playground: bool,
    ) -> Result<Self, String> {
        let (mut services, mut listeners) = (Vec::new(), Vec::new());
        for name in names {
            if let Some(service) = service(name, settings, security, is_playground)? {
                services.push(service);
                listeners.push(bind(name, settings, is_playground)?);
            }
        }
        let local = |name: &str| {
            let found = services
                .iter()
                .zip(&listeners)
                .find(|(service, _)| service.name == name);
            found
                .map(|(service, listener)| local_url(settings, service, listener))
                .transpose()
        };
        let registry =
            match configured_url(REGISTRY, settings, security, ServiceUrl::registry_client)? {
                None if services.len() > 1 => local(REGISTRY)?,
                configured => configured,
            };
        let local_analytics = local(ANALYTICS)?;
        let (analytics, postgres_listener) = match &local_analytics {
            Some(url) => (
                Some(AnalyticsSettings::new(settings, url, data_dir)?),
                bind_postgres(settings, security, is_playground)?,
            ),
            None => (None, None),
        };
        let mut hidden_variables = crate::encryption::key_variables(settings);
        // Sinks may use the environment's cloud credentials, unless those also give access to tiered storage.
        if analytics.is_none() || settings.is_set("remote-storage") {
            hidden_variables.extend(crate::remote_storage::credential_variables());
        }
        Ok(Self {
            handoff: Handoff {
                kafka: KafkaEndpoint::default(),
                log_format: LogFormat::of(settings)?,
                registry,
                analytics_url: configured_url(
                    ANALYTICS,
                    settings,
                    security,
                    ServiceUrl::analytics_client,
                )?
                .or(local_analytics),
                analytics,
                postgres_listener,
                audit_log: audit_log(settings, &services)?,
                services,
                listeners,
            },
            listener_name: String::new(),
            own_admin: None,
            hidden_variables,
        })
    }

    /// Returns the name and URL of each service.
    pub(crate) fn urls(&self) -> Vec<(String, String)> {
        let services = self.handoff.services.iter().zip(&self.handoff.listeners);
        let url = |(service, listener): (&Service, &TcpListener)| {
            let scheme = service.endpoint.scheme();
            let address = listener.local_addr().ok()?;
            Some((service.name.clone(), format!("{scheme}://{address}")))
        };
        let postgres = self
            .handoff
            .postgres_listener
            .iter()
            .flat_map(TcpListener::local_addr);
        let postgres =
            postgres.map(|address| ("sql".to_owned(), format!("postgresql://{address}")));
        services.filter_map(url).chain(postgres).collect()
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
            // `console-admin` lists all brokers, this one included.
            if let ServiceKind::Console(console) = &mut service.kind
                && console.admin.is_empty()
            {
                console.admin.append(&mut admin);
            }
        }
        Supervisor::start(self.handoff, self.hidden_variables, shard_cpus)
            .map_err(|error| format!("cannot start the services: {error}"))
    }
}

/// Returns the listener through which the services reach the broker.
///
/// Services act as their callers, so they cannot use a listener that requires a client certificate. A listener
/// without authentication is never chosen by default if another one has any, because the services would bypass it. Among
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
