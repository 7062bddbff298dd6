//! The address, credentials and TLS settings of a database.

use std::net::IpAddr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use tailwater_analytics_api::CdcSpec;
use tailwater_jobs::{JobError, Secrets};
use tailwater_security::tls::{ClientTls, Keystore, Secret};
use url::Url;

use super::connection::Connection;
use crate::Result;

const DEFAULT_PORT: u16 = 5432;

pub(crate) struct Database {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) name: String,
    pub(super) user: String,
    pub(super) password: Option<Secret>,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// Whether the server is on this host or proves its identity, so that it may be sent the password itself.
    pub(super) is_trusted: bool,
}

/// No message quotes the URL, which may have a password by mistake.
fn invalid<T>(reason: &str) -> Result<T> {
    Err(JobError::Invalid(format!(
        "invalid PostgreSQL URL: {reason}"
    )))
}

impl Database {
    pub(crate) fn new(spec: &CdcSpec, secrets: &Secrets) -> Result<Self> {
        let is_complete = |url: &Url| {
            ["postgres", "postgresql"].contains(&url.scheme())
                && !url.username().is_empty()
                && url.path().len() > 1
                && url.fragment().is_none()
        };
        let Some(url) = Url::parse(&spec.postgres).ok().filter(is_complete) else {
            return invalid("expected postgres://USER@HOST[:PORT]/DATABASE");
        };
        if url.password().is_some() {
            return invalid(
                "it must not have a password; put that in a file in --analytics-secrets-dir, and name it with --password-secret",
            );
        } else if url.query_pairs().any(|it| it.0 != "sslmode") {
            return invalid("its only parameter is sslmode");
        }
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
        let read = |name: &Option<String>| name.as_deref().map(|it| secrets.read(it)).transpose();
        let trust = read(&spec.ca_secret)?.map(Keystore::Text);
        let default = if is_local && trust.is_none() {
            "disable"
        } else {
            "verify-full"
        };
        let mode = url.query_pairs().last().map_or(default.into(), |it| it.1);
        let tls = match &*mode {
            "disable" if trust.is_some() => {
                return invalid("sslmode=disable conflicts with --ca-secret");
            }
            "disable" => None,
            "verify-ca" if trust.is_none() => {
                return invalid("sslmode=verify-ca needs --ca-secret");
            }
            // As in libpq, `require` verifies the chain if it is given a CA.
            "require" | "verify-ca" | "verify-full" => Some(ClientTls {
                skips_verification: mode == "require" && trust.is_none(),
                skips_hostname_check: mode != "verify-full",
                trust,
                ..ClientTls::default()
            }),
            _ => return invalid("sslmode must be disable, require, verify-ca or verify-full"),
        };
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            host: host.to_owned(),
            port: url.port().unwrap_or(DEFAULT_PORT),
            name: decoded(&url.path()[1..]),
            user: decoded(url.username()),
            password: read(&spec.password_secret)?,
            is_trusted: is_local || tls.as_ref().is_some_and(|it| !it.skips_verification),
            tls: tls
                .map(|it| it.load())
                .transpose()
                .map_err(JobError::Invalid)?,
        })
    }

    pub(crate) fn connect(&self) -> Result<Connection> {
        Connection::open(self, &[("application_name", "tailwater")])
    }

    /// Opens a connection that also takes replication commands. It has the name of the job's slot.
    pub(super) fn connect_for_replication(&self, slot: &str) -> Result<Connection> {
        Connection::open(
            self,
            &[
                ("application_name", slot),
                ("replication", "database"),
                ("wal_sender_timeout", "60s"),
            ],
        )
    }
}
