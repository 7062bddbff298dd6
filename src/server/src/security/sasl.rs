//! SASL authentication of one connection (KIP-12, KIP-43, KIP-152, KIP-368).
//!
//! A [`SaslAuthenticator`] is a state machine. SaslHandshake calls `choose`, and each
//! SaslAuthenticate calls `step`:
//!
//! ```text
//!                      choose                         PLAIN, OAUTHBEARER
//!   AwaitingHandshake -------> AwaitingFirstMessage ----------------------> Complete
//!                                       |                                      ^
//!                                       '-- SCRAM --> AwaitingProof -----------'
//! ```
//!
//! A failed step leads to `Rejected`, and a client re-authenticates by calling `choose` again.
//! Before authentication, only ApiVersions, SaslHandshake and SaslAuthenticate are admitted.
//! Afterwards any request is admitted, until the session expires and the client has to
//! re-authenticate.
//!
//! Invariants: no response reveals whether a user exists; no error contains a password, proof or
//! token; hashing and signature checks run off the shard.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tailwater_security::{
    Account, Authenticated, ClientFirst, Principal, Scram, ServerExchange, Token, parse_bearer,
};
use tailwater_shards::{Instant, now, wall_clock_ms};
use tailwater_wire::ApiKey;

use super::revocation::{Login, needs_groups};
use super::{Access, ListenerSecurity};
use crate::config::Mechanism;
use crate::constants::SASL_MESSAGE_BYTES_MAX;
use crate::net::connection::AuthStateError;
use crate::shard::Shard;

/// The longest name of a SASL mechanism (RFC 4422, section 3.1).
const MECHANISM_CHARS_MAX: usize = 20;

/// Why a step of the exchange failed. It appears only in the broker's log and the audit log.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{}", self.reason())]
enum SaslError {
    TooLarge,
    Malformed,
    InvalidScramStart,
    ForeignAuthzid,
    InvalidCredentials,
    WrongClusterSecret,
    Revoked,
}

impl SaslError {
    /// Returns the message as a static string, so that auditing a failure does not allocate it.
    fn reason(self) -> &'static str {
        match self {
            Self::TooLarge => "the SASL message is too large",
            Self::Malformed => "the SASL message is malformed",
            Self::InvalidScramStart => {
                "the SASL message is malformed, or its authzid is another user"
            }
            Self::ForeignAuthzid => "the authzid is another user",
            Self::InvalidCredentials => "unknown user or wrong password",
            Self::WrongClusterSecret => "the peer has a different cluster secret",
            Self::Revoked => "the credential was changed or revoked during the exchange",
        }
    }
}

/// An attempt to change a connection's identity by re-authenticating. The client sees the message.
#[derive(Debug, thiserror::Error)]
enum ReauthenticationError {
    #[error(
        "SASL mechanism '{}' requested by client is not supported for re-authentication of \
         mechanism '{}'",
        requested.name(),
        previous.name()
    )]
    Mechanism {
        requested: Mechanism,
        previous: Mechanism,
    },
    #[error(
        "Cannot change principals during re-authentication from {}: {}",
        previous.full(),
        requested.full()
    )]
    Principal {
        requested: Principal,
        previous: Principal,
    },
}

/// A failed authentication.
#[derive(Debug)]
pub(crate) struct AuthFailure {
    /// The message for the client.
    pub(crate) message: String,
    /// The cause, for the broker's log and the audit log.
    pub(crate) reason: &'static str,
}

/// The outcome of one SASL message.
#[derive(Debug)]
pub(crate) enum Step {
    /// The exchange continues with this message.
    Challenge(Vec<u8>),
    /// The client has authenticated.
    Authenticated {
        /// The server's last message.
        last_message: Vec<u8>,
        /// The session's lifetime, or zero if it has no limit.
        lifetime: Duration,
        /// What the authentication depends on, if that can be revoked.
        login: Option<Box<Login>>,
    },
    /// The bearer token is invalid. The client gets a challenge that it has to acknowledge.
    TokenRejected(AuthFailure),
    /// The client has acknowledged the rejection, and gets this message.
    RejectionAcknowledged(String),
    /// Any other failure.
    Failed(AuthFailure),
}

/// The details of the latest authentication attempt.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) mechanism: &'static str,
    /// The claimed user name or delegation token id; empty if there is none.
    pub(crate) name: Box<str>,
}

