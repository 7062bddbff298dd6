//! Checks at startup that the server's settings are usable for a node of a cluster.
//!
//! `ServerConfig::check_cluster` rejects the features that work only on a standalone broker, and
//! then checks the *cluster listener* (the port for traffic between nodes) and the *cluster secret*
//! (the shared password with which nodes authenticate each other on that port).

use std::net::SocketAddr;

use tailwater_cluster::ClusterConfig;
use tailwater_metadata::config::BrokerSettings;

use crate::config::ServerConfig;
use crate::security::AuditSink;

/// The name of the cluster listener in logs.
pub(crate) const CLUSTER_LISTENER: &str = "CLUSTER";

/// The shortest cluster secret, in bytes. Anyone who observes or intercepts an authentication can
/// try to guess the secret offline, so it must be long.
const SECRET_BYTES_MIN: usize = 32;

/// How to set up the cluster secret, for error messages.
const SECRET_ADVICE: &str = "create a secret with `openssl rand -base64 32 > cluster.secret`, \
                             copy it to every node and set --cluster-secret-file";

/// A setting that does not work for a node of a cluster. The message says what to change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterConfigError {
    #[error(
        "--shard-direct is not supported in a cluster, where each node is one broker; remove it \
         or --voters"
    )]
    ShardDirect,
    #[error("a cluster node cannot be read-only; use --read-only on a standalone broker")]
    ReadOnly,
    #[error(
        "--audit-log topic:{0} is not supported in a cluster, because a node can write only to \
         the partitions that it leads; set --audit-log to a file"
    )]
    AuditTopic(String),
    #[error(
        "listener {listener} and the cluster listener both use port {port}; the ports in \
         --voters and --cluster-listen are for traffic between nodes only"
    )]
    PortConflict { listener: String, port: u16 },
    #[error(
        "--cluster-secondary-secret-file needs a secret of at least {SECRET_BYTES_MIN} bytes, \
         and --cluster-secret-file"
    )]
    InvalidSecondarySecret,
    #[error(
        "the cluster secret has {bytes} bytes and needs at least {SECRET_BYTES_MIN}; \
         {SECRET_ADVICE}"
    )]
    ShortSecret { bytes: usize },
    #[error(
        "listener {listener} uses {protocol}, so the nodes must authenticate each other; \
         {SECRET_ADVICE}"
    )]
    ListenerNeedsSecret {
        listener: String,
        protocol: &'static str,
    },
    #[error("ACLs are enforced, so the nodes must authenticate each other; {SECRET_ADVICE}")]
    AclsNeedSecret,
}

impl ServerConfig {
    /// Checks that this configuration works for a node of `cluster`.
    ///
    /// # Errors
    /// A setting does not work in a cluster.
    pub(crate) fn check_cluster(
        &self,
        cluster: &ClusterConfig,
        settings: &BrokerSettings,
    ) -> Result<(), ClusterConfigError> {
        if self.has_shard_ports() {
            return Err(ClusterConfigError::ShardDirect);
        }
        if self.is_read_only() {
            return Err(ClusterConfigError::ReadOnly);
        }

        let audit = self.security.audit_log.as_deref().map(AuditSink::parse);
        if let Some(AuditSink::Topic(topic)) = audit {
            return Err(ClusterConfigError::AuditTopic(topic));
        }

        let mut listeners = self.listeners.iter();
        if let Some(listener) = listeners.find(|listener| overlap(listener.listen, cluster.listen))
        {
            return Err(ClusterConfigError::PortConflict {
                listener: listener.name.clone(),
                port: cluster.listen.port(),
            });
        }

        self.check_cluster_secret(cluster, settings)
    }

    /// Checks the cluster secrets. A secret is required as soon as any listener is secured or ACLs
    /// are enforced, because a peer on the cluster listener may do everything.
    fn check_cluster_secret(
        &self,
        cluster: &ClusterConfig,
        settings: &BrokerSettings,
    ) -> Result<(), ClusterConfigError> {
        // The secondary secret is a second accepted secret during a rotation, so it is valid only
        // in addition to the primary secret.
        if let Some(secondary) = &self.security.cluster_secondary_secret
            && (secondary.0.len() < SECRET_BYTES_MIN || self.security.cluster_secret.is_none())
        {
            return Err(ClusterConfigError::InvalidSecondarySecret);
        }

        if let Some(secret) = &self.security.cluster_secret {
            let bytes = secret.0.len();
            if bytes < SECRET_BYTES_MIN {
                return Err(ClusterConfigError::ShortSecret { bytes });
            }
            return Ok(());
        }

        // There is no secret. That is an error if anything else is secured.
        let mut listeners = self.listeners.iter();
        let secured = listeners.find(|listener| listener.tls.is_some() || listener.sasl.is_some());
        if let Some(listener) = secured {
            return Err(ClusterConfigError::ListenerNeedsSecret {
                listener: listener.name.clone(),
                protocol: listener.protocol().name(),
            });
        }
        if settings.access.is_some() {
            return Err(ClusterConfigError::AclsNeedSecret);
        }

        if !cluster.listen.ip().to_canonical().is_loopback() {
            tracing::warn!(
                address = %cluster.listen,
                "the cluster listener accepts any host as a node; set --cluster-secret-file \
                 unless the network is trusted"
            );
        }
        Ok(())
    }
}

/// Returns whether two addresses cannot both be bound.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let shares_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    shares_ip && a.port() == b.port() && a.port() != 0
}
