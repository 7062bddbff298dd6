//! Creating, renewing, expiring and describing delegation tokens (KIP-48, KIP-373).
//!
//! The metadata stores a token's ID, owner and times, but not its HMAC, which serves as the token's
//! password. The HMAC is computed from the ID and `delegation.token.secret.key` whenever it is
//! needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_metadata::error_code::{
    DELEGATION_TOKEN_AUTH_DISABLED, DELEGATION_TOKEN_AUTHORIZATION_FAILED,
    DELEGATION_TOKEN_NOT_FOUND, DELEGATION_TOKEN_REQUEST_NOT_ALLOWED, INVALID_PRINCIPAL_TYPE, NONE,
};
use tailwater_security::site::site_of_user;
use tailwater_security::{Operation, Principal, ResourceType, Token, roles_of, same_secret};
use tailwater_shards::{YieldingIterator, random_uuid, spawn_blocking, wall_clock_ms};
use tailwater_wire::messages::describe_delegation_token_response::{
    DescribedDelegationToken, DescribedDelegationTokenRenewer,
};
use tailwater_wire::messages::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse, DescribeDelegationTokenRequest,
    DescribeDelegationTokenResponse, ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};
use tailwater_wire::{Response, StrBytes};
use uuid::Uuid;

use super::common::text;
use crate::config::advertised_brokers::kafka_uuid;
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// The first version whose responses include the token's requester (KIP-373).
const REQUESTER_FROM: i16 = 3;
/// The value of an absent timestamp in a response.
const NO_TIME: i64 = -1;

/// Returns whether the client may use the token APIs. The client must be authenticated, and not
/// with a delegation token.
///
/// The user of an *edge site* (a remote broker that forwards its records to this cluster) is always
/// refused. Creating a token needs no ACL and counts against no quota, so a site could otherwise
/// fill the metadata with tokens.
fn can_use_token_apis(shard: &Shard, context: &RequestContext) -> bool {
    let principal = context.session.access.principal();
    let protocol = shard.listener_security.protocol;
    let is_authenticated = protocol.uses_sasl || (protocol.uses_tls && !principal.is_anonymous());

    // A removed user's connection lasts for a moment longer, in which it must not get a token.
    let revocation = context.session.control.revocation(&shard.broker.image());
    revocation.is_none()
        && is_authenticated
        && !principal.by_token
        && site_of_user(principal.name()).is_none()
}

/// Returns whether the requester has a role because of a group in its OAuth token.
///
/// Such a requester may not create a token for itself. A delegation token carries no groups, so its
/// holder would lose the role, and with it the role's DENY ACLs.
fn has_role_by_group(shard: &Shard, context: &RequestContext) -> bool {
    let principal = context.session.access.principal();
    let mut without_groups = principal.clone();
    without_groups.groups = Arc::from([]);
    let image = shard.broker.image();
    let rules = image.settings().access.as_ref();
    rules.is_some_and(|rules| {
        roles_of(&principal, &rules.roles) != roles_of(&without_groups, &rules.roles)
    })
}

/// Returns whether the services ask for a token of a user that has been removed, as they do to keep
/// that user's jobs running.
///
/// Other requesters may impersonate a user without credentials (KIP-373). So may the services if
/// users also authenticate with OAuth or certificates, because the broker has no list of those.
fn is_for_job_of_removed_user(shard: &Shard, context: &RequestContext, owner: &Principal) -> bool {
    let requester = context.session.access.principal();
    let is_services_user = shard.security.services_user.as_deref() == Some(requester.name());

    let mut listeners = shard.security.listener_securities.iter();
    let has_external_users = listeners.any(|listener| {
        listener.tokens.is_some() || (listener.protocol.uses_tls && !listener.protocol.uses_sasl)
    });

    let image = shard.broker.image();
    let mut mechanisms = image.security().mechanisms_of(owner.name());
    is_services_user && !has_external_users && !owner.is_anonymous() && mechanisms.next().is_none()
}

