//! The settings with which a command or a service connects to a cluster: flags, properties files
//! and profiles.

mod aws_credentials;
mod client_file;
pub mod credentials;
pub mod profiles;
mod target;

pub use target::{
    ANALYTICS_URL_KEY, BlockingClient, REGISTRY_URL_KEY, ResolvedTarget, Target, client_config,
    client_config_from_secret,
};
