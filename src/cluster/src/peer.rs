//! Opens connections to the other nodes of the cluster.
//!
//! All traffic between nodes goes to a node's *cluster listener*, which speaks the Kafka protocol
//! on a port of its own. [`PeerConnector::connect`] resolves the host, names the peer's shard
//! (core) that should serve the connection, and then completes TLS and SASL. The connection carries
//! ordinary Kafka requests, such as Fetch, and ClusterRpc, Tailwater's own request for everything
//! else ([`call_control_plane`]).

use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{Address, Config, Connection, Error, Runtime, SaslCredentials, Stream as _};
use tailwater_client_shards::{OnShard, ShardStream};
use tailwater_metadata::BrokerRegistration;
use tailwater_metadata::error_code::SASL_AUTHENTICATION_FAILED;
use tailwater_shards::{ShardId, timeout};
use tailwater_wire::cluster_rpc;
use uuid::Uuid;

use crate::resolver::Resolver;
use crate::rpc;

/// The timeout for the TCP connection, and for each step of the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for all of [`PeerConnector::connect`], including authentication.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a response to a Kafka request, in addition to any wait that the request
/// specifies.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit of a response to a Kafka request. Replica fetchers set their own.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// An authenticated connection to another node, which speaks the Kafka protocol.
pub type PeerConnection = Connection<ShardStream>;

/// The reason why a call to another node failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The connection failed, timed out or was not authenticated.
    #[error(transparent)]
    Connection(#[from] tailwater_client::Error),
    /// The peer rejected the request, or its response is malformed; the message says which.
    #[error("{0}")]
    Rejected(String),
}

impl PeerError {
    /// Returns whether the peer's machine is up, and nothing listens on its port.
    pub(crate) fn is_refused(&self) -> bool {
        let Self::Connection(Error::Unreachable { reason, .. }) = self else {
            return false;
        };
        reason.kind() == io::ErrorKind::ConnectionRefused
    }
}

/// Opens connections to other nodes, with this node's TLS and SASL settings. Cheap to clone, and
/// `Send`.
#[derive(Clone, Debug)]
pub struct PeerConnector {
    config: Arc<RwLock<Arc<Config>>>,
    resolver: Resolver,
    /// The nodes that have moved, as pairs of their old and new addresses.
    moves: Arc<OnceLock<Vec<(Address, Address)>>>,
}

impl PeerConnector {
    /// Creates a connector without TLS. The mechanism of `sasl` must also authenticate the server.
    pub fn new(node_id: i32, sasl: Option<SaslCredentials>) -> Self {
        let config = Config {
            client_id: format!("tailwater-node-{node_id}"),
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: REQUEST_TIMEOUT,
            response_bytes_max: RESPONSE_BYTES_MAX,
            sasl,
            ..Config::new(Vec::new())
        };
        Self {
            config: Arc::new(RwLock::new(Arc::new(config))),
            resolver: Resolver::default(),
            moves: Arc::default(),
        }
    }

    /// Makes this connector and its clones use `tls` for new connections.
    pub fn set_tls(&self, tls: Arc<rustls::ClientConfig>) {
        let mut config = self.config.write().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut config).tls = Some(tls);
    }

    /// Makes this connector and its clones dial the second address of each pair in place of the
    /// first. The quorum sets this at startup if all voters have new addresses, which the metadata
    /// does not have yet. Only the first call has an effect.
    pub(crate) fn set_moves(&self, moves: Vec<(Address, Address)>) {
        self.moves.get_or_init(|| moves);
    }

    /// Connects to a cluster listener, and asks to be served by its shard `shard` (modulo its shard
    /// count).
    ///
    /// # Errors
    /// Fails if the peer is unreachable or either side does not authenticate the other.
    pub async fn connect(&self, to: &Address, shard: ShardId) -> Result<PeerConnection, PeerError> {
        let config = Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner));

        let moves = self.moves.get().map_or(&[][..], Vec::as_slice);
        let to = match moves.iter().find(|(old, _)| old == to) {
            Some((_, new)) => new,
            None => to,
        };

        let runtime = ToShard {
            shard,
            resolver: self.resolver.clone(),
        };
        let opening = Box::pin(Connection::open(&runtime, to, &config));
        let opened = timeout(OPEN_TIMEOUT, opening).await;
        match opened.map_err(|_| timed_out(to, OPEN_TIMEOUT))? {
            Err(error) if error.code() == Some(SASL_AUTHENTICATION_FAILED) => {
                Err(PeerError::Rejected(format!(
                    "{to} has a different cluster secret; copy --cluster-secret-file or \
                     DATA/secure from one node to all others"
                )))
            }
            opened => Ok(opened?),
        }
    }

    /// Connects to a registered broker, and checks that the peer is that node of this cluster.
    ///
    /// # Errors
    /// Fails like [`Self::connect`], or if another node has the address.
    pub async fn connect_to_broker(
        &self,
        cluster_id: Uuid,
        broker: &BrokerRegistration,
        shard: ShardId,
    ) -> Result<PeerConnection, PeerError> {
        let mut connection = self.connect(&rpc::cluster_address(broker), shard).await?;
        rpc::check_identity(&mut connection, cluster_id, broker).await?;
        Ok(connection)
    }
}

/// Sends a ClusterRpc request, whose payload the peer passes to its control plane, and returns the
/// response's payload. Either payload may have up to 32 MiB. After an error, or if the future is
/// dropped, the connection must not be used again.
pub(crate) async fn call_control_plane(
    connection: &mut PeerConnection,
    payload: Bytes,
    timeout: Duration,
) -> Result<Bytes, PeerError> {
    let call = connection.call_cluster_rpc(&payload, timeout);
    match tailwater_shards::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response),
        // The peer's error code and a malformed message are rejections, not connection failures.
        Ok(Err(error @ (Error::Broker(_) | Error::Malformed { .. } | Error::Usage(_)))) => {
            Err(PeerError::Rejected(error.to_string()))
        }
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(timed_out(connection.addr(), timeout).into()),
    }
}

fn timed_out(addr: &Address, after: Duration) -> Error {
    let addr = addr.clone();
    Error::TimedOut { addr, after }
}

/// A client runtime whose connections ask the cluster listener to serve them on a given shard.
struct ToShard {
    shard: ShardId,
    resolver: Resolver,
}

impl Runtime for ToShard {
    type Stream = ShardStream;

    async fn connect(&self, to: &Address, at_most: Duration) -> io::Result<ShardStream> {
        // Try each of the host's addresses, and keep the last error if none accepts.
        let mut connected = Err(io::ErrorKind::NotFound.into());
        for ip in self.resolver.resolve(&to.host).await? {
            let host = ip.to_string();
            let port = to.port;
            connected = OnShard.connect(&Address { host, port }, at_most).await;
            if connected.is_ok() {
                break;
            }
        }

        // The preamble names the shard. It precedes the TLS handshake.
        let mut stream = connected?;
        stream
            .send(&cluster_rpc::preamble(self.shard.0), at_most)
            .await?;
        Ok(stream)
    }

    async fn sleep(&self, pause: Duration) {
        OnShard.sleep(pause).await;
    }

    fn now(&self) -> Duration {
        OnShard.now()
    }
}