/// A principal as responses carry it.
#[derive(Default)]
struct PrincipalFields {
    /// The principal type, such as `User`.
    kind: StrBytes,
    /// The name without the type.
    name: StrBytes,
}

/// Splits `User:NAME` into principal type and name.
fn fields(principal: &str) -> PrincipalFields {
    let (kind, name) = principal.split_once(':').unwrap_or(("User", principal));
    PrincipalFields {
        kind: text(kind),
        name: text(name),
    }
}

/// Handles CreateDelegationToken.
pub(crate) async fn create(
    shard: &Shard,
    context: &RequestContext,
    request: CreateDelegationTokenRequest,
) -> Response {
    // The token belongs to the requester unless the request names another owner.
    let requester = Arc::clone(context.session.access.principal().full());
    let named = request
        .owner_principal_name
        .clone()
        .filter(|name| !name.is_empty());
    let owner: Arc<str> = match named {
        Some(name) => {
            let kind = request.owner_principal_type.clone().unwrap_or_default();
            Arc::from(format!("{}:{}", &*kind, &*name))
        }
        None => Arc::clone(&requester),
    };

    // Error responses name the owner and the requester too.
    let owner_parts = fields(&owner);
    let requester_parts = requester_fields(context, &requester);
    let response = CreateDelegationTokenResponse::default()
        .with_principal_type(owner_parts.kind)
        .with_principal_name(owner_parts.name)
        .with_token_requester_principal_type(requester_parts.kind)
        .with_token_requester_principal_name(requester_parts.name)
        .with_issue_timestamp_ms(NO_TIME)
        .with_expiry_timestamp_ms(NO_TIME)
        .with_max_timestamp_ms(NO_TIME);
    let rejected = |code| Response::CreateDelegationToken(response.clone().with_error_code(code));

    let is_own = owner == requester;
    if !can_use_token_apis(shard, context) || (is_own && has_role_by_group(shard, context)) {
        return rejected(DELEGATION_TOKEN_REQUEST_NOT_ALLOWED);
    }
    let authorizer = context.authorizer(shard);
    if !is_own && !authorizer.authorize(Operation::CreateTokens, ResourceType::User, &owner) {
        return rejected(DELEGATION_TOKEN_AUTHORIZATION_FAILED);
    }
    let Some(principal) = Principal::parse(&owner) else {
        return rejected(INVALID_PRINCIPAL_TYPE);
    };
    if is_for_job_of_removed_user(shard, context, &principal) {
        return rejected(DELEGATION_TOKEN_AUTHORIZATION_FAILED);
    }
    if request
        .renewers
        .iter()
        .any(|principal| *principal.principal_type != *"User")
    {
        return rejected(INVALID_PRINCIPAL_TYPE);
    }

    let Some(secret) = shard.security.token_secret.clone() else {
        return rejected(DELEGATION_TOKEN_AUTH_DISABLED);
    };

    let token = new_token(shard, &request, owner, requester);
    let hmac = Token::hmac(&token.id, &secret.0);
    let reply = response
        .clone()
        .with_issue_timestamp_ms(token.issued_ms)
        .with_expiry_timestamp_ms(token.expires_ms)
        .with_max_timestamp_ms(token.max_ms)
        .with_token_id(text(&*token.id))
        .with_hmac(hmac.into());
    match shard
        .broker
        .create_token(authorizer.requester(), token)
        .await
    {
        Ok(()) => Response::CreateDelegationToken(reply),
        Err(error) => rejected(error.code()),
    }
}

/// Generates a token id. As in Kafka it never starts with `-`, which command lines read as an
/// option.
fn new_token_id(mut random: impl FnMut() -> [u8; 16]) -> Arc<str> {
    loop {
        let id = kafka_uuid(Uuid::from_bytes(random()));
        if !id.starts_with('-') {
            return Arc::from(id);
        }
    }
}

