//! Starts the two readers of a broker's metrics: the admin HTTP API and the OpenTelemetry (OTLP)
//! exporter. Both are optional.
//!
//! Both depend on the *admin thread*, which samples the broker's state and also serves the admin
//! API. `tailwater serve` calls [`Monitoring::start`] before it starts the server, and
//! [`Monitoring::start_exporter`] once the server is serving.

use std::io;
use std::net::SocketAddr;

use tailwater_admin::{Admin, AdminAuth, AdminThread, OtlpConfig, OtlpExporter, StatusHandle};
use tailwater_terminal::version;

/// The reason why the admin API or the exporter did not start.
#[derive(Debug, thiserror::Error)]
pub enum MonitoringError {
    #[error("cannot start the admin API on {address}: {error}; --admin HOST:PORT sets its address")]
    AdminApi {
        address: SocketAddr,
        error: io::Error,
    },
    #[error("cannot start the admin thread: {0}")]
    AdminThread(io::Error),
    #[error("cannot start the OTLP exporter: {0}")]
    Exporter(io::Error),
}

/// The admin thread, if anything needs it, and the exporter. Dropping it stops both.
pub(crate) struct Monitoring {
    // The exporter is declared first so that it is dropped first: its last export needs the admin
    // thread.
    exporter: Option<OtlpExporter>,
    /// The exporter's configuration, until `start_exporter` takes it.
    otlp: Option<OtlpConfig>,
    admin: Option<Admin>,
    /// The admin thread if only the exporter needs it, because the admin API is disabled.
    without_listener: Option<AdminThread>,
}

impl Monitoring {
    /// Starts the admin API, which reports "starting" until the broker is serving.
    pub(crate) fn start(
        address: Option<SocketAddr>,
        auth: AdminAuth,
        otlp: Option<OtlpConfig>,
    ) -> Result<Self, MonitoringError> {
        let mut admin = None;
        let mut without_listener = None;
        if let Some(address) = address {
            let started = Admin::start(address, version(), auth)
                .map_err(|error| MonitoringError::AdminApi { address, error })?;
            admin = Some(started);
        } else if otlp.is_some() {
            // The exporter reads the metrics through the admin thread.
            let started =
                AdminThread::without_listener(version()).map_err(MonitoringError::AdminThread)?;
            without_listener = Some(started);
        }

        Ok(Self {
            exporter: None,
            otlp,
            admin,
            without_listener,
        })
    }

    /// Returns the handle for reporting the broker's state, if anything reads it.
    pub(crate) fn status(&self) -> Option<StatusHandle> {
        let without_listener = || self.without_listener.as_ref().map(AdminThread::status);
        self.admin
            .as_ref()
            .map(Admin::status)
            .or_else(without_listener)
    }

    /// Returns the admin API, if it is enabled.
    pub(crate) fn admin(&self) -> Option<&Admin> {
        self.admin.as_ref()
    }

    /// Returns the bound address of the admin API.
    pub(crate) fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().map(Admin::addr)
    }

    /// Starts the exporter, if it is configured. The broker must have been marked as serving.
    pub(crate) fn start_exporter(&mut self) -> Result<(), MonitoringError> {
        if let Some(config) = self.otlp.take()
            && let Some(status) = self.status()
        {
            let started = OtlpExporter::start(config, &status);
            self.exporter = Some(started.map_err(MonitoringError::Exporter)?);
        }
        Ok(())
    }
}
