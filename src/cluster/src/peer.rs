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

use crate::cluster_id::kafka_format;
use crate::resolver::Resolver;
use crate::rpc;
use crate::rpc::MessageError;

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
    /// The peer rejected the request, for the reason that it sent.
    #[error("{0}")]
    Rejected(String),
    /// The peer's response cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] MessageError),
    /// The peer's response belongs to another kind of request, or exceeds a limit.
    #[error("unexpected response")]
    UnexpectedResponse,
    /// The peer has not responded within this time.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// This node is shutting down.
    #[error("this node is stopping")]
    Stopping,
    /// The metadata has no broker with the peer's ID.
    #[error("the node is not registered")]
    NotRegistered,
    /// The quorum's membership has an address that cannot be parsed.
    #[error("invalid member address")]
    InvalidMemberAddress,
    /// The peer responded with a Kafka error code, or a Kafka message is invalid.
    #[error("{0}")]
    Protocol(tailwater_client::Error),
    /// The peer at this address failed the authentication.
    #[error(
        "{0} has a different cluster secret; copy --cluster-secret-file or DATA/secure from one \
         node to all others"
    )]
    WrongSecret(Address),
    /// Another node has the broker's address.
    #[error(
        "{address} is node {found_node_id} of cluster {}, not node {expected_node_id} of this \
         cluster",
        .found_cluster_id.map_or("(none)".to_owned(), kafka_format)
    )]
    WrongNode {
        /// The address that was connected to.
        address: Address,
        /// The ID of the node at that address.
        found_node_id: i32,
        /// That node's cluster, if it has joined one.
        found_cluster_id: Option<Uuid>,
        /// The ID of the broker that has registered the address.
        expected_node_id: i32,
    },
    /// The broker to which a transaction request goes is not in the metadata.
    #[error("the broker is not registered")]
    BrokerNotRegistered,
    /// The connection for a transaction request was not open in time.
    #[error("connecting timed out")]
    ConnectTimedOut,
    /// A transaction request got no response in time.
    #[error("the request timed out")]
    RequestTimedOut,
    /// The response to a transaction request does not have one result for each call.
    #[error("the response does not match the request")]
    MismatchedResponse,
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

/// The addresses of a node that has moved.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressChange {
    /// The address that the metadata has.
    pub(crate) old: Address,
    /// The address that the configuration has.
    pub(crate) new: Address,
}

/// Opens connections to other nodes, with this node's TLS and SASL settings. Cheap to clone, and
/// `Send`.
#[derive(Clone, Debug)]
pub struct PeerConnector {
    config: Arc<RwLock<Arc<Config>>>,
    resolver: Resolver,
    /// The nodes that have moved.
    moves: Arc<OnceLock<Vec<AddressChange>>>,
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

    /// Makes this connector and its clones dial the new address of each change in place of the
    /// old. The quorum sets this at startup if all voters have new addresses, which the metadata
    /// does not have yet. Only the first call has an effect.
    pub(crate) fn set_moves(&self, moves: Vec<AddressChange>) {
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
        let to = match moves.iter().find(|change| change.old == *to) {
            Some(change) => &change.new,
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
                Err(PeerError::WrongSecret(to.clone()))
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
            Err(PeerError::Protocol(error))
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