/// Creates a token issued now, with the requested lifetime capped at the configured maximum.
fn new_token(
    shard: &Shard,
    request: &CreateDelegationTokenRequest,
    owner: Arc<str>,
    requester: Arc<str>,
) -> Token {
    // A token expires after `delegation.token.expiry.time.ms` unless it is renewed.
    let renewal_period_ms = shard.broker.image().settings().token_expiry_ms;

    // Renewals cannot extend its life beyond `delegation.token.max.lifetime.ms`.
    let lifetime_ms_max = shard.broker.image().settings().token_lifetime_max_ms;
    let lifetime_ms = if request.max_lifetime_ms > 0 {
        lifetime_ms_max.min(request.max_lifetime_ms)
    } else {
        lifetime_ms_max
    };

    let now_ms = wall_clock_ms();
    let max_ms = now_ms.saturating_add(lifetime_ms);
    let renewers = request.renewers.iter();
    Token {
        id: new_token_id(random_uuid),
        renewers: renewers
            .map(|principal| Arc::from(format!("User:{}", &*principal.principal_name)))
            .collect(),
        issued_ms: now_ms,
        expires_ms: max_ms.min(now_ms.saturating_add(renewal_period_ms)),
        max_ms,
        owner,
        requester,
    }
}

/// Sets the expiry of the token with this HMAC. Returns the new expiry time in ms, or an error
/// code.
async fn set_expiry(
    shard: &Shard,
    context: &RequestContext,
    hmac: &[u8],
    period_ms: i64,
) -> Result<i64, i16> {
    if !can_use_token_apis(shard, context) {
        return Err(DELEGATION_TOKEN_REQUEST_NOT_ALLOWED);
    }
    let Some(secret) = shard.security.token_secret.clone() else {
        return Err(DELEGATION_TOKEN_AUTH_DISABLED);
    };

    // The token ID cannot be derived from an HMAC, so compare against every token's HMAC on a
    // worker thread.
    let tokens = shard.broker.image().security().tokens.clone();
    let hmac = hmac.to_vec();
    let found = spawn_blocking(move || {
        let has_hmac = |id: &&Arc<str>| same_secret(&Token::hmac(id, &secret.0), &hmac);
        tokens.keys().find(has_hmac).cloned()
    });
    let Some(id) = found.await else {
        return Err(DELEGATION_TOKEN_NOT_FOUND);
    };

    let principal = Arc::clone(context.session.access.principal().full());
    let result = shard
        .broker
        .set_token_expiry(Arc::clone(&id), principal, period_ms, wall_clock_ms())
        .await
        .map_err(|error| error.code());

    // Audit the change here, because neither the request nor the response has the token's ID.
    let change = || Change::SetTokenExpiry {
        id,
        expiry_ms: result.unwrap_or(NO_TIME),
    };
    context
        .authorizer(shard)
        .audit_change(result.err().unwrap_or(NONE), change);
    result
}

/// Handles RenewDelegationToken. The renewal period is capped at the configured maximum, which is
/// also the default.
pub(crate) async fn renew(
    shard: &Shard,
    context: &RequestContext,
    request: RenewDelegationTokenRequest,
) -> Response {
    let period_ms_max = shard.broker.image().settings().token_expiry_ms;
    let period_ms = if request.renew_period_ms > 0 {
        period_ms_max.min(request.renew_period_ms)
    } else {
        period_ms_max
    };

    let result = set_expiry(shard, context, &request.hmac, period_ms).await;
    let response = RenewDelegationTokenResponse::default()
        .with_error_code(result.err().unwrap_or(NONE))
        .with_expiry_timestamp_ms(result.unwrap_or(NO_TIME));
    Response::RenewDelegationToken(response)
}

/// Handles ExpireDelegationToken.
pub(crate) async fn expire(
    shard: &Shard,
    context: &RequestContext,
    request: ExpireDelegationTokenRequest,
) -> Response {
    let period_ms = request.expiry_time_period_ms;
    let result = set_expiry(shard, context, &request.hmac, period_ms).await;
    let response = ExpireDelegationTokenResponse::default()
        .with_error_code(result.err().unwrap_or(NONE))
        .with_expiry_timestamp_ms(result.unwrap_or(NO_TIME));
    Response::ExpireDelegationToken(response)
}

