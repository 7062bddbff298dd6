//! SaslHandshake and SaslAuthenticate: mechanism selection and the SASL exchange.
//!
//! The state of the exchange is in the session's `SaslAuthenticator`. This module turns its steps
//! into responses, and reports each success and failure to the metrics, the log and the audit log.
//! After SaslHandshake version 0, the SASL messages are *bare*: they have a length prefix but no
//! Kafka header.

use std::fmt::Display;

use bytes::{BufMut, BytesMut};
use smallvec::SmallVec;
use tailwater_metadata::error_code::{
    ILLEGAL_SASL_STATE, NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM,
};
use tailwater_shards::{Counter, count, sleep};
use tailwater_wire::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use tailwater_wire::token_owner::with_token_owner;
use tailwater_wire::{ApiKey, Encoded, Request, RequestHeader, Response};

use super::common::text;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::RequestContext;
use crate::request::router::encode;
use crate::security::{Action, AuthFailure, Event, Step};
use crate::shard::Shard;

/// The first SaslHandshake version after which SASL messages are wrapped in SaslAuthenticate
/// requests.
const WRAPPED_FROM: i16 = 1;

/// The challenge that rejects a bearer token (RFC 7628, section 3.2.2).
const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// The placeholder header for a SASL message that is sent without one.
pub(crate) const BARE: RequestHeader = RequestHeader {
    api: ApiKey::SaslAuthenticate,
    version: -1,
    correlation_id: 0,
};

/// A response, and whether the connection closes after it.
struct Outcome<R> {
    response: R,
    then_close: bool,
}

impl<R> Outcome<R> {
    fn keep_open(response: R) -> Self {
        Self {
            response,
            then_close: false,
        }
    }

    fn close(response: R) -> Self {
        Self {
            response,
            then_close: true,
        }
    }
}

/// Handles both APIs. A failed authentication closes the connection after the response is sent.
pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    body: Request,
    stages: &mut Stages,
) -> Reply {
    let header = &context.header;
    let Outcome {
        response,
        then_close,
    } = match body {
        Request::SaslHandshake(request) => handshake(shard, context, &request),
        Request::SaslAuthenticate(request) => {
            let Outcome {
                response,
                then_close,
            } = authenticate(shard, context, &request).await;
            if header.version == BARE.version {
                shard.errors.count(header.api, response.error_code);
                stages.stamp_done();
                return bare(context, &response, then_close);
            }
            Outcome {
                response: Response::SaslAuthenticate(response),
                then_close,
            }
        }
        _ => unreachable!("the router passes only SASL requests"),
    };

    shard.errors.count_response(&response);
    stages.stamp_done();
    let mut reply = context.reply(encode(header, response), None);
    reply.then_close |= then_close;
    reply
}

/// Selects the mechanism that the client asks for. The response lists the listener's mechanisms.
fn handshake(
    shard: &Shard,
    context: &RequestContext,
    request: &SaslHandshakeRequest,
) -> Outcome<Response> {
    let sasl = shard.listener_security.sasl.as_ref();
    let names = sasl.map(|sasl| {
        sasl.mechanisms
            .iter()
            .map(|mechanism| text(mechanism.name()))
    });

    let is_bare = context.header.version < WRAPPED_FROM;
    let chosen = context.session.sasl.choose(&request.mechanism, is_bare);

    // A listener without SASL reports an error but keeps the connection. An unsupported mechanism
    // closes the connection.
    let (error_code, then_close) = match (sasl, &chosen) {
        (None, _) => (ILLEGAL_SASL_STATE, false),
        (Some(_), Ok(())) => {
            let version = shard.broker.image().version();
            context.session.sasl.started_at_version.set(Some(version));
            (NONE, false)
        }
        (Some(_), Err(failure)) => {
            report_failure(shard, context, failure);
            (UNSUPPORTED_SASL_MECHANISM, true)
        }
    };

    let response = SaslHandshakeResponse::default()
        .with_error_code(error_code)
        .with_mechanisms(names.into_iter().flatten().collect());
    Outcome {
        response: Response::SaslHandshake(response),
        then_close,
    }
}

