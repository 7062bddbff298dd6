//! A connection to one broker, with pipelined requests and in-order responses.
//!
//! [`Connection::open`] performs the handshake: TLS, ApiVersions and SASL. After that,
//! [`Connection::send`] writes a request and queues its correlation ID, and [`Connection::receive`]
//! reads the response to the oldest queued request. A frame is a 4-byte length and then that many
//! bytes. The broker is not trusted, so the length is checked before memory is allocated.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest, RequestHeader};
use kafka_protocol::protocol::{Encodable, Request, StrBytes};
use tailwater_wire::access_changes::Identity;
use tailwater_wire::cluster_rpc;
use tailwater_wire::forwarding::{AclHosts, FORWARDING_VERSION, forwarding_request};
use tailwater_wire::prevalidate::response;

use crate::tls::{Tls, Transport};
use crate::{Address, Config, Error, Runtime, SaslCredentials, Stream};

/// Above this size, a response buffer grows with the bytes received rather than with the declared
/// length.
const UPFRONT_BYTES_MAX: usize = 16 << 20;
/// Large response buffers are rounded up to a multiple of this size, so that they can usually be
/// reused.
const LARGE_BYTES: usize = 1 << 20;
/// The size limit of a response before the broker is authenticated.
const HANDSHAKE_BYTES_MAX: usize = 1 << 20;
/// The fraction of a SASL session's lifetime after which the client re-authenticates, as the Java
/// client does.
const REAUTHENTICATION_FRACTION: f64 = 0.85;

/// A connection to a broker whose API versions have been negotiated.
#[derive(Debug)]
pub struct Connection<S> {
    stream: Transport<S>,
    addr: Address,
    client_id: StrBytes,
    response_bytes_max: usize,
    request_timeout: Duration,
    /// The APIs that the broker supports. Empty until the ApiVersions response has arrived.
    supported_apis: Vec<SupportedApi>,
    /// The correlation ID of the last request that was sent.
    correlation: i32,
    /// The correlation ID of the last request of the handshake.
    handshake_correlation: i32,
    /// The requests in flight, oldest first.
    in_flight: VecDeque<InFlightRequest>,
    /// Whether a frame is partly sent or received. It stays set if that call fails or is cancelled.
    is_mid_frame: bool,
    /// The buffer of the last large response, kept for reuse. At most [`UPFRONT_BYTES_MAX`].
    spare: Bytes,
    length_prefix: LengthPrefix,

    sasl: Option<SaslSession>,
    /// The owner of the token that authenticated the connection, if the broker has named one.
    pub(crate) token_owner: Option<String>,
    /// The broker's response to [`Config::forwarded_for`].
    pub(crate) acl_hosts: Option<Arc<AclHosts>>,
    /// The connection's user, from the same response.
    pub(crate) identity: Option<Box<Identity>>,
}

/// A request that awaits its response.
#[derive(Debug)]
struct InFlightRequest {
    correlation: i32,
    version: i16,
    /// The timeout of each read of the response.
    timeout: Duration,
}

/// The versions of one API that the broker supports.
#[derive(Debug)]
struct SupportedApi {
    key: i16,
    min_version: i16,
    max_version: i16,
}

/// The length prefix of the next response, which may have arrived only in part.
#[derive(Debug, Default, Clone, Copy)]
struct LengthPrefix {
    bytes: [u8; 4],
    /// How many of `bytes` have arrived.
    arrived: usize,
}

/// An authenticated SASL session.
#[derive(Debug)]
struct SaslSession {
    credentials: SaslCredentials,
    /// When re-authentication is due, or `None` if the session does not expire.
    reauthenticate_at: Option<Duration>,
}

/// The reason why a request cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The protocol library rejects the request's fields in the chosen version.
    #[error("{0}")]
    Fields(Box<dyn std::error::Error + Send + Sync>),
    /// The frame's length does not fit into its prefix.
    #[error("{0}")]
    TooLarge(std::num::TryFromIntError),
}

/// Encodes a request as a length-prefixed frame.
///
/// # Errors
/// Fails if the request sets a field that `version` does not have.
pub fn frame_of<Q: Request>(
    version: i16,
    correlation: i32,
    client_id: &StrBytes,
    request: &Q,
) -> Result<Bytes, EncodeError> {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation)
        .with_client_id(Some(client_id.clone()));

    // Encode after a placeholder for the length, and fill the length in afterwards.
    let mut frame = BytesMut::zeroed(4);
    let encoded = header
        .encode(&mut frame, Q::header_version(version))
        .and_then(|()| request.encode(&mut frame, version));
    encoded.map_err(|error| EncodeError::Fields(error.into()))?;

    let length = i32::try_from(frame.len() - 4).map_err(EncodeError::TooLarge)?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    Ok(frame.freeze())
}

