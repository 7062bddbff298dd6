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

impl ServerConfig {
    /// Checks that this configuration works for a node of `cluster`.
    ///
    /// # Errors
    /// A message that names the setting to change.
    pub(crate) fn check_cluster(
        &self,
        cluster: &ClusterConfig,
        settings: &BrokerSettings,
    ) -> Result<(), String> {
        if self.has_shard_ports() {
            return Err(
                "--shard-direct is not supported in a cluster, where each node is one broker; \
                 remove it or --voters"
                    .to_owned(),
            );
        }
        if self.is_read_only() {
            return Err(
                "a cluster node cannot be read-only; use --read-only on a standalone broker"
                    .to_owned(),
            );
        }

        let audit = self.security.audit_log.as_deref().map(AuditSink::parse);
        if let Some(AuditSink::Topic(topic)) = audit {
            return Err(format!(
                "--audit-log topic:{topic} is not supported in a cluster, because a node can \
                 write only to the partitions that it leads; set --audit-log to a file"
            ));
        }

        let mut listeners = self.listeners.iter();
        if let Some(listener) = listeners.find(|listener| overlap(listener.listen, cluster.listen))
        {
            return Err(format!(
                "listener {} and the cluster listener both use port {}; the ports in --voters and \
                 --cluster-listen are for traffic between nodes only",
                listener.name,
                cluster.listen.port()
            ));
        }

        self.check_cluster_secret(cluster, settings)
    }

    /// Checks the cluster secrets. A secret is required as soon as any listener is secured or ACLs
    /// are enforced, because a peer on the cluster listener may do everything.
    fn check_cluster_secret(
        &self,
        cluster: &ClusterConfig,
        settings: &BrokerSettings,
    ) -> Result<(), String> {
        // The secondary secret is a second accepted secret during a rotation, so it is valid only
        // in addition to the primary secret.
        if let Some(secondary) = &self.security.cluster_secondary_secret
            && (secondary.0.len() < SECRET_BYTES_MIN || self.security.cluster_secret.is_none())
        {
            return Err(format!(
                "--cluster-secondary-secret-file needs a secret of at least {SECRET_BYTES_MIN} \
                 bytes, and --cluster-secret-file"
            ));
        }

        if let Some(secret) = &self.security.cluster_secret {
            let bytes = secret.0.len();
            if bytes < SECRET_BYTES_MIN {
                return Err(format!(
                    "the cluster secret has {bytes} bytes and needs at least {SECRET_BYTES_MIN}; \
                     {SECRET_ADVICE}"
                ));
            }
            return Ok(());
        }

        // There is no secret. That is an error if anything else is secured.
        let mut listeners = self.listeners.iter();
        let secured = listeners.find(|listener| listener.tls.is_some() || listener.sasl.is_some());
        let reason = match secured {
            Some(listener) => format!(
                "listener {} uses {}",
                listener.name,
                listener.protocol().name()
            ),
            None if settings.access.is_some() => "ACLs are enforced".to_owned(),
            None => {
                if !cluster.listen.ip().to_canonical().is_loopback() {
                    tracing::warn!(
                        address = %cluster.listen,
                        "the cluster listener accepts any host as a node; set \
                         --cluster-secret-file unless the network is trusted"
                    );
                }
                return Ok(());
            }
        };
        Err(format!(
            "{reason}, so the nodes must authenticate each other; {SECRET_ADVICE}"
        ))
    }
}

/// Returns whether two addresses cannot both be bound.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let shares_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    shares_ip && a.port() == b.port() && a.port() != 0
}
