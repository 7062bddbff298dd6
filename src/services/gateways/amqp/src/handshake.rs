//! The start of a connection: version negotiation (AMQP 1.0, 2.2), SASL (5.3) and the open frames.
//!
//! [`Transport::handshake`] runs this exchange. A client may skip the SASL part if the gateway
//! requires no credentials.
//!
//! ```text
//! client                 gateway
//! SASL header      ->
//!                  <-    SASL header, sasl-mechanisms
//! sasl-init        ->
//!                  <-    sasl-outcome
//! AMQP header      ->
//!                  <-    AMQP header
//! open             ->
//!                  <-    open
//! ```

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use fe2o3_amqp_types::performatives::{ChannelMax, MaxFrameSize, Open};
use fe2o3_amqp_types::sasl::{SaslChallenge, SaslCode, SaslMechanisms, SaslOutcome};
use serde::Serialize;
use serde_amqp::primitives::{Array, Symbol};
use tailwater_service::{Caller, ClientStream, ServiceContext, ServiceError, lock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use crate::codec::frame::{FRAME_BYTES_MAX, Frame, FrameType, Output};
use crate::codec::value::{Descriptor, Value};
use crate::error::Result;
use crate::gateway::Gateway;
use crate::protocol::CHANNEL_MAX;

const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
/// The end of both headers: the major version, the minor version and the revision.
const VERSION: &[u8] = &[1, 0, 0];
const SASL_INIT: Descriptor = Descriptor::new(0x41, "amqp:sasl-init:list");
const SASL_RESPONSE: Descriptor = Descriptor::new(0x43, "amqp:sasl-response:list");
/// The extensions that the gateway offers: senders without an address, and JMS's shared
/// subscriptions.
const CAPABILITIES: [&str; 2] = ["ANONYMOUS-RELAY", "SHARED-SUBS"];
/// The shortest time between two warnings about protocol versions.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// A socket with its buffers.
pub(crate) struct Transport {
    pub(crate) stream: ClientStream,
    pub(crate) input: BytesMut,
    pub(crate) output: Output,
}

/// Returns the first fields of a SASL frame of the given type.
fn sasl_fields(mut body: &[u8], descriptor: Descriptor) -> io::Result<[Value<'_>; 2]> {
    let list = Value::read(&mut body).and_then(|value| value.described_as(descriptor));
    list.and_then(Value::fields).map_err(io::Error::other)
}

/// A client's credentials. They are empty for an anonymous client. The type does not implement
/// `Debug`, so that the password is never logged.
#[derive(Default)]
pub(crate) struct Login<'a> {
    user: &'a str,
    password: &'a str,
}

/// Returns the user and the password of a PLAIN response (RFC 4616), unless it asks to act as
/// another user.
pub(crate) fn plain_credentials(response: &[u8]) -> Option<Login<'_>> {
    let (acts_as, rest) = str::from_utf8(response).ok()?.split_once('\0')?;
    let (user, password) = rest.split_once('\0')?;
    if !acts_as.is_empty() && acts_as != user {
        return None;
    }
    Some(Login { user, password })
}

/// Logs that a client uses an old protocol version. The gateway can only respond with a protocol
/// header, which most clients report as a lost connection, so the log is the only explanation.
fn log_old_version(gateway: &Gateway, address: IpAddr) {
    let mut logged = lock(&gateway.old_version_logged);
    if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged = Some(Instant::now());
        tracing::warn!(
            %address,
            "refused a client of AMQP 0-9-1 or another old version, such as pika or amqplib; use \
             an AMQP 1.0 client, such as Qpid Proton"
        );
    }
}