impl<S: Stream> Connection<S> {
    /// Connects, negotiates API versions, and authenticates if configured.
    ///
    /// # Errors
    /// Fails if the address is unreachable, the peer is not a Kafka broker, or TLS or
    /// authentication fails.
    pub async fn open<R: Runtime<Stream = S>>(
        runtime: &R,
        addr: &Address,
        config: &Config,
    ) -> Result<Self, Error> {
        let connected = runtime.connect(addr, config.connect_timeout).await;
        let stream = connected.map_err(|reason| Error::Unreachable {
            addr: addr.clone(),
            reason: Arc::new(reason),
        })?;

        let stream = match &config.tls {
            None => Transport::Plain(stream),
            Some(tls) => {
                let opening =
                    Tls::open(stream, Arc::clone(tls), &addr.host, config.connect_timeout).await;
                let opened = opening.map_err(|reason| Error::TlsHandshake {
                    addr: addr.clone(),
                    reason: Arc::new(reason),
                })?;
                Transport::Tls(Box::new(opened))
            }
        };

        let mut connection = Self {
            stream,
            addr: addr.clone(),
            client_id: StrBytes::from_string(config.client_id.clone()),
            response_bytes_max: config.response_bytes_max.min(HANDSHAKE_BYTES_MAX),
            request_timeout: config.request_timeout,
            supported_apis: Vec::new(),
            spare: Bytes::new(),
            length_prefix: LengthPrefix::default(),
            correlation: 0,
            handshake_correlation: 0,
            in_flight: VecDeque::new(),
            is_mid_frame: false,
            sasl: None,
            token_owner: None,
            acl_hosts: None,
            identity: None,
        };

        // Negotiate the API versions. Every broker supports ApiVersions version 0.
        let versions = connection.call(0, &ApiVersionsRequest::default()).await;
        let versions = versions.map_err(|error| connection.classify_first_error(error))?;
        let supported_api = |api: &ApiVersion| SupportedApi {
            key: api.api_key,
            min_version: api.min_version,
            max_version: api.max_version,
        };
        connection.supported_apis = versions.api_keys.iter().map(supported_api).collect();

        if let Some(sasl) = &config.sasl {
            connection
                .start_sasl_session(sasl.clone(), runtime.now())
                .await?;
        }

        // If this client is a proxy, tell the broker the address of the proxy's own client, so that
        // the broker can check ACLs against it. This is a Tailwater extension of ApiVersions.
        if let Some(client) = config.forwarded_for
            && connection.supports_api(ApiVersionsRequest::KEY, FORWARDING_VERSION)
        {
            let request = forwarding_request(client);
            let response = connection.call(FORWARDING_VERSION, &request).await?;
            Error::check(response.error_code, None, || {
                format!("naming a client to {addr}")
            })?;
            connection.acl_hosts = AclHosts::from_response(&response).map(Arc::new);
            connection.identity = Identity::from_response(&response).map(Box::new);
        }

        // The handshake is complete, so the full response size limit applies from here on.
        connection.handshake_correlation = connection.correlation;
        connection.set_response_limit(config.response_bytes_max);
        Ok(connection)
    }

    /// Authenticates, and schedules the re-authentication before the session expires.
    async fn start_sasl_session(
        &mut self,
        sasl: SaslCredentials,
        now: Duration,
    ) -> Result<(), Error> {
        let lifetime = self.authenticate(&sasl).await?;
        self.sasl = Some(SaslSession {
            credentials: sasl,
            reauthenticate_at: lifetime
                .map(|lifetime| now + lifetime.mul_f64(REAUTHENTICATION_FRACTION)),
        });
        Ok(())
    }

    /// Re-authenticates if the SASL session is about to expire and no request is in flight.
    ///
    /// # Errors
    /// Fails like [`Connection::call`], or if authentication is rejected.
    pub async fn reauthenticate_if_due(&mut self, now: Duration) -> Result<(), Error> {
        let is_due = self.is_reauthentication_due(now) && self.in_flight.is_empty();
        if is_due && let Some(session) = &self.sasl {
            let credentials = session.credentials.clone();
            self.start_sasl_session(credentials, now).await?;
        }
        Ok(())
    }

