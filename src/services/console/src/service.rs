//! The console as a service of the `tailwater` binary.

use std::io;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_client::Address;
use tailwater_security::tls::Secret;
use tailwater_service_host::{
    AdminApi, BoxFuture, RunContext, Service, Trust, ValidationContext, services_ca,
};
use tailwater_settings::secrets::first_line;
use tailwater_settings::{Key, Settings, words};
use tailwater_terminal::{to_message, version};

use crate::keys::KEYS;
use crate::{AdminDiscovery, AdminEndpoint, ConsoleConfig, serve};

/// The service `console`.
#[derive(Debug)]
pub struct ConsoleService;

impl Service for ConsoleService {
    fn name(&self) -> &'static str {
        "console"
    }

    fn keys(&self) -> &'static [Key] {
        KEYS
    }

    fn is_audited(&self) -> bool {
        false
    }

    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, String> {
        let settings = context.settings;
        let own = ConsoleSettings {
            shows_messages: settings.switch("console-messages")?
                || (context.is_playground && !settings.is_set("console-messages")),
            admin: admin_apis(settings)?,
            admin_trust: services_ca(settings).unwrap_or(Trust::System),
            admin_token: settings
                .parse("admin-token", first_line)?
                .map(|secret| secret.0),
        };

        // Fail now on a truststore that the services process could not load.
        admin_endpoints(&own.admin)?;
        serde_json::to_value(own).map(Some).map_err(to_message)
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let own: ConsoleSettings = serde_json::from_value(context.settings)?;

            // If `console-admin` is set, it lists all brokers, including the parent process.
            // Otherwise, start with the parent's admin API and discover the others.
            let discovery = own.admin.is_empty().then(|| AdminDiscovery {
                // A host without CAs can still reach admin APIs that use plain HTTP.
                tls: own.admin_trust.load().ok(),
                token: own.admin_token.map(Secret),
            });
            let admin = if own.admin.is_empty() {
                context.peers.admin
            } else {
                own.admin
            };

            let analytics = context.peers.analytics.map(|url| url.analytics_client());
            let gateways = context.peers.gateways.into_iter();
            let gateways: Result<_, String> = gateways
                .map(|gateway| Ok((gateway.url.clone(), gateway.gateway_client()?)))
                .collect();

            let config = ConsoleConfig {
                kafka: context.service.kafka,
                sasl_mechanisms: context.service.sasl_mechanisms,
                admin: admin_endpoints(&admin).map_err(io::Error::other)?,
                discovery,
                registry: context.registry,
                analytics: analytics.transpose().map_err(io::Error::other)?,
                gateways: gateways.map_err(io::Error::other)?,
                tls: context.service.tls,
                host_names: context.service.host_names,
                trusted_proxies: context.service.trusted_proxies,
                shows_messages: own.shows_messages,
                version: version(),
            };
            serve(config, context.listener, context.shutdown).await
        })
    }
}

/// The settings that only the console has.
#[derive(Serialize, Deserialize)]
struct ConsoleSettings {
    shows_messages: bool,
    admin: Vec<AdminApi>,
    /// The settings for discovered admin APIs.
    admin_trust: Trust,
    admin_token: Option<String>,
}

/// Parses `console-admin`.
fn admin_apis(settings: &Settings) -> Result<Vec<AdminApi>, String> {
    let token = settings.parse("admin-token", first_line)?;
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
    Ok(apis?.unwrap_or_default())
}

/// Loads the truststores. The error is a message for the user.
fn admin_endpoints(apis: &[AdminApi]) -> Result<Vec<AdminEndpoint>, String> {
    let load = |api: &AdminApi| {
        Ok(AdminEndpoint {
            address: api.address.parse()?,
            tls: api.tls.as_ref().map(Trust::load).transpose()?,
            token: api.token.clone(),
        })
    };
    apis.iter().map(load).collect()
}
