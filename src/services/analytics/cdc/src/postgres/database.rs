//! A database, and the kinds of connection to it.

use tailwater_analytics_api::CdcSpec;
use tailwater_jobs::{JobError, Secrets};

use super::connection::Connection;
use crate::Result;
use crate::endpoint::{Endpoint, UrlSyntax};

const URL: UrlSyntax = UrlSyntax {
    schemes: ["postgres", "postgresql"],
    default_port: 5432,
    has_database: true,
};

/// The addresses of a PostgreSQL database's primary and standbys, with its credentials.
pub struct Database {
    endpoints: Vec<Endpoint>,
}

/// The server that was a database's primary when it was found.
pub(super) struct Primary {
    pub(super) endpoint: Endpoint,
}

impl Database {
    /// Parses the URL of `spec` and reads its secrets. Fails if one is invalid.
    pub fn new(spec: &CdcSpec, secrets: &Secrets) -> Result<Self> {
        let endpoints = Endpoint::all(&URL, spec, secrets)?;
        Ok(Self { endpoints })
    }

    /// Opens a connection to the primary for queries. Fails if no host is a primary that accepts
    /// the login.
    pub fn connect(&self) -> Result<Connection> {
        let (_, connection) = self.find_primary()?;
        Ok(connection)
    }

    /// Returns the first host that is not a standby, and a connection to it.
    pub(super) fn find_primary(&self) -> Result<(Primary, Connection)> {
        let mut reasons = Vec::new();
        for endpoint in &self.endpoints {
            let primary = Primary {
                endpoint: endpoint.clone(),
            };
            let connected = primary.connect("tailwater").and_then(|mut connection| {
                let is_standby: bool = connection.value("pg_is_in_recovery()")?;
                Ok((!is_standby).then_some(connection))
            });
            match connected {
                Ok(Some(connection)) => return Ok((primary, connection)),
                Ok(None) => reasons.push(format!(
                    "PostgreSQL at {}:{} is a standby, and the job needs the primary",
                    endpoint.host, endpoint.port
                )),
                Err(error) => reasons.push(error.to_string()),
            }
        }
        Err(JobError::Unavailable(reasons.join("; ")))
    }
}

impl Primary {
    /// Opens a connection for queries.
    pub(super) fn connect(&self, application_name: &str) -> Result<Connection> {
        Connection::open(&self.endpoint, &[("application_name", application_name)])
    }

    /// Opens a connection that also takes replication commands. It has the name of the job's slot.
    pub(super) fn connect_for_replication(&self, slot: &str) -> Result<Connection> {
        Connection::open(
            &self.endpoint,
            &[
                ("application_name", slot),
                ("replication", "database"),
                ("wal_sender_timeout", "60s"),
            ],
        )
    }
}