/// The state of the SASL exchange.
enum Phase {
    /// Authentication is complete, or the listener needs none.
    Complete,
    AwaitingHandshake,
    AwaitingFirstMessage(Mechanism),
    /// SCRAM has sent its challenge.
    AwaitingProof(Box<ServerExchange>, CredentialSource),
    /// A step has failed, or is still being verified.
    Rejected(Mechanism),
}

/// The source of a SCRAM exchange's credential, kept so that it can be checked again when the proof
/// arrives.
enum CredentialSource {
    User(Account),
    DelegationToken(Box<str>),
    /// The secret that the nodes of a cluster share. Only the listener for other nodes accepts it.
    ClusterSecret,
}

/// A client that has proven its identity.
struct Identity {
    principal: Principal,
    /// When the credential expires, as Unix time in ms.
    expires_ms: Option<i64>,
    login: Option<Login>,
}

/// The result of a valid SCRAM proof.
struct VerifiedProof {
    /// The client that sent the proof.
    identity: Identity,
    /// The server's last message, with its signature.
    last_message: Vec<u8>,
}

/// The authentication state of a connection.
pub(crate) struct SaslAuthenticator {
    listener: Arc<ListenerSecurity>,
    phase: RefCell<Phase>,
    /// The mechanism of the last successful authentication.
    mechanism: Cell<Option<Mechanism>>,
    attempt: RefCell<Attempt>,
    /// Whether SASL messages arrive without a request header, as from clients before Kafka 1.0.
    is_bare: Cell<bool>,
    /// When the client must have re-authenticated, if the session has a limit.
    session_ends: Cell<Option<Instant>>,
    /// The metadata version at the start of the latest exchange.
    pub(crate) started_at_version: Cell<Option<u64>>,
}

impl Attempt {
    fn new(mechanism: Option<Mechanism>) -> Self {
        Self {
            mechanism: mechanism.map_or("SASL", Mechanism::name),
            name: Box::default(),
        }
    }
}

impl SaslAuthenticator {
    /// Creates the state of a new connection.
    pub(crate) fn new(listener: Arc<ListenerSecurity>) -> Self {
        let phase = match listener.sasl {
            Some(_) => Phase::AwaitingHandshake,
            None => Phase::Complete,
        };
        Self {
            listener,
            phase: RefCell::new(phase),
            mechanism: Cell::new(None),
            attempt: RefCell::new(Attempt::new(None)),
            is_bare: Cell::new(false),
            session_ends: Cell::new(None),
            started_at_version: Cell::new(None),
        }
    }

