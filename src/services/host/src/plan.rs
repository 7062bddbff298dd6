//! Turns settings into validated services with bound ports, before the broker starts.
//!
//! Services, such as the console and the schema registry, run in a child of the broker, the
//! *services process*. A [`ServicesPlan`] is built first, so that a wrong setting or a port in use
//! fails the broker's startup. The plan collects the *handoff*, the configuration and sockets that
//! the child will receive. Once the broker knows its own addresses, [`ServicesPlan::start`] adds
//! them and starts the child.
//!
//! A *playground* is the local trial broker or cluster of `serve --playground`. A *gateway* is a
//! service for another protocol, such as MQTT.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use tailwater_security::tls::Secret;
use tailwater_security::{base64, random_bytes};
use tailwater_settings::Settings;
use tailwater_settings::logging::LogConfig;
use tailwater_terminal::ServiceLink;

use crate::config::{AdminApi, Peers, ServiceUrl, Trust};
use crate::environment::inherited_variables;
use crate::handoff::Handoff;
use crate::parent::{ParentBroker, broker_trust, choose_listener};
use crate::settings::{
    KafkaSecurity, audit_log, bind, checked_url, configured_url, connectable, endpoint,
    is_loopback, key_prefix, local_url, memory_limit, validate,
};
use crate::{Catalog, HostError, Service, Supervisor, UrlSchemes, ValidationContext};

/// A node of a playground cluster.
#[derive(Debug)]
pub struct PlaygroundNode {
    /// The address of its listener for Kafka clients.
    pub clients: SocketAddr,
    /// The address of its admin API.
    pub admin: SocketAddr,
    /// The CPU of its only shard, which the services avoid.
    pub cpu: usize,
}

/// Services that are ready to start.
pub struct ServicesPlan {
    pub(crate) handoff: Handoff,
    /// The label and URL of each listener, for the startup banner.
    urls: Vec<ServiceLink>,
    listener_name: String,
    /// The broker's own admin API, without its address, if the services can use it.
    own_admin: Option<AdminApi>,
    /// The environment variables that the child process inherits.
    variables: Vec<String>,
}

impl ServicesPlan {
    /// Prepares the services of a broker, if any are enabled. In a playground all are enabled by
    /// default.
    ///
    /// # Errors
    /// A setting is invalid or a port cannot be bound.
    pub fn for_broker(
        catalog: Catalog,
        settings: &Settings,
        broker: &ParentBroker<'_>,
        is_playground: bool,
    ) -> Result<Option<Self>, HostError> {
        let services = catalog.enabled(settings, is_playground)?;
        if services.is_empty() {
            return Ok(None);
        }

        // Choose the Kafka listener, and the truststore with which the services verify it.
        let listener = choose_listener(settings, &broker.listeners)?;
        let mechanisms = listener.sasl.into_iter().flatten();
        let security = KafkaSecurity {
            sasl_mechanisms: mechanisms
                .map(|mechanism| mechanism.name().to_owned())
                .collect(),
            is_exposed: listener.tls.is_none() && !is_loopback(listener.listen),
        };
        let tls = listener
            .tls
            .map(|tls| broker_trust(settings, broker, listener, tls))
            .transpose()?;

        let mut plan = Self::new(
            settings,
            &services,
            &security,
            Some(broker.data_dir),
            is_playground,
        )?;
        plan.handoff.peers.kafka.tls = tls;
        listener.name.clone_into(&mut plan.listener_name);

        // The services reach the broker's admin API with a new random token.
        if broker.admin_is_mutual {
            let reason = "services have no client certificate, so the console shows no latency or \
                          metrics of this broker";
            settings.warn("admin-client-ca", reason);
        } else {
            plan.own_admin = Some(AdminApi {
                // `start` fills in the address, which the broker has not bound yet.
                address: String::new(),
                tls: broker.admin_uses_tls.then_some(Trust::Parent),
                token: Some(base64(&random_bytes::<24>())),
            });
        }
        Ok(Some(plan))
    }

