//! Finds the URL of an HTTP service, such as the schema registry, and decides whether to send it
//! the user's Kafka credentials.
//!
//! [`ServiceUrl::resolve`] takes the URL from a flag, from a client property, or else from an
//! environment variable. Without any, it assumes the service's default port on this host, but only
//! if the broker is local too. Credentials go only to a URL from the flag or the property, and only
//! over HTTPS or loopback.

use std::net::IpAddr;

use tailwater_client::PORT;
use tailwater_schema::rest::{authorization, is_confidential};
use tailwater_security::tls::{Keystore, Secret};
use tailwater_settings::client::{ResolvedTarget, Target, client_config};
use tailwater_terminal::notice;

/// The sources of a service's URL, in their order of precedence.
pub(crate) struct ServiceUrl<'a> {
    pub(crate) flag: Option<&'a str>,
    /// The key of the client property.
    pub(crate) property: &'static str,
    /// The name of the environment variable.
    pub(crate) variable: &'static str,
    /// The URL for a broker at the default address.
    pub(crate) local: &'static str,
}

/// A URL that the user has named.
pub(crate) struct NamedUrl {
    url: String,
    /// Whether the URL is from the environment variable, which may have been set for another
    /// cluster than the selected one.
    pub(crate) is_from_environment: bool,
}

/// The settings of a service's client.
pub(crate) struct Endpoint {
    pub(crate) url: String,
    pub(crate) trust: Option<Keystore>,
    pub(crate) authorization: Option<Secret>,
}

impl ServiceUrl<'_> {
    /// Returns the URL that the user has named.
    pub(crate) fn named(&self, target: &Target) -> anyhow::Result<Option<NamedUrl>> {
        // Java's clients allow several URLs in the property. Use the first.
        let resolved = target.resolved()?;
        let property = resolved.property(self.property);
        let property = property.and_then(|urls| urls.split(',').next());
        if let Some(url) = self.flag.or(property) {
            return Ok(Some(NamedUrl {
                url: url.to_owned(),
                is_from_environment: false,
            }));
        }

        let variable = std::env::var(self.variable).ok();
        Ok(variable.filter(|url| !url.is_empty()).map(|url| NamedUrl {
            url,
            is_from_environment: true,
        }))
    }

    /// Returns the endpoint, or `None` if no URL is named and the broker is not at the default
    /// address.
    pub(crate) fn resolve(&self, target: &Target) -> anyhow::Result<Option<Endpoint>> {
        let ResolvedTarget {
            bootstrap,
            settings,
        } = target.resolved()?;
        let Some(NamedUrl {
            url,
            is_from_environment,
        }) = self.named(target)?
        else {
            // Any local user could be listening on the default port, so send no credentials to it.
            return Ok(is_default_broker(&bootstrap)?.then(|| Endpoint {
                url: self.local.to_owned(),
                trust: None,
                authorization: None,
            }));
        };

        let mut credentials = if is_from_environment {
            None
        } else {
            client_config(&bootstrap, &settings)?.sasl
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

/// Returns whether `host` is `localhost` or a loopback address.
pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether `bootstrap` names the broker on this host at the default port.
pub(crate) fn is_default_broker(bootstrap: &str) -> anyhow::Result<bool> {
    let brokers = client_config(bootstrap, &[])?.bootstrap;
    Ok(brokers.iter().all(|broker| is_loopback(&broker.host))
        && brokers.iter().any(|broker| broker.port == PORT))
}
