//! The address, credentials and TLS settings of a database.

use std::net::IpAddr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use tailwater_analytics_api::CdcSpec;
use tailwater_jobs::{JobError, Secrets};
use tailwater_security::tls::{ClientTls, Keystore, Secret};
use url::Url;

use crate::Result;

const HOSTS_MAX: usize = 8;

/// The form of the URLs of one kind of database.
pub(crate) struct UrlSyntax {
    pub(crate) schemes: [&'static str; 2],
    pub(crate) default_port: u16,
    pub(crate) has_database: bool,
}

#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) database: String,
    pub(crate) user: String,
    pub(crate) password: Option<Secret>,
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// Whether the server is on this host or proves its identity, so that it may be sent the
    /// password itself.
    pub(crate) is_trusted: bool,
}

/// Rejects the URL. No message quotes the URL, which may have a password by mistake.
fn invalid<T>(reason: &str) -> Result<T> {
    Err(JobError::Invalid(format!("invalid database URL: {reason}")))
}

/// Returns one URL for each of the hosts in `url`, which are separated by commas as in libpq.
fn split_hosts(url: &str) -> Vec<String> {
    let Some(hosts_start) = url.find('@').map(|at| at + 1) else {
        return vec![url.to_owned()];
    };
    let (before, rest) = url.split_at(hosts_start);
    let (hosts, after) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    hosts
        .split(',')
        .map(|host| format!("{before}{host}{after}"))
        .collect()
}

impl Endpoint {
    /// Returns an endpoint for each host in the job's URL, in their order. There is at least one.
    pub(crate) fn all(syntax: &UrlSyntax, spec: &CdcSpec, secrets: &Secrets) -> Result<Vec<Self>> {
        let urls = split_hosts(spec.url());
        if urls.len() > HOSTS_MAX {
            return invalid(&format!("it may have at most {HOSTS_MAX} hosts"));
        }
        urls.iter()
            .map(|url| Self::parse(url, syntax, spec, secrets))
            .collect()
    }

    fn parse(url: &str, syntax: &UrlSyntax, spec: &CdcSpec, secrets: &Secrets) -> Result<Self> {
        let url = syntax.parse(url)?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());

        let ca = read_secret(secrets, spec.ca_secret.as_deref())?;
        let tls = tls_settings(&url, ca.map(Keystore::Text), is_local)?;
        let is_verified = tls.as_ref().is_some_and(|tls| !tls.skips_verification);
        let password = read_secret(secrets, spec.password_secret.as_deref())?;
        let loaded_tls = tls.map(|tls| tls.load()).transpose();

        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            host: host.to_owned(),
            port: url.port().unwrap_or(syntax.default_port),
            database: decoded(url.path().trim_start_matches('/')),
            user: decoded(url.username()),
            password,
            tls: loaded_tls.map_err(|error| JobError::Invalid(error.to_string()))?,
            is_trusted: is_local || is_verified,
        })
    }
}

impl UrlSyntax {
    /// Parses a URL with one host, and checks that it has exactly the parts that it may have.
    fn parse(&self, url: &str) -> Result<Url> {
        let is_complete = |url: &Url| {
            self.schemes.contains(&url.scheme())
                && !url.username().is_empty()
                && (url.path().len() > 1) == self.has_database
                && url.fragment().is_none()
        };
        let Some(url) = Url::parse(url).ok().filter(is_complete) else {
            let path = if self.has_database {
                "/DATABASE"
            } else {
                "; the database is part of the name of each table"
            };
            return invalid(&format!(
                "expected {}://USER@HOST[:PORT][,HOST[:PORT]...]{path}",
                self.schemes[0]
            ));
        };

        if url.password().is_some() {
            return invalid(
                "it must not have a password; put that in a file in --analytics-secrets-dir, and \
                 name it with --password-secret",
            );
        }
        if url.query_pairs().any(|(key, _)| key != "sslmode") {
            return invalid("its only parameter is sslmode");
        }
        Ok(url)
    }
}

fn read_secret(secrets: &Secrets, name: Option<&str>) -> Result<Option<Secret>> {
    name.map(|name| secrets.read(name)).transpose()
}

/// Returns the settings for the URL's `sslmode`, or `None` if it disables TLS. `trust` is the CA
/// that the job names.
fn tls_settings(url: &Url, trust: Option<Keystore>, is_local: bool) -> Result<Option<ClientTls>> {
    let mode = match url.query_pairs().last() {
        Some((_, mode)) => mode,
        None if is_local && trust.is_none() => "disable".into(),
        None => "verify-full".into(),
    };

    match &*mode {
        "disable" if trust.is_some() => invalid("sslmode=disable conflicts with --ca-secret"),
        "disable" => Ok(None),
        "verify-ca" if trust.is_none() => invalid("sslmode=verify-ca needs --ca-secret"),
        // As in libpq, `require` verifies the chain if it is given a CA.
        "require" | "verify-ca" | "verify-full" => Ok(Some(ClientTls {
            skips_verification: mode == "require" && trust.is_none(),
            skips_hostname_check: mode != "verify-full",
            trust,
            ..ClientTls::default()
        })),
        _ => invalid("sslmode must be disable, require, verify-ca or verify-full"),
    }
}

#[cfg(test)]
mod tests {
    use super::split_hosts;

    #[test]
    fn splits_a_url_by_host() {
        assert_eq!(
            split_hosts("postgres://cdc@a:1,[::1]/shop,2?sslmode=require"),
            [
                "postgres://cdc@a:1/shop,2?sslmode=require",
                "postgres://cdc@[::1]/shop,2?sslmode=require"
            ]
        );
        assert_eq!(split_hosts("mysql://cdc@a"), ["mysql://cdc@a"]);
    }
}
