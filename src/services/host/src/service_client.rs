//! Reads the Kafka client properties of services such as the console and the schema registry.
//!
//! A service connects to the broker with each user's own credentials. [`service_client`] therefore
//! strips the SASL settings from the command line of `tailwater services`, and keeps only the names
//! of the mechanisms. A service that also needs credentials of its own gets them from a separate
//! file, which [`service_credentials`] reads.
//!
//! Those credentials belong to an ordinary Kafka user. A secret generated at startup would be
//! accepted only by the parent broker, and not by other nodes or by Apache Kafka.

use std::path::Path;

use anyhow::bail;
use tailwater_client::{Config, SaslCredentials};
use tailwater_security::{Mechanism, Protocol};
use tailwater_settings::client::{ResolvedTarget, Target, client_config};
use tailwater_terminal::notice;

use crate::HostError;

/// The mechanisms offered at sign-in unless `sasl.mechanism` is set.
const MECHANISMS_DEFAULT: &str = "SCRAM-SHA-256,SCRAM-SHA-512,PLAIN";

/// Returns the SASL credentials in a client properties file.
///
/// # Errors
/// The file is unreadable, is invalid or has no credentials.
pub fn service_credentials(file: &Path) -> Result<SaslCredentials, HostError> {
    // Only the credentials are used, so the server's name is arbitrary. Naming a server prevents
    // the settings of the command line's active profile from being merged in.
    let config = Target::named("localhost", Some(file), &[])
        .config()
        .map_err(HostError::ClientSettings)?;
    config.sasl.ok_or_else(|| HostError::NoCredentials {
        file: file.to_owned(),
    })
}

/// The Kafka client settings of `tailwater services`.
pub(crate) struct ServiceClient {
    /// The client configuration, without SASL credentials.
    pub(crate) kafka: Config,
    /// The properties from which `kafka` was built, each `KEY=VALUE`.
    pub(crate) properties: Vec<String>,
    /// The mechanisms with which users sign in. Empty without SASL.
    pub(crate) sasl_mechanisms: Vec<String>,
}

/// Resolves the command line's client settings for the services, whose users bring their own
/// credentials.
pub(crate) fn service_client(target: &Target) -> anyhow::Result<ServiceClient> {
    let ResolvedTarget {
        bootstrap,
        settings: given,
    } = target.resolved()?;

    // Remove SASL from the properties, and remember whether it was enabled and with which
    // mechanisms.
    let mut settings = Vec::new();
    let mut uses_sasl = false;
    let mut mechanisms = MECHANISMS_DEFAULT;
    for setting in &given {
        let (key, value) = setting.split_once('=').unwrap_or_default();
        match (key, Protocol::from_name(&value.to_uppercase())) {
            ("security.protocol", Some(mut protocol)) => {
                uses_sasl = std::mem::take(&mut protocol.uses_sasl);
                settings.push(format!("{key}={}", protocol.name()));
            }
            ("sasl.mechanism" | "sasl.mechanisms", _) => mechanisms = value,
            _ if key.starts_with("sasl.") => {
                notice!("warning: ignoring {key}: each user signs in with their own credentials")
            }
            _ => settings.push(setting.clone()),
        }
    }

    let config = client_config(&bootstrap, &settings)?;
    if !uses_sasl {
        if config
            .tls
            .as_ref()
            .is_some_and(|tls| tls.client_auth_cert_resolver.has_certs())
        {
            bail!(
                "every user would act as the owner of the client certificate: use a SASL \
                 listener, or remove the certificate"
            );
        }
        return Ok(ServiceClient {
            kafka: config,
            properties: settings,
            sasl_mechanisms: Vec::new(),
        });
    }

    let mechanisms: Vec<String> = mechanisms
        .split(',')
        .map(|name| name.trim().to_uppercase())
        .collect();
    if let Some(unknown) = mechanisms
        .iter()
        .find(|name| Mechanism::from_name(name).is_none())
    {
        bail!(
            "unsupported sasl.mechanism {unknown}: expected SCRAM-SHA-256, SCRAM-SHA-512, PLAIN \
             or OAUTHBEARER"
        );
    }
    Ok(ServiceClient {
        kafka: config,
        properties: settings,
        sasl_mechanisms: mechanisms,
    })
}
