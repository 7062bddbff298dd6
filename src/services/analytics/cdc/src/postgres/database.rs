//! A database, and the kinds of connection to it.

use tailwater_analytics_api::CdcSpec;
use tailwater_jobs::Secrets;

use super::connection::Connection;
use crate::Result;
use crate::endpoint::{Endpoint, UrlSyntax};

const URL: UrlSyntax = UrlSyntax {
    schemes: ["postgres", "postgresql"],
    default_port: 5432,
    has_database: true,
};

/// The address of a PostgreSQL database, with its credentials.
pub struct Database {
    pub(super) endpoint: Endpoint,
}

impl Database {
    /// Parses the URL of `spec` and reads its secrets. Fails if one is invalid.
    pub fn new(spec: &CdcSpec, secrets: &Secrets) -> Result<Self> {
        Endpoint::new(&URL, spec, secrets).map(|endpoint| Self { endpoint })
    }

    /// Opens a connection for queries. Fails if the server is unavailable or rejects the login.
    pub fn connect(&self) -> Result<Connection> {
        Connection::open(&self.endpoint, &[("application_name", "tailwater")])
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
