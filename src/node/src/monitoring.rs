//! Starts the two readers of a broker's metrics: the admin API and the OpenTelemetry exporter.

use std::net::SocketAddr;

use tailwater_admin::{Admin, AdminAuth, AdminThread, OtlpConfig, OtlpExporter, StatusHandle};
use tailwater_terminal::version;

/// The admin thread, if anything needs it, and the exporter. Dropping it stops both.
pub(crate) struct Monitoring {
    // Declared first, so that its last export still has the admin thread.
    exporter: Option<OtlpExporter>,
    otlp: Option<OtlpConfig>,
    admin: Option<Admin>,
    without_listener: Option<AdminThread>,
}

impl Monitoring {
    /// Starts the admin API, which reports "starting" until the broker is serving. The error is a message for the user.
    pub(crate) fn start(
        address: Option<SocketAddr>,
        auth: AdminAuth,
        otlp: Option<OtlpConfig>,
    ) -> Result<Self, String> {
        let admin = address.map(|address| {
            Admin::start(address, version(), auth)
                .map_err(|error| format!("cannot start the admin API on {address}: {error}"))
        });
        let without_listener =
            (address.is_none() && otlp.is_some()).then(|| AdminThread::without_listener(version()));
        Ok(Self {
            exporter: None,
            otlp,
            admin: admin.transpose()?,
            without_listener: without_listener
                .transpose()
                .map_err(|error| format!("cannot start the admin thread: {error}"))?,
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
    pub(crate) fn start_exporter(&mut self) -> Result<(), String> {
        if let Some((config, status)) = self.otlp.take().zip(self.status()) {
            let started = OtlpExporter::start(config, &status);
            self.exporter =
                Some(started.map_err(|error| format!("cannot start the OTLP exporter: {error}"))?);
        }
        Ok(())
    }
}
