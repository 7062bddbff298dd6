//! Plugs the web console into the `tailwater` binary, as the service that `--services console`
//! enables.
//!
//! Services normally run in a child process of the broker, the *services process*. At startup the
//! broker calls `validate`, which parses the console's own settings into [`ConsoleSettings`] and
//! returns them as JSON. The services process passes that JSON to `run`, which builds a
//! [`ConsoleConfig`] and serves the console.
//!
//! Most of the work concerns the brokers' *admin APIs*, the HTTP ports from which the console reads
//! metrics. The user either lists them all in `console-admin`, or the console discovers them.

use std::io;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_client::Address;
use tailwater_security::tls::Secret;
use tailwater_service_host::{
    AdminApi, BoxFuture, HostError, RunContext, Service, Trust, ValidationContext, ValidationError,
    services_ca,
};
use tailwater_settings::secrets::first_line;
use tailwater_settings::{Key, Settings, SettingsError, ValueError, keyword};
use tailwater_terminal::version;

use crate::keys::KEYS;
use crate::{AdminDiscovery, AdminEndpoint, ConsoleConfig, Masks, OidcConfig, PublicUrl, serve};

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

    fn public_url(&self, settings: &Settings) -> Option<String> {
        let url = settings.parse("console-url", str::parse::<PublicUrl>);
        Some(url.ok()??.to_string())
    }

    fn is_audited(&self) -> bool {
        // The console writes its sign-ins and changes to the process's log instead.
        false
    }

    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let settings = context.settings;
        let public_url = settings.parse("console-url", str::parse::<PublicUrl>)?;
        let own = ConsoleSettings {
            oidc: OidcConfig::of(settings, public_url.as_ref())?,
            public_url,
            // A playground (`serve --playground`) shows messages unless the user has turned that
            // off.
            shows_messages: settings.switch("console-messages")?
                || (context.is_playground && !settings.is_set("console-messages")),
            is_read_only: settings.switch("console-read-only")?,
            masks: settings
                .parse("console-mask", str::parse)?
                .unwrap_or_default(),
            admin: admin_apis(settings)?,
            admin_trust: services_ca(settings).unwrap_or(Trust::System),
            admin_token: settings
                .parse("admin-token", first_line)?
                .map(|secret| secret.0),
        };

        // Fail now on a truststore that the services process could not load.
        admin_endpoints(&own.admin)?;
        Ok(Some(serde_json::to_value(own)?))
    }

    fn check_mechanisms(
        &self,
        settings: &Settings,
        mechanisms: &[String],
    ) -> Result<(), SettingsError> {
        OidcConfig::check_mechanisms(settings, mechanisms)
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let own: ConsoleSettings = serde_json::from_value(context.settings)?;

            // If `console-admin` is set, it lists the admin APIs of all brokers, so there is
            // nothing to discover. Otherwise, start with the admin API of the broker that started
            // this process (`context.peers.admin`), and discover the others.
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

            // Build the clients of the other services that the console shows: the analytics
            // service, and the gateways for protocols such as MQTT.
            let analytics = context.peers.analytics.map(|url| url.analytics_client());
            let gateways = context.peers.gateways.into_iter();
            let gateways: Result<_, HostError> = gateways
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
                public_url: own.public_url,
                oidc: own.oidc,
                trusted_proxies: context.service.trusted_proxies,
                shows_messages: own.shows_messages,
                is_read_only: own.is_read_only,
                masks: own.masks,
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
    is_read_only: bool,
    masks: Masks,
    public_url: Option<PublicUrl>,
    oidc: Option<OidcConfig>,
    /// The admin APIs in `console-admin`, or none if it is not set.
    admin: Vec<AdminApi>,
    /// The CAs that verify discovered admin APIs.
    admin_trust: Trust,
    /// The bearer token for discovered admin APIs.
    admin_token: Option<String>,
}

/// The reason why an entry of `console-admin` is invalid.
#[derive(Debug, thiserror::Error)]
enum AdminUrlError {
    #[error(transparent)]
    Scheme(#[from] ValueError),
    #[error("expected HOST:PORT or https://HOST:PORT for each broker")]
    Address,
}

/// Parses `console-admin`, a comma-separated list such as `broker1:9644,https://broker2:9644`.
fn admin_apis(settings: &Settings) -> Result<Vec<AdminApi>, SettingsError> {
    // The setting `admin-token` names a file, whose first line is the token.
    let token = settings.parse("admin-token", first_line)?;
    let api = |url: &str| -> Result<AdminApi, AdminUrlError> {
        let (scheme, address) = url.trim().split_once("://").unwrap_or(("http", url.trim()));

        // `keyword` returns the value that is paired with the scheme, and rejects other schemes.
        let uses_tls = keyword(scheme, &[("http", false), ("https", true)])?;

        let address = address.trim_end_matches('/');
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port || address.parse::<Address>().is_err() {
            return Err(AdminUrlError::Address);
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

/// Turns the admin APIs' settings into endpoints, by parsing their addresses and loading their
/// truststores.
fn admin_endpoints(apis: &[AdminApi]) -> Result<Vec<AdminEndpoint>, HostError> {
    let load = |api: &AdminApi| {
        Ok(AdminEndpoint {
            address: api.address.parse()?,
            tls: api.tls.as_ref().map(Trust::load).transpose()?,
            token: api.token.clone(),
        })
    };
    apis.iter().map(load).collect()
}