    /// Prepares the services of a playground cluster, unless they are disabled.
    ///
    /// # Errors
    /// Same as [`ServicesPlan::for_broker`].
    pub fn for_playground_cluster(
        catalog: Catalog,
        settings: &Settings,
        dir: &Path,
    ) -> Result<Option<Self>, HostError> {
        let services = catalog.enabled(settings, true)?;
        if services.is_empty() {
            return Ok(None);
        }

        // A playground's nodes have neither SASL nor TLS.
        Self::new(
            settings,
            &services,
            &KafkaSecurity::default(),
            Some(dir),
            true,
        )
        .map(Some)
    }

    /// Validates the settings of the services and binds their ports.
    pub(crate) fn new(
        settings: &Settings,
        services: &[&dyn Service],
        security: &KafkaSecurity,
        data_dir: Option<&Path>,
        is_playground: bool,
    ) -> Result<Self, HostError> {
        let context = ValidationContext {
            settings,
            uses_sasl: !security.sasl_mechanisms.is_empty(),
            data_dir,
            is_playground,
        };
        let mut plan = Self {
            handoff: Handoff {
                peers: Peers::default(),
                log: LogConfig::of(settings)?,
                audit_log: None,
                memory_bytes: memory_limit(settings)?,
                services: Vec::new(),
                listeners: BTreeMap::new(),
            },
            urls: Vec::new(),
            listener_name: String::new(),
            own_admin: None,
            variables: Vec::new(),
        };

        let mut added = Vec::new();
        for service in services {
            if plan.add(*service, &context, security)? {
                added.push(*service);
            }
        }

        // Find the services that other services call.
        plan.handoff.peers.registry =
            plan.peer("registry", settings, security, ServiceUrl::registry_client)?;
        plan.handoff.peers.analytics = plan.peer(
            "analytics",
            settings,
            security,
            ServiceUrl::analytics_client,
        )?;
        if added.iter().any(|service| service.name() == "console") {
            plan.handoff.peers.gateways = plan.gateways(&added, settings, security)?;
        }

        if added.iter().any(|service| service.is_audited()) {
            plan.handoff.audit_log = audit_log(settings)?;
        }

        // No service gets the environment's cloud credentials if those also give access to tiered
        // storage.
        let has_cloud = !settings.is_set("remote-storage")
            && added.iter().any(|service| service.uses_cloud_credentials());
        plan.variables = inherited_variables(&plan.handoff.services, has_cloud);
        Ok(plan)
    }

    /// Validates one service and binds its ports. Returns false if the service is skipped.
    fn add(
        &mut self,
        service: &dyn Service,
        context: &ValidationContext<'_>,
        security: &KafkaSecurity,
    ) -> Result<bool, HostError> {
        let Some(mut enabled) = validate(service, context, security)? else {
            return Ok(false);
        };
        let name = service.name();
        let settings = context.settings;

        // Collect the service's own listener and its enabled extra listeners, each as (key of its
        // address, label, URL scheme, URL path). `endpoint` is called only to validate an extra
        // listener's protection.
        let schemes = service.gateway_scheme().unwrap_or(UrlSchemes::HTTP);
        let scheme = if enabled.endpoint.certificate.is_some() {
            schemes.tls
        } else {
            schemes.plain
        };
        let mut listeners = vec![(name, name, scheme, service.url_path())];
        for extra in service.extra_listeners() {
            if !matches!(settings.value(extra.key), Some(("none", _))) {
                endpoint(extra.key, key_prefix(service), settings, security)?;
                listeners.push((extra.key, extra.label, extra.scheme, ""));
            }
        }

        // Bind them, and note their URLs for the banner.
        for (key, label, scheme, path) in listeners {
            let listener = bind(key, settings, context.is_playground)?;
            let address = listener.local_addr()?;
            let public_url = service.public_url(settings).filter(|_| key == name);
            self.urls.push(ServiceLink {
                name: label.to_owned(),
                url: public_url.unwrap_or_else(|| format!("{scheme}://{address}{path}")),
            });
            self.handoff.listeners.insert(key.to_owned(), listener);
        }

        if service.needs_own_url() {
            enabled.own_url = Some(local_url(
                settings,
                &enabled,
                &self.handoff.listeners[name],
            )?);
        }
        self.handoff.services.push(enabled);
        Ok(true)
    }

