//! Administers small, remote brokers that forward their topics to a central cluster and get their
//! configuration from there. See `docs/edge.md`.
//!
//! - A *site* is one such remote broker.
//! - The *fleet* is all the sites together.
//! - The *upstream* cluster is the central one.
//! - A *site file* is a site's configuration.
//!
//! The fleet has no server: it consists of topics, users, ACLs and quotas in the upstream cluster.
//! The command line, the HTTP API and the console call this crate with their user's client. The
//! edge service at each site uses the crate's topic names and record types.
//!
//! Each site has its own upstream topics. In a shared topic, ACLs could not keep a site from
//! forging headers, and one site's open transactions would delay everyone's records. Each
//! enrollment has a new user, so that a stolen site's connections stay useless when its name is
//! enrolled again.
//!
//! ```
//! use tailwater_fleet::{SiteFile, SiteName};
//!
//! let site: SiteName = "oslo".parse()?;
//! let file = SiteFile::parse("edge: {forward: {readings: {}}}")?;
//! let topics: Vec<_> = file.edge.forward.keys().map(|topic| site.data_topic(topic)).collect();
//! assert_eq!(topics, ["sites.oslo.readings"]);
//! # Ok::<(), tailwater_fleet::FleetError>(())
//! ```

mod admin;
mod enrollment;
mod file;
mod isolation;
mod limits;
mod names;
mod revisions;
mod sites;
mod topic_configs;

pub use admin::{FleetAdmin, SiteUpdate};
pub use enrollment::Enrollment;
pub use file::{Delivery, EdgeSettings, ForwardedTopic, RejectionPolicy, SchemaIds, SiteFile};
pub use limits::SiteQuota;
pub use names::{Labels, SiteName, format_labels, parse_labels};
pub use revisions::{RevisedConfig, SiteConfig, read_config};
pub use sites::{Incidents, Site, SiteState, SiteStatus, describe_site, list_sites, select_sites};

/// The reason why an operation on the fleet failed.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    /// A name, label or file is invalid.
    #[error("{0}")]
    Invalid(String),
    /// No such site is enrolled.
    #[error("{0}")]
    NotFound(String),
    /// The state of the site or the cluster forbids the change.
    #[error("{0}")]
    Conflict(String),
    /// A Kafka request failed.
    #[error(transparent)]
    Kafka(Box<tailwater_client::Error>),
}

impl From<tailwater_client::Error> for FleetError {
    fn from(error: tailwater_client::Error) -> Self {
        match error.error_code() {
            Some(tailwater_client::ErrorCode::SecurityDisabled) => Self::Conflict(
                "a fleet needs an authorizer to isolate its sites: start the cluster with --secure"
                    .to_owned(),
            ),
            _ => Self::Kafka(Box::new(error)),
        }
    }
}

type Result<T, E = FleetError> = std::result::Result<T, E>;