/// Runs one step of the SASL exchange.
async fn authenticate(
    shard: &Shard,
    context: &RequestContext,
    request: &SaslAuthenticateRequest,
) -> Outcome<SaslAuthenticateResponse> {
    let response = SaslAuthenticateResponse::default();
    let session = &context.session;
    if !session.sasl.is_in_progress() {
        let error_message = "SaslAuthenticate request received after successful authentication";
        let response = response.with_error_code(ILLEGAL_SASL_STATE);
        return Outcome::keep_open(response.with_error_message(Some(text(error_message))));
    }

    let previous = session.access.principal();
    let step = session
        .sasl
        .step(shard, &session.access, &request.auth_bytes)
        .await;
    let message = match step {
        Step::Challenge(challenge) => {
            return Outcome::keep_open(response.with_auth_bytes(challenge.into()));
        }
        Step::Authenticated {
            last_message,
            lifetime,
            login,
        } => {
            session.control.login.replace(login);

            // Re-authenticating with an OAuth token that lists different groups changes the
            // client's permissions, so the fetch session must be authorized again.
            let principal = session.access.principal();
            if principal != previous {
                session.fetch_authorization.set(None);
            }

            session.on_authenticated(shard);

            // If the user is an edge site (a remote broker that forwards its records here) that is
            // over its quota, throttle this new connection too.
            context.inherit_site_throttle(shard);
            report_success(shard, context);

            let lifetime_ms = i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX);
            let mut response = response.with_auth_bytes(last_message.into());

            // A client that used a delegation token or a bearer token is told the token's owner, in
            // a private tagged field.
            if principal.by_token || session.sasl.used_bearer_token() {
                response = with_token_owner(response, principal.name());
            }
            return Outcome::keep_open(response.with_session_lifetime_ms(lifetime_ms));
        }
        // Report the failure now, because the client may disconnect instead of acknowledging the
        // rejection.
        Step::TokenRejected(failure) => {
            report_failure(shard, context, &failure);
            return Outcome::keep_open(response.with_auth_bytes(INVALID_TOKEN.into()));
        }
        Step::RejectionAcknowledged(message) => message,
        Step::Failed(failure) => {
            report_failure(shard, context, &failure);
            failure.message
        }
    };

    // Authentication has failed. Delay the response to slow down password guessing.
    sleep(shard.broker.image().settings().failed_authentication_delay).await;
    let response = response.with_error_code(SASL_AUTHENTICATION_FAILED);
    Outcome::close(response.with_error_message(Some(text(message))))
}

/// Counts and audits a successful authentication.
fn report_success(shard: &Shard, context: &RequestContext) {
    count(Counter::AuthenticationSuccesses);
    if let Some(audit) = &shard.security.audit {
        let access = &context.session.access;
        let attempt = context.session.sasl.attempt();
        let by_token = access.principal().by_token;
        let token_id = if by_token { &*attempt.name } else { "" };
        let action = Action::Authenticate(attempt.mechanism, None);
        access.audit(audit, action, token_id, true);
    }
}

/// Counts, logs and audits a failed authentication.
fn report_failure(shard: &Shard, context: &RequestContext, failure: &AuthFailure) {
    count(Counter::AuthenticationFailures);
    let session = &context.session;
    let attempt = context.session.sasl.attempt();
    let AuthFailure { message, reason } = failure;
    let with_reason = format_args!("{message} ({reason})");
    let error: &dyn Display = if message.ends_with(reason) {
        message
    } else {
        &with_reason
    };
    shard
        .security
        .log_auth_failure(session.peer(), &shard.listener_security.name, error);

    if let Some(audit) = &shard.security.audit {
        audit.record(&Event {
            user: &attempt.name,
            host: session.access.host(),
            action: Action::Authenticate(attempt.mechanism, Some(failure.reason)),
            name: "",
            succeeded: false,
        });
    }
}

/// Builds a headerless response: a length prefix and the SASL message. Nothing is sent if
/// authentication failed.
fn bare(context: &RequestContext, result: &SaslAuthenticateResponse, then_close: bool) -> Reply {
    let message = &result.auth_bytes;
    let mut bytes = BytesMut::with_capacity(size_of::<i32>() + message.len());
    bytes.put_i32(i32::try_from(message.len()).expect("SASL messages are short"));
    bytes.put_slice(message);
    let encoded = Encoded {
        total_bytes: bytes.len(),
        pieces: SmallVec::from([bytes.freeze()]),
    };

    let encoded = if then_close { None } else { Some(encoded) };
    let mut reply = context.reply(encoded, None);
    reply.then_close |= then_close;
    reply
}