    /// Returns the URL at which the other services call the service `name`: the configured URL, or
    /// else that of the service in this process. Returns `None` if there is neither. `client`
    /// builds a client, only to check a configured URL.
    fn peer<T>(
        &self,
        name: &str,
        settings: &Settings,
        security: &KafkaSecurity,
        client: fn(&ServiceUrl) -> Result<T, HostError>,
    ) -> Result<Option<ServiceUrl>, HostError> {
        if let Some(configured) = configured_url(name, settings, security, client)? {
            return Ok(Some(configured));
        }

        // A service that runs alone has no callers in this process.
        let services = &self.handoff.services;
        match services.iter().find(|service| service.name == name) {
            Some(local) if services.len() > 1 => {
                local_url(settings, local, &self.handoff.listeners[name]).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the gateways in `console-gateways`, or else those among the `added` services.
    fn gateways(
        &self,
        added: &[&dyn Service],
        settings: &Settings,
        security: &KafkaSecurity,
    ) -> Result<Vec<ServiceUrl>, HostError> {
        let key = "console-gateways";
        if let Some((urls, _)) = settings.value(key) {
            let check = |url: &str| {
                checked_url(
                    "gateway",
                    key,
                    url.trim(),
                    settings,
                    security,
                    ServiceUrl::gateway_client,
                )
            };
            return urls.split(',').map(check).collect();
        }

        let local = added.iter().zip(&self.handoff.services);
        local
            .filter(|(service, _)| service.gateway_scheme().is_some())
            .map(|(service, enabled)| {
                local_url(settings, enabled, &self.handoff.listeners[service.name()])
            })
            .collect()
    }

    /// Returns the name and URL of each listener.
    pub fn urls(&self) -> Vec<ServiceLink> {
        self.urls.clone()
    }

    /// Returns the name of the broker's listener that the services use.
    pub fn listener_name(&self) -> &str {
        &self.listener_name
    }

    /// Returns the new token that the broker's admin API must accept from the services.
    pub fn admin_token(&self) -> Option<Secret> {
        self.own_admin.as_ref()?.token.clone().map(Secret)
    }

    /// Prevents the services process from inheriting the environment variables `names`.
    #[must_use]
    pub fn without_variables(mut self, names: &[String]) -> Self {
        self.variables.retain(|name| !names.contains(name));
        self
    }

    /// Starts the services of a running broker. `bootstrap` has its listener's advertised address,
    /// and `admin` is the address that its admin API has bound. The services avoid `shard_cpus`,
    /// the CPUs of the broker's threads.
    ///
    /// # Errors
    /// The supervisor's thread cannot be started.
    pub fn start(
        mut self,
        bootstrap: Vec<String>,
        admin: Option<SocketAddr>,
        shard_cpus: Vec<usize>,
    ) -> Result<Supervisor, HostError> {
        let mut admin_apis = Vec::new();
        if let Some(mut api) = self.own_admin.take()
            && let Some(address) = admin
        {
            api.address = connectable(address).to_string();
            admin_apis.push(api);
        }
        self.supervise(bootstrap, admin_apis, shard_cpus)
    }

    /// Starts the services of a playground cluster.
    pub fn start_for_nodes(self, nodes: &[PlaygroundNode]) -> Result<Supervisor, HostError> {
        let admin = nodes.iter().map(|node| AdminApi {
            address: node.admin.to_string(),
            tls: None,
            token: None,
        });
        let bootstrap = nodes.iter().map(|node| node.clients.to_string());
        let cpus = nodes.iter().map(|node| node.cpu);
        self.supervise(bootstrap.collect(), admin.collect(), cpus.collect())
    }

    fn supervise(
        mut self,
        bootstrap: Vec<String>,
        admin: Vec<AdminApi>,
        shard_cpus: Vec<usize>,
    ) -> Result<Supervisor, HostError> {
        self.handoff.peers.kafka.bootstrap = bootstrap;
        self.handoff.peers.admin = admin;
        Supervisor::start(self.handoff, self.variables, shard_cpus).map_err(HostError::Supervisor)
    }
}