    /// Returns whether the client has authenticated, or does not need to.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.mechanism.get().is_some() || self.listener.sasl.is_none()
    }

    /// Returns whether the client has authenticated with OAUTHBEARER.
    pub(crate) fn used_bearer_token(&self) -> bool {
        self.mechanism.get() == Some(Mechanism::OAuthBearer)
    }

    /// Returns whether a SASL message is expected.
    pub(crate) fn is_in_progress(&self) -> bool {
        !matches!(
            *self.phase.borrow(),
            Phase::Complete | Phase::AwaitingHandshake
        )
    }

    /// Returns whether the next frame is a SASL message without a request header.
    pub(crate) fn expects_bare_message(&self) -> bool {
        self.is_in_progress() && self.is_bare.get()
    }

    /// Returns the latest attempt, for the audit log.
    pub(crate) fn attempt(&self) -> Attempt {
        self.attempt.borrow().clone()
    }

    /// Checks that a request is allowed now.
    ///
    /// # Errors
    /// The request is not allowed, and the connection must be closed.
    pub(crate) fn admit(&self, api: ApiKey) -> Result<(), AuthStateError> {
        let reject = |reason: &str| Err(AuthStateError(format!("{} request {reason}", api.name())));
        let is_allowed = match &*self.phase.borrow() {
            Phase::AwaitingHandshake => matches!(api, ApiKey::SaslHandshake | ApiKey::ApiVersions),
            Phase::AwaitingFirstMessage(_) | Phase::AwaitingProof(..) | Phase::Rejected(_) => {
                api == ApiKey::SaslAuthenticate
            }
            Phase::Complete => {
                // After the session has expired, the client may only re-authenticate.
                let can_reauthenticate = matches!(
                    api,
                    ApiKey::SaslHandshake | ApiKey::SaslAuthenticate | ApiKey::ApiVersions
                );
                if !can_reauthenticate && self.session_ends.get().is_some_and(|ends| ends <= now())
                {
                    return reject("after the session expired");
                }
                true
            }
        };

        if !is_allowed {
            return reject("before authentication: check the client's security.protocol");
        }
        Ok(())
    }

    /// Starts an exchange with the named mechanism. `is_bare` says that its messages have no
    /// request header.
    ///
    /// # Errors
    /// The listener does not offer that mechanism.
    pub(crate) fn choose(&self, name: &str, is_bare: bool) -> Result<(), AuthFailure> {
        let sasl = self.listener.sasl.as_ref();
        let is_offered =
            |mechanism: &_| sasl.is_some_and(|sasl| sasl.mechanisms.contains(mechanism));
        let mechanism = Mechanism::from_name(name);
        self.attempt.replace(Attempt::new(mechanism));

        let mechanism = mechanism.filter(is_offered).ok_or_else(|| AuthFailure {
            message: format!("Unsupported SASL mechanism {name:.MECHANISM_CHARS_MAX$}"),
            reason: "the mechanism is not in sasl.enabled.mechanisms",
        })?;

        self.is_bare.set(is_bare);
        self.phase.replace(Phase::AwaitingFirstMessage(mechanism));
        Ok(())
    }

    /// Handles the next message of the SASL exchange, which must be in progress (see
    /// `is_in_progress`).
    pub(crate) async fn step(&self, shard: &Shard, access: &Access, message: &[u8]) -> Step {
        let mechanism = match &*self.phase.borrow() {
            Phase::AwaitingFirstMessage(mechanism) | Phase::Rejected(mechanism) => *mechanism,
            Phase::AwaitingProof(exchange, _) => Mechanism::Scram(exchange.mechanism()),
            Phase::Complete | Phase::AwaitingHandshake => {
                unreachable!("no SASL exchange is in progress")
            }
        };

        // Set the phase to `Rejected` first, so that any path that does not advance the exchange
        // fails authentication.
        let previous = self.phase.replace(Phase::Rejected(mechanism));
        let step = match (previous, mechanism) {
            (Phase::Rejected(_), _) => Ok(Step::RejectionAcknowledged(
                self.invalid_credentials_message(mechanism),
            )),
            // The size limit below is only for SCRAM and PLAIN, because a bearer token can be
            // longer.
            (_, Mechanism::OAuthBearer) => self.verify_bearer(shard, access, message).await,
            _ if message.len() > SASL_MESSAGE_BYTES_MAX => Err(SaslError::TooLarge),
            (Phase::AwaitingProof(exchange, source), _) => {
                finish_scram(shard, &self.listener, &exchange, source, message).map(|proof| {
                    self.complete(access, mechanism, proof.identity, proof.last_message)
                })
            }
            (_, Mechanism::Scram(scram)) => self.begin_scram(shard, access, scram, message).await,
            (_, Mechanism::Plain) => self.verify_plain(shard, access, message).await,
        };
        step.unwrap_or_else(|error| Step::Failed(self.failure(mechanism, error.reason())))
    }

    /// Returns the error message for invalid credentials, which is the same whatever the cause.
    fn invalid_credentials_message(&self, mechanism: Mechanism) -> String {
        let again = if self.is_authenticated() { "re-" } else { "" };
        format!(
            "Authentication failed during {again}authentication due to invalid credentials with \
             SASL mechanism {}",
            mechanism.name()
        )
    }

    fn failure(&self, mechanism: Mechanism, reason: &'static str) -> AuthFailure {
        let message = self.invalid_credentials_message(mechanism);
        AuthFailure { message, reason }
    }

    /// Handles SCRAM's first message, and returns the challenge. An unknown user gets a challenge
    /// too, and fails only with the proof.
    async fn begin_scram(
        &self,
        shard: &Shard,
        access: &Access,
        scram: Scram,
        message: &[u8],
    ) -> Result<Step, SaslError> {
        let first = ClientFirst::parse(message).map_err(|_| SaslError::InvalidScramStart)?;
        let name = &*first.name;
        self.attempt.borrow_mut().name = Box::from(name);

        let (account, source) = if let Some(account) = self.listener.peer_accounts.first() {
            // This is the listener for other nodes, which accepts nothing but the cluster's shared
            // secrets. Both secrets of a rotation have the same salt, so the first secret's
            // challenge serves either.
            (account.clone(), CredentialSource::ClusterSecret)
        } else if first.by_token {
            let account = token_account(shard, access, name, scram).await;
            (account, CredentialSource::DelegationToken(Box::from(name)))
        } else {
            let account = shard.broker.image().security().account(name, scram);
            (account.clone(), CredentialSource::User(account))
        };

        let exchange = Box::new(ServerExchange::new(scram, first, account));
        let challenge = exchange.challenge().into_bytes();
        self.phase.replace(Phase::AwaitingProof(exchange, source));
        Ok(Step::Challenge(challenge))
    }

    /// Checks `[AUTHZID]\0USER\0PASSWORD` (RFC 4616) against the user's SCRAM credential.
    async fn verify_plain(
        &self,
        shard: &Shard,
        access: &Access,
        message: &[u8],
    ) -> Result<Step, SaslError> {
        let message = std::str::from_utf8(message).map_err(|_| SaslError::Malformed)?;
        let [authzid, user, password] = message.split('\0').collect::<Vec<_>>()[..] else {
            return Err(SaslError::Malformed);
        };
        if user.is_empty() || password.is_empty() {
            return Err(SaslError::Malformed);
        }
        if !authzid.is_empty() && authzid != user {
            return Err(SaslError::ForeignAuthzid);
        }

        // Record the name only after validating the message: in a malformed one, the second field
        // may be the password.
        self.attempt.borrow_mut().name = Box::from(user);

        // Hash the password with any mechanism that the user has a credential for.
        let image = shard.broker.image();
        let scram = image.security().mechanisms_of(user).next();
        let scram = scram.unwrap_or(Scram::Sha256);
        let account = image.security().account(user, scram);
        let password = password.to_owned();
        let verify = move || account.verify_password(scram, &password);
        let principal = run_verification(shard, access, verify)
            .await
            .ok_or(SaslError::InvalidCredentials)?;

        let identity = Identity {
            principal,
            expires_ms: None,
            // This is the image that the password was checked against, so a removal since is found.
            login: Login::password(&image, user, scram),
        };
        Ok(self.complete(access, Mechanism::Plain, identity, Vec::new()))
    }

    /// Checks an OAUTHBEARER message (RFC 7628) against the identity provider's keys.
    async fn verify_bearer(
        &self,
        shard: &Shard,
        access: &Access,
        message: &[u8],
    ) -> Result<Step, SaslError> {
        let mechanism = Mechanism::OAuthBearer;
        let bearer = parse_bearer(message).ok_or(SaslError::Malformed)?;

        let validator = self.listener.tokens.clone();
        let validator = validator.expect("a listener that offers OAUTHBEARER has a validator");
        let now_ms = wall_clock_ms();
        let verify = move || validator.verify(&bearer.token, now_ms);
        let verified = match run_verification(shard, access, verify).await {
            Ok(verified) => verified,
            Err(invalid) => return Ok(Step::TokenRejected(self.failure(mechanism, invalid.0))),
        };

        let name = verified.principal.name();
        self.attempt.borrow_mut().name = Box::from(name);
        if bearer.authzid.is_some_and(|authzid| authzid != name) {
            return Err(SaslError::ForeignAuthzid);
        }

        // A missing group would exempt the user from its role's DENY ACLs. The token is genuine, so
        // its holder may learn the reason.
        if let Some(unknown) = verified.unknown_groups
            && needs_groups(&shard.broker.image())
        {
            let reason = unknown.reason();
            let message = format!("Authentication failed: {reason}");
            return Ok(Step::Failed(AuthFailure { message, reason }));
        }

        let identity = Identity {
            principal: verified.principal,
            expires_ms: Some(verified.expires_ms),
            login: verified.unknown_groups.map(|_| Login::UnknownGroups),
        };
        Ok(self.complete(access, mechanism, identity, Vec::new()))
    }

    /// Starts the session of an authenticated client. Fails if the user name is reserved, or if
    /// re-authentication would change the connection's identity.
    fn complete(
        &self,
        access: &Access,
        mechanism: Mechanism,
        identity: Identity,
        last_message: Vec<u8>,
    ) -> Step {
        let principal = identity.principal;
        // The anonymous user is often a super user, so no identity provider or token may claim its
        // name.
        if principal.is_anonymous() {
            return Step::Failed(self.failure(mechanism, "the user name is reserved"));
        }
        if let Err(error) = self.check_unchanged(access, mechanism, &principal) {
            let message = error.to_string();
            let reason = "re-authentication changed the mechanism or the principal";
            return Step::Failed(AuthFailure { message, reason });
        }

        // The session lasts until the listener's limit or until the credential expires, whichever
        // comes first.
        let sasl = self.listener.sasl.as_ref();
        let session_max = sasl.and_then(|sasl| sasl.session_max.get(&mechanism).copied());
        let remaining = identity.expires_ms.map(|expires_ms| {
            let left_ms = expires_ms.saturating_sub(wall_clock_ms());
            Duration::from_millis(u64::try_from(left_ms).unwrap_or(0))
        });
        let lifetime = session_max.into_iter().chain(remaining).min();

        self.session_ends
            .set(lifetime.map(|lifetime| now() + lifetime));
        self.mechanism.set(Some(mechanism));
        self.phase.replace(Phase::Complete);
        access.set_principal(principal);
        Step::Authenticated {
            last_message,
            lifetime: lifetime.unwrap_or_default(),
            login: identity.login.map(Box::new),
        }
    }

    /// Checks that a re-authentication keeps the mechanism and the principal.
    fn check_unchanged(
        &self,
        access: &Access,
        mechanism: Mechanism,
        principal: &Principal,
    ) -> Result<(), ReauthenticationError> {
        let Some(previous_mechanism) = self.mechanism.get() else {
            return Ok(());
        };
        if previous_mechanism != mechanism {
            return Err(ReauthenticationError::Mechanism {
                requested: mechanism,
                previous: previous_mechanism,
            });
        }

        let previous = access.principal();
        if previous.full() != principal.full() {
            return Err(ReauthenticationError::Principal {
                requested: principal.clone(),
                previous: Principal::clone(&previous),
            });
        }
        Ok(())
    }
}

