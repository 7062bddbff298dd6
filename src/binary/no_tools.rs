//! The interface of the `services` module in a build without the `tools` feature, which has no services.

use std::net::SocketAddr;

use tailwater_admin::AdminAuth;
use tailwater_server::{RunningServer, ServerConfig};

use crate::settings::Settings;

/// Services that are ready to start. There are never any.
pub(crate) enum ServicesPlan {}

impl ServicesPlan {
    /// Fails if a service is enabled.
    pub(crate) fn for_broker(
        settings: &Settings,
        _: &ServerConfig,
        _: &mut AdminAuth,
        _: bool,
    ) -> Result<Option<Self>, String> {
        match settings.value("services") {
            None | Some(("" | "none", _)) => Ok(None),
            Some(_) => {
                Err("this binary has no services: build it with `--features tools`".to_owned())
            }
        }
    }

    pub(crate) fn urls(&self) -> Vec<(String, String)> {
        match *self {}
    }

    pub(crate) fn start(self, _: &RunningServer, _: Option<SocketAddr>) -> Result<(), String> {
        match self {}
    }
}
