//! Finds the URL of an HTTP service, such as the schema registry, and decides whether to send it
//! the user's Kafka credentials.
//!
//! [`ServiceUrl::resolve`] takes the URL from a flag, or else from an environment variable. Without
//! either, it assumes the service's default port on this host, but only if the broker is local too.
//! Credentials go only to a URL from the flag, and only over HTTPS or loopback.

use std::net::IpAddr;

use tailwater_client::PORT;
use tailwater_schema::rest::{authorization, is_confidential};
use tailwater_security::tls::{Keystore, Secret};
use tailwater_settings::client::{ResolvedTarget, Target, client_config};
use tailwater_terminal::notice;

/// The sources of a service's URL, in their order of precedence.
pub(crate) struct ServiceUrl<'a> {
    pub(crate) flag: Option<&'a str>,
    /// The name of the environment variable.
    pub(crate) variable: &'static str,
    /// The URL for a broker at the default address.
    pub(crate) local: &'static str,
}

/// The settings of a service's client.
pub(crate) struct Endpoint {
    pub(crate) url: String,
    pub(crate) trust: Option<Keystore>,
    pub(crate) authorization: Option<Secret>,
}

impl ServiceUrl<'_> {
    /// Returns the URL that the user has named.
    pub(crate) fn named(&self) -> Option<String> {
        let variable = || {
            std::env::var(self.variable)
                .ok()
                .filter(|url| !url.is_empty())
        };
        self.flag.map(str::to_owned).or_else(variable)
    }

    /// Returns the endpoint, or `None` if no URL is named and the broker is not at the default
    /// address.
    pub(crate) fn resolve(&self, target: &Target) -> anyhow::Result<Option<Endpoint>> {
        let ResolvedTarget {
            bootstrap,
            settings,
        } = target.resolved()?;
        let Some(url) = self.named() else {
            // Any local user could be listening on the default port, so send no credentials to it.
            return Ok(is_default_broker(&bootstrap)?.then(|| Endpoint {
                url: self.local.to_owned(),
                trust: None,
                authorization: None,
            }));
        };

        // Send credentials only to a URL from the flag, because the environment variable may have
        // been set for another cluster than this profile's.
        let mut credentials = match self.flag {
            Some(_) => client_config(&bootstrap, &settings)?.sasl,
            None => None,
        };
        if credentials.is_some() && !is_confidential(&url) {
            credentials = None;
            let url = tailwater_security::http::redact_url(&url);
            notice!("warning: not sending your credentials to {url}, because it is not https://");
        }

        Ok(Some(Endpoint {
            url,
            trust: target.truststore()?,
            authorization: credentials.as_ref().and_then(authorization),
        }))
    }
}

/// Returns whether `bootstrap` names the broker on this host at the default port.
pub(crate) fn is_default_broker(bootstrap: &str) -> anyhow::Result<bool> {
    let is_local =
        |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let brokers = client_config(bootstrap, &[])?.bootstrap;
    Ok(brokers.iter().all(|broker| is_local(&broker.host))
        && brokers.iter().any(|broker| broker.port == PORT))
}