/// Runs a password or token verification on a worker thread, when the client has its turn.
pub(super) async fn run_verification<T: Send + 'static>(
    shard: &Shard,
    access: &Access,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let owner = access.queue_owner();
    shard.security.verifications.run(&owner, work).await
}

/// Verifies a SCRAM proof, and returns the client's identity and the server's last message. Also
/// checks that the credential is still valid, because the client can delay the exchange until after
/// the credential has changed.
fn finish_scram(
    shard: &Shard,
    listener: &ListenerSecurity,
    exchange: &ServerExchange,
    source: CredentialSource,
    message: &[u8],
) -> Result<VerifiedProof, SaslError> {
    let verified = if matches!(source, CredentialSource::ClusterSecret) {
        // During a rotation, either of two secrets is accepted.
        let mut accounts = listener.peer_accounts.iter();
        let found = accounts.find_map(|account| exchange.finish_as(account, message).ok());
        found.ok_or(SaslError::WrongClusterSecret)
    } else {
        exchange
            .finish(message)
            .or(Err(SaslError::InvalidCredentials))
    };
    let Authenticated {
        principal,
        server_final: last,
    } = verified?;
    let mut identity = Identity {
        principal,
        expires_ms: None,
        login: None,
    };

    match source {
        CredentialSource::ClusterSecret => {}
        CredentialSource::DelegationToken(id) => {
            identity.expires_ms = Some(
                valid_token(shard, &id)
                    .ok_or(SaslError::Revoked)?
                    .expires_ms,
            );
            identity.login = Some(Login::DelegationToken(id));
        }
        CredentialSource::User(account) => {
            let image = shard.broker.image();
            let name = identity.principal.name();
            if image.security().account(name, exchange.mechanism()) != account {
                return Err(SaslError::Revoked);
            }
            identity.login = Login::password(&image, name, exchange.mechanism());
        }
    }
    Ok(VerifiedProof {
        identity,
        last_message: last.into_bytes(),
    })
}

/// Returns the delegation token with this ID, unless it is unknown or has expired.
fn valid_token(shard: &Shard, id: &str) -> Option<Arc<Token>> {
    let token = shard.broker.image().security().tokens.get(id).cloned();
    token.filter(|token| !token.has_expired(wall_clock_ms()))
}

/// Looks up the account of a delegation token. The users' credentials are never consulted. An
/// invalid token gets a *decoy*, an account with a made-up salt that no proof matches. The
/// challenge therefore does not reveal that the token is invalid.
pub(super) async fn token_account(
    shard: &Shard,
    access: &Access,
    id: &str,
    scram: Scram,
) -> Account {
    let Some(secret) = shard.security.token_secret.clone() else {
        return Account::Unknown(Token::decoy(id, ""));
    };
    let owner = valid_token(shard, id).and_then(|token| Principal::parse(&token.owner));
    let Some(mut owner) = owner else {
        return Account::Unknown(Token::decoy(id, &secret.0));
    };

    owner.by_token = true;
    let id = id.to_owned();
    let hash = move || Token::credential(&id, &secret.0, scram);
    Account::Known(owner, run_verification(shard, access, hash).await)
}