impl Transport {
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all_buf(&mut self.output.bytes).await?;
        self.stream.flush().await
    }

    /// Sends the pending output, then waits for more input.
    async fn read_more(&mut self) -> io::Result<()> {
        self.flush().await?;
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    async fn read_header(&mut self) -> io::Result<BytesMut> {
        while self.input.len() < AMQP_HEADER.len() {
            self.read_more().await?;
        }
        Ok(self.input.split_to(AMQP_HEADER.len()))
    }

    /// Returns the next frame, or the error in its header.
    async fn read_frame(&mut self, frame_type: FrameType) -> io::Result<Result<Frame>> {
        loop {
            match Frame::take(&mut self.input, frame_type).transpose() {
                Some(frame) => return Ok(frame),
                None => self.read_more().await?,
            }
        }
    }

    /// Authenticates the client and sends the gateway's open frame. Returns the authenticated
    /// client and its first frame. If that frame is invalid, the inner error must be reported in a
    /// close frame.
    ///
    /// # Errors
    /// The socket must be flushed and closed.
    pub(crate) async fn handshake(
        &mut self,
        gateway: &Gateway,
        address: IpAddr,
    ) -> io::Result<(Caller, Result<Frame>)> {
        let context = &*gateway.context;
        let idle_timeout = gateway.idle_timeout;
        let mut header = self.read_header().await?;
        if header.starts_with(b"AMQP") && !header.ends_with(VERSION) {
            log_old_version(gateway, address);
        }

        // After SASL, the client starts over with a second protocol header.
        let mut caller = None;
        if header == SASL_HEADER {
            caller = Some(self.authenticate(context, address).await?);
            header = self.read_header().await?;
        // Without authentication, empty credentials give the anonymous user.
        } else if !context.requires_credentials() {
            caller = Some(Box::pin(context.authenticate("", "", address)).await?);
        }

        // Respond with the header that the client should have sent, even if it sent another, such
        // as that of AMQP 0-9-1 (2.2).
        let expected_header = if caller.is_some() {
            AMQP_HEADER
        } else {
            SASL_HEADER
        };
        self.output.bytes.put_slice(expected_header);
        let caller = match caller {
            Some(caller) if header == AMQP_HEADER => caller,
            _ => {
                return Err(io::Error::other(
                    "the client does not use AMQP 1.0, or skips SASL",
                ));
            }
        };

        // Send the open frame even if the client's frame is invalid, because the close frame that
        // reports the error must follow an open frame.
        let frame = self.read_frame(FrameType::Amqp).await?;
        let open = Open {
            container_id: "tailwater".to_owned(),
            hostname: None,
            max_frame_size: MaxFrameSize(FRAME_BYTES_MAX as u32),
            channel_max: ChannelMax(CHANNEL_MAX),
            // Half of the real limit, as 2.4.5 recommends.
            idle_time_out: Some((idle_timeout / 2).as_millis() as u32),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: Some(Array::from(CAPABILITIES.map(Symbol::new).to_vec())),
            desired_capabilities: None,
            properties: None,
        };
        self.output.send(0, &open);
        Ok((caller, frame))
    }

    /// Sends a SASL frame, and returns the client's response.
    async fn exchange_sasl(&mut self, request: impl Serialize) -> io::Result<Frame> {
        self.output.send_frame(FrameType::Sasl, 0, &request, &[]);
        self.read_frame(FrameType::Sasl)
            .await?
            .map_err(io::Error::other)
    }

    /// Runs the SASL exchange, up to and including the outcome frame.
    async fn authenticate(
        &mut self,
        context: &ServiceContext,
        address: IpAddr,
    ) -> io::Result<Caller> {
        let mut offered = vec![Symbol::new("PLAIN")];
        if !context.requires_credentials() {
            offered.push(Symbol::new("ANONYMOUS"));
        }
        self.output.bytes.put_slice(SASL_HEADER);
        let mechanisms = SaslMechanisms {
            sasl_server_mechanisms: Array::from(offered),
        };
        let init = self.exchange_sasl(mechanisms).await?;

        let [mechanism, initial_response] = sasl_fields(&init.body, SASL_INIT)?;
        let response_frame;
        let credentials = match mechanism.data {
            // Without an initial response, an empty challenge asks for the credentials.
            b"PLAIN" if initial_response.data.is_empty() => {
                let challenge = SaslChallenge {
                    challenge: Vec::new().into(),
                };
                response_frame = self.exchange_sasl(challenge).await?;
                let [response, _] = sasl_fields(&response_frame.body, SASL_RESPONSE)?;
                plain_credentials(response.data)
            }
            b"PLAIN" => plain_credentials(initial_response.data),
            b"ANONYMOUS" if !context.requires_credentials() => Some(Login::default()),
            _ => None,
        };
        let result = match credentials {
            Some(Login { user, password }) => {
                Box::pin(context.authenticate(user, password, address)).await
            }
            None => Err(ServiceError::Unauthenticated(
                "the mechanism or its response is invalid",
            )),
        };

        // The outcome tells wrong credentials from a failure that is worth a retry.
        let code = match &result {
            Ok(_) => SaslCode::Ok,
            Err(ServiceError::Unauthenticated(_)) => SaslCode::Auth,
            Err(_) => SaslCode::SysTemp,
        };
        let outcome = SaslOutcome {
            code,
            additional_data: None,
        };
        self.output.send_frame(FrameType::Sasl, 0, &outcome, &[]);
        Ok(result?)
    }
}
