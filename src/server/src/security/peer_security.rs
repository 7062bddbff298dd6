//! Authentication and encryption between the nodes of a cluster (*peers*). [`PeerSecurity::new`]
//! sets up both directions at startup: the *cluster listener*, to which other nodes connect, and
//! the connector with which this node connects to them.
//!
//! Nodes cannot authenticate as ordinary users, because users are stored in the metadata, which
//! needs a quorum. The nodes instead share a secret, and authenticate each other with SCRAM-SHA-512
//! against a credential derived from that secret. If any client listener has TLS, the cluster
//! listener uses the certificate of the first such listener.
//!
//! Invariants: only the cluster secret authenticates a peer, and that secret authenticates no
//! client. Nothing here depends on dynamic configuration, so no change to the metadata can
//! disconnect the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_client::SaslCredentials;
use tailwater_cluster::{ClusterConfig, PeerConnector};
use tailwater_security::tls::{
    ClientAuth, ClientTls, Secret, ServerTls, TlsError, check_handshake,
};
use tailwater_security::{
    Account, Credential, ITERATIONS_DEFAULT, Principal, SaltedPassword, Scram,
};

use super::ListenerSecurity;
use super::listener_security::ListenerError;
use crate::config::{CLUSTER_LISTENER, ListenerConfig, Mechanism, OAuth, Sasl, ServerConfig};

const MECHANISM: Scram = Scram::Sha512;

/// The user name under which peers appear in logs.
const PEER_USER: &str = "tailwater-node";

/// The salt of the peers' credential. It is fixed so that each process derives the key only once,
/// and so that one challenge serves both secrets during a rotation.
const SALT: &[u8] = b"tailwater cluster secret";

/// The security state of the cluster listener and of the connections to other nodes.
pub(crate) struct PeerSecurity {
    pub(crate) listener: Arc<ListenerSecurity>,
    pub(crate) connector: PeerConnector,
}

/// An invalid setting or file for the traffic between nodes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerSecurityError {
    #[error(transparent)]
    Listener(#[from] ListenerError),
    #[error(transparent)]
    ClientTls(#[from] TlsError),
    #[error(
        "other nodes would reject this node's TLS certificate: {error}; it must be valid for \
         {host}, and its CA must be in --cluster-ca"
    )]
    Handshake { host: String, error: Box<TlsError> },
}

impl PeerSecurity {
    /// Derives the peers' credential and loads the certificates.
    ///
    /// # Errors
    /// A setting or a file is invalid.
    pub(crate) fn new(
        config: &ServerConfig,
        cluster: &ClusterConfig,
    ) -> Result<Self, PeerSecurityError> {
        // Derive the keys from the secrets. The secondary secret is only accepted, and never used
        // to connect.
        let secret = config.security.cluster_secret.as_ref();
        let derive = |secret: &Secret| {
            MECHANISM.salted(secret.0.as_bytes(), SALT, ITERATIONS_DEFAULT.unsigned_abs())
        };
        let salted = secret.map(derive);
        let secondary = config
            .security
            .cluster_secondary_secret
            .as_ref()
            .map(derive);

        // Both directions take their TLS settings from the first client listener that has any.
        // Peers present no client certificate, because they authenticate with the secret.
        let tls = config
            .listeners
            .iter()
            .find_map(|listener| listener.tls.clone());
        let tls = tls.map(|tls| ServerTls {
            client_auth: ClientAuth::None,
            trust: config.security.cluster_trust.clone().or(tls.trust),
            ..tls
        });
        let client_tls = tls.as_ref().map(|tls| ClientTls {
            trust: tls.trust.clone(),
            versions: tls.versions.clone(),
            ciphers: tls.ciphers.clone(),
            ..ClientTls::default()
        });

        // Set up the incoming side: the cluster listener.
        let mut listener = ListenerSecurity::new(&ListenerConfig {
            name: CLUSTER_LISTENER.to_owned(),
            tls,
            sasl: secret.map(|_| Sasl {
                mechanisms: vec![Mechanism::Scram(MECHANISM)],
                oauth: OAuth::default(),
                session_max: BTreeMap::new(),
            }),
            ..ListenerConfig::plaintext(cluster.listen)
        })?;
        let accounts = salted.iter().chain(&secondary).map(|salted| {
            let credential = Credential::from_salted(MECHANISM, SALT, salted, ITERATIONS_DEFAULT);
            let principal = Principal::user(PEER_USER).expect("the name is valid");
            Account::Known(principal, credential)
        });
        listener.peer_accounts = accounts.collect();

        // Set up the outgoing side: the connector to other nodes.
        let sasl = salted.map(|salted| SaslCredentials::SaltedScram {
            mechanism: MECHANISM,
            user: PEER_USER.to_owned(),
            password: SaltedPassword(salted.into()),
        });
        let connector = PeerConnector::new(config.node_id, sasl);

        // Try a handshake with this node's own certificate, so that a mistake fails at startup.
        if let Some(client) = &client_tls
            && let Some(server) = listener.tls()
        {
            let client = client.load()?;
            let host = &cluster.advertise.host;
            check_handshake(Arc::clone(&client), server, host).map_err(|error| {
                PeerSecurityError::Handshake {
                    host: host.to_string(),
                    error: Box::new(error),
                }
            })?;
            connector.set_tls(client);
        }

        Ok(Self {
            listener: Arc::new(listener),
            connector,
        })
    }
}