/// Handles DescribeDelegationToken: returns the tokens of the requested principals that the client
/// may see, with their HMACs.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeDelegationTokenRequest,
) -> Response {
    let response = DescribeDelegationTokenResponse::default();
    let rejected = |code| {
        let response = DescribeDelegationTokenResponse::default().with_error_code(code);
        Response::DescribeDelegationToken(response)
    };
    if !can_use_token_apis(shard, context) {
        return rejected(DELEGATION_TOKEN_REQUEST_NOT_ALLOWED);
    }
    let Some(secret) = &shard.security.token_secret else {
        return rejected(DELEGATION_TOKEN_AUTH_DISABLED);
    };

    let requester = Arc::clone(context.session.access.principal().full());
    let owners = request.owners.map(|owners| {
        let owners = owners.into_iter();
        let owner = owners.map(|principal| {
            format!(
                "{}:{}",
                &*principal.principal_type, &*principal.principal_name
            )
        });
        owner.collect::<BTreeSet<String>>()
    });

    // A client sees the tokens that it owns, may renew or has requested, and the tokens that an ACL
    // lets it describe.
    let authorizer = context.authorizer(shard);
    let image = shard.broker.image();
    let is_wanted = |token: &&Arc<Token>| {
        // As in Kafka, the filter selects a token by its requester and its renewers too.
        let is_requested = owners.as_ref().is_none_or(|owners| {
            let mut principals = token
                .renewers
                .iter()
                .chain([&token.owner, &token.requester]);
            principals.any(|principal| owners.contains(&**principal))
        });
        is_requested
            && (token.is_owner_or_renewer(&requester)
                || token.requester == requester
                || authorizer.is_allowed(
                    Operation::Describe,
                    ResourceType::DelegationToken,
                    &token.id,
                )
                || authorizer.is_allowed(
                    Operation::DescribeTokens,
                    ResourceType::User,
                    &token.owner,
                ))
    };

    let tokens = image
        .security()
        .tokens
        .values()
        .filter_yielding(is_wanted)
        .await
        .into_iter();
    let tokens = tokens
        .map(|token| described(context, token, &secret.0))
        .collect_weighted(|token| token.renewers.len())
        .await;
    Response::DescribeDelegationToken(response.with_tokens(tokens))
}

/// Returns the requester's principal type and name, or empty strings in versions without these
/// fields.
fn requester_fields(context: &RequestContext, requester: &str) -> PrincipalFields {
    if context.header.version >= REQUESTER_FROM {
        fields(requester)
    } else {
        PrincipalFields::default()
    }
}

fn described(
    context: &RequestContext,
    token: &Arc<Token>,
    secret: &str,
) -> DescribedDelegationToken {
    let owner_parts = fields(&token.owner);
    let requester_parts = requester_fields(context, &token.requester);
    let renewers = token.renewers.iter().map(|renewer| {
        let PrincipalFields { kind, name } = fields(renewer);
        DescribedDelegationTokenRenewer::default()
            .with_principal_type(kind)
            .with_principal_name(name)
    });
    DescribedDelegationToken::default()
        .with_principal_type(owner_parts.kind)
        .with_principal_name(owner_parts.name)
        .with_token_requester_principal_type(requester_parts.kind)
        .with_token_requester_principal_name(requester_parts.name)
        .with_issue_timestamp(token.issued_ms)
        .with_expiry_timestamp(token.expires_ms)
        .with_max_timestamp(token.max_ms)
        .with_token_id(text(&*token.id))
        .with_hmac(Token::hmac(&token.id, secret).into())
        .with_renewers(renewers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_id_never_starts_with_a_hyphen() {
        let mut random = [[0xf8; 16], [0; 16]].into_iter();
        let id = new_token_id(|| random.next().unwrap());
        assert_eq!(&*id, "AAAAAAAAAAAAAAAAAAAAAA");
    }
}