    /// Returns whether the SASL session is about to expire.
    pub fn is_reauthentication_due(&self, now: Duration) -> bool {
        let due = self
            .sasl
            .as_ref()
            .and_then(|session| session.reauthenticate_at);
        due.is_some_and(|due| now >= due)
    }

    /// Returns whether the next response would belong to the next request.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.is_mid_frame
    }

    /// Converts the error of a connection's first request to [`Error::NotKafka`] if the peer closed
    /// the connection or sent a malformed response.
    fn classify_first_error(&self, error: Error) -> Error {
        let reason = match &error {
            Error::Broken { .. } => "the connection was closed after the first request".to_owned(),
            Error::Malformed { reason, .. } => reason.clone(),
            _ => return error,
        };
        Error::NotKafka {
            addr: self.addr.clone(),
            reason,
        }
    }

    /// Returns the socket and TLS state for raw use. No request may be in flight.
    pub fn into_parts(self) -> (S, Option<rustls::ClientConnection>) {
        match self.stream {
            Transport::Plain(stream) => (stream, None),
            Transport::Tls(tls) => {
                let (stream, tls_state) = tls.into_parts();
                (stream, Some(tls_state))
            }
        }
    }

    /// Returns whether exactly one request has followed the handshake.
    pub(crate) fn is_at_first_request(&self) -> bool {
        self.correlation == self.handshake_correlation + 1
    }

    /// Returns the broker's address.
    pub fn addr(&self) -> &Address {
        &self.addr
    }

    /// Returns whether the broker supports this version of an API.
    pub fn supports_api(&self, api_key: i16, version: i16) -> bool {
        self.supported_apis
            .iter()
            .any(|api| api.key == api_key && (api.min_version..=api.max_version).contains(&version))
    }

    /// Returns the highest version of a request that both sides support, up to `highest`.
    ///
    /// # Errors
    /// Fails if there is no common version.
    pub fn version<Q: Request>(&self, highest: i16) -> Result<i16, Error> {
        if let Some(api) = self.supported_apis.iter().find(|api| api.key == Q::KEY) {
            let version = highest.min(api.max_version).min(Q::VERSIONS.max);
            if version >= api.min_version.max(Q::VERSIONS.min) {
                return Ok(version);
            }
        }
        Err(Error::Unsupported {
            addr: self.addr.clone(),
            api: api_name(Q::KEY),
        })
    }

    /// Sends a request. [`Connection::receive`] returns the responses in request order. `waits` is
    /// how long the broker may hold the request, and extends its timeout.
    ///
    /// # Errors
    /// After an error the connection must not be used again.
    pub async fn send<Q: Request>(
        &mut self,
        version: i16,
        request: &Q,
        waits: Duration,
    ) -> Result<(), Error> {
        self.correlation = self.correlation.wrapping_add(1);
        let frame = frame_of(version, self.correlation, &self.client_id, request);
        let frame = frame.map_err(|reason| {
            let api = api_name(Q::KEY);
            Error::Usage(format!("cannot encode {api} version {version}: {reason}"))
        })?;

        let timeout = self.request_timeout + waits;
        self.is_mid_frame = true;
        let sent = self.stream.send(&frame, timeout).await;
        sent.map_err(|reason| self.broken(reason, timeout))?;
        self.is_mid_frame = false;

        self.in_flight.push_back(InFlightRequest {
            correlation: self.correlation,
            version,
            timeout,
        });
        Ok(())
    }

    /// Marks the last request sent as having no response for [`Connection::receive`], as with
    /// `acks=0`, or with a request whose responses [`Connection::receive_streamed`] reads.
    pub fn expect_no_response(&mut self) {
        self.in_flight.pop_back();
    }

    /// Replaces [`Config::response_bytes_max`] for the following responses.
    pub fn set_response_limit(&mut self, bytes: usize) {
        self.response_bytes_max = bytes;
    }

    /// Waits for the length prefix of the next response and returns it, so that the caller can
    /// reserve memory before [`Connection::receive`]. The length is not validated.
    ///
    /// # Errors
    /// After an error, or if the future is dropped, the connection must not be used again.
    pub async fn next_response_bytes(&mut self, timeout: Duration) -> Result<usize, Error> {
        let mut prefix = self.length_prefix;
        self.fill(&mut prefix.bytes[prefix.arrived..], timeout)
            .await?;
        prefix.arrived = prefix.bytes.len();
        self.length_prefix = prefix;
        Ok(u32::from_be_bytes(prefix.bytes) as usize)
    }

    /// Waits until the next response begins to arrive. Unlike [`Connection::receive`], this can be
    /// cancelled, for example to send another request.
    ///
    /// # Errors
    /// After an error the connection must not be used again.
    pub async fn wait_for_response(&mut self, timeout: Duration) -> Result<(), Error> {
        if self.length_prefix.arrived == 0 {
            let received = match self
                .stream
                .receive(&mut self.length_prefix.bytes, timeout)
                .await
            {
                Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
                received => received,
            };
            self.length_prefix.arrived = received.map_err(|reason| self.broken(reason, timeout))?;
        }
        Ok(())
    }

    /// Waits for the next response, which must belong to a request of type `Q`.
    ///
    /// # Errors
    /// After an error the connection must not be used again.
    pub async fn receive<Q: Request>(&mut self) -> Result<Q::Response, Error> {
        let sent = self.in_flight.pop_front();
        let sent = sent.expect("receive() requires a request in flight");
        self.is_mid_frame = true;
        let frame = self
            .receive_frame(self.response_bytes_max, sent.timeout)
            .await?;
        self.is_mid_frame = false;

        let malformed = |reason: String| Error::Malformed {
            addr: self.addr.clone(),
            reason,
        };
        // This is the only place where the client decodes a response.
        match response::decode::<Q>(sent.version, &frame) {
            Ok(decoded) if decoded.correlation_id == sent.correlation => Ok(decoded.body),
            Ok(_) => Err(malformed("correlation ID mismatch".to_owned())),
            Err(error) => Err(malformed(error.to_string())),
        }
    }

    /// Waits for the next response of a *stream*: a series of requests of type `Q` and `version`
    /// that each get any number of responses, as a Tailwater follower's streaming fetches do. An
    /// ordinary request ends the stream. Its response is discarded, and `None` is returned.
    ///
    /// # Errors
    /// After an error the connection must not be used again.
    pub async fn receive_streamed<Q: Request>(
        &mut self,
        version: i16,
    ) -> Result<Option<Q::Response>, Error> {
        self.is_mid_frame = true;
        let frame = self
            .receive_frame(self.response_bytes_max, self.request_timeout)
            .await?;
        self.is_mid_frame = false;

        // A response begins with its correlation ID.
        let is_response_to =
            |sent: &mut InFlightRequest| frame.starts_with(&sent.correlation.to_be_bytes());
        if self.in_flight.pop_front_if(is_response_to).is_some() {
            return Ok(None);
        }

        match response::decode::<Q>(version, &frame) {
            Ok(decoded) => Ok(Some(decoded.body)),
            Err(error) => Err(Error::Malformed {
                addr: self.addr.clone(),
                reason: error.to_string(),
            }),
        }
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails like [`Connection::send`] and [`Connection::receive`].
    pub async fn call<Q: Request>(
        &mut self,
        version: i16,
        request: &Q,
    ) -> Result<Q::Response, Error> {
        self.send(version, request, Duration::ZERO).await?;
        self.receive::<Q>().await
    }

    /// Sends a ClusterRpc request, which only the cluster listener of a Tailwater node serves, and
    /// returns the payload of its response. `timeout` limits each write and read. No other request
    /// may be in flight.
    ///
    /// # Errors
    /// After an error other than [`Error::Broker`] or [`Error::Usage`] the connection must not be
    /// used again.
    pub async fn call_cluster_rpc(
        &mut self,
        payload: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let bytes = payload.len();
        let limit = cluster_rpc::PAYLOAD_BYTES_MAX;
        if bytes > limit {
            return Err(Error::Usage(format!(
                "the ClusterRpc request has {bytes} bytes and the limit is {limit}"
            )));
        }

        self.correlation = self.correlation.wrapping_add(1);
        let request = cluster_rpc::encode_request(self.correlation, payload);
        let sent = self.stream.send(&request, timeout).await;
        sent.map_err(|reason| self.broken(reason, timeout))?;
        drop(request);

        let frame = self
            .receive_frame(cluster_rpc::FRAME_BYTES_MAX, timeout)
            .await?;
        let reason = match cluster_rpc::decode_response(&frame) {
            Ok(response) if response.correlation_id == self.correlation => {
                let what = || format!("calling the control plane of {}", self.addr);
                return Error::check(response.error_code, None, what).map(|()| response.payload);
            }
            Ok(_) => "correlation ID mismatch".to_owned(),
            Err(error) => error.to_string(),
        };
        let addr = self.addr.clone();
        Err(Error::Malformed { addr, reason })
    }

    /// Converts an I/O error on this connection. `after` is the timeout that was in effect.
    fn broken(&self, reason: io::Error, after: Duration) -> Error {
        let addr = self.addr.clone();
        match reason.kind() {
            io::ErrorKind::TimedOut => Error::TimedOut { addr, after },
            _ => Error::Broken {
                addr,
                reason: Arc::new(reason),
            },
        }
    }

    /// Receives the next frame, without its length prefix.
    async fn receive_frame(&mut self, bytes_max: usize, timeout: Duration) -> Result<Bytes, Error> {
        let mut prefix = std::mem::take(&mut self.length_prefix);
        self.fill(&mut prefix.bytes[prefix.arrived..], timeout)
            .await?;
        let announced = self.check_frame_length(prefix.bytes, bytes_max)?;

        // Let a plaintext stream provide the buffer, if its runtime supports that.
        if let Transport::Plain(stream) = &mut self.stream {
            let received = stream.receive_owned(announced, timeout).await;
            if let Some(frame) = received.map_err(|reason| self.broken(reason, timeout))? {
                return Ok(frame);
            }
        }

        let spare = std::mem::take(&mut self.spare);
        if (LARGE_BYTES..=UPFRONT_BYTES_MAX).contains(&announced) {
            // Reuse the last large buffer if nothing refers to it any more. Fresh memory costs more
            // than the receive itself, because the kernel zeroes each page.
            let free = spare
                .try_into_mut()
                .ok()
                .filter(|buffer| buffer.len() >= announced);
            let mut buffer =
                free.unwrap_or_else(|| BytesMut::zeroed(announced.next_multiple_of(LARGE_BYTES)));
            self.fill(&mut buffer[..announced], timeout).await?;
            self.spare = buffer.freeze();
            return Ok(self.spare.slice(..announced));
        }

        // Grow the buffer as the bytes arrive, so that a false length cannot claim much memory.
        let mut frame = BytesMut::new();
        while frame.len() < announced {
            let arrived = frame.len();
            frame.resize(grown_capacity(arrived, announced), 0);
            self.fill(&mut frame[arrived..], timeout).await?;
        }
        Ok(frame.freeze())
    }

    /// Decodes a length prefix. A frame has at least a correlation ID, and at most `bytes_max`
    /// bytes.
    fn check_frame_length(&self, prefix: [u8; 4], bytes_max: usize) -> Result<usize, Error> {
        let length = i32::from_be_bytes(prefix);
        if let Ok(bytes) = usize::try_from(length)
            && (4..=bytes_max).contains(&bytes)
        {
            return Ok(bytes);
        }

        let reason = match prefix {
            // The peer has sent a TLS alert record.
            [0x15, 0x03, ..] => {
                "the listener requires TLS; use -X security.protocol=SSL or SASL_SSL".to_owned()
            }
            // Report a size only for a peer that has responded to ApiVersions. Text from a server
            // that is not a Kafka broker also looks like a large length.
            _ if !self.supported_apis.is_empty() && length >= 4 => {
                format!("the response has {length} bytes and the limit is {bytes_max}")
            }
            _ => format!(
                "invalid frame length; the response begins with {:?}",
                String::from_utf8_lossy(&prefix)
            ),
        };
        Err(Error::Malformed {
            addr: self.addr.clone(),
            reason,
        })
    }

    /// Reads until `into` is full. `timeout` limits each read.
    async fn fill(&mut self, mut into: &mut [u8], timeout: Duration) -> Result<(), Error> {
        while !into.is_empty() {
            let received = match self.stream.receive(into, timeout).await {
                Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
                received => received,
            };
            let count = received.map_err(|reason| self.broken(reason, timeout))?;
            into = &mut into[count..];
        }
        Ok(())
    }
}

/// Returns the next size of the buffer for a response of `length` bytes, once `arrived` bytes have
/// filled the buffer. The size starts at 16 MiB and doubles, but never exceeds `length`.
/// Implementations of [`Stream::receive_owned`] must grow their buffers in this way.
#[must_use]
pub fn grown_capacity(arrived: usize, length: usize) -> usize {
    length.min((arrived * 2).max(UPFRONT_BYTES_MAX))
}

fn api_name(key: i16) -> String {
    ApiKey::try_from(key).map_or_else(|()| format!("API {key}"), |api| format!("{api:?}"))
}
