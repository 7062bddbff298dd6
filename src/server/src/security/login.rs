//! One connection's login: SASL, as Kafka carries it (KIP-12, KIP-43, KIP-152, KIP-368).
//!
//! Owns which request may come when. Before the login that is ApiVersions, SaslHandshake and SaslAuthenticate;
//! after it anything, until the session's time is up and the client has to log in again.
//!
//! Invariants: nobody learns whether a user exists; hashing and proving is done aside, never on the shard.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tailwater_security::{
    ClientFirst, Credential, ITERATIONS_MIN, Principal, Scram, ServerExchange, Token, parse_bearer,
};
use tailwater_shards::{Instant, now, wall_clock_ms};
use tailwater_wire::ApiKey;

use super::{Access, Entrance, Mechanism};
use crate::config::CONSOLE_USER;
use crate::limits::LOGIN_MESSAGE_BYTES_MAX;
use crate::shard::Shard;

/// Why a login has failed, as its client is told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct LoginError(pub(crate) String);

/// What a message of a login leads to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The client has to answer this.
    Challenge(Vec<u8>),
    /// It is in, for so long; for ever if that is zero.
    In(Vec<u8>, Duration),
}

/// Where a login is.
enum LoginPhase {
    /// There is nothing to do, or it is done.
    In,
    /// Nobody has said how they want to log in.
    Out,
    /// This way.
    Chosen(Mechanism),
    /// A proof of the password is due.
    Proving(Box<ServerExchange>, Entering),
    /// The client has been told that its token is not valid, and has to say that it has heard.
    Refused,
}

/// Who comes in if the proof is right.
#[derive(Clone)]
struct Entering {
    principal: Principal,
    /// Whether it is this broker's own console.
    is_console: bool,
    /// When their credential ends, Unix time in ms.
    ends_ms: Option<i64>,
}

/// See the module.
pub(crate) struct Login {
    entrance: Arc<Entrance>,
    state: RefCell<LoginPhase>,
    /// How the client logged in last.
    mechanism: Cell<Option<Mechanism>>,
    /// How it wants to log in now, and as whom: for the audit log.
    wants: RefCell<(&'static str, Box<str>)>,
    /// Messages come without a request around them, as from clients before Kafka 1.0.
    is_bare: Cell<bool>,
    session_ends: Cell<Option<Instant>>,
}

impl Login {
    /// Of a connection that has just come in.
    pub(crate) fn new(entrance: Arc<Entrance>) -> Self {
        let state = match entrance.sasl {
            Some(_) => LoginPhase::Out,
            None => LoginPhase::In,
        };
        Self {
            entrance,
            state: RefCell::new(state),
            mechanism: Cell::new(None),
            wants: RefCell::new(("SASL", Box::default())),
            is_bare: Cell::new(false),
            session_ends: Cell::new(None),
        }
    }

    /// Whether somebody has logged in, or has not had to.
    pub(crate) fn is_in(&self) -> bool {
        self.mechanism.get().is_some() || self.entrance.sasl.is_none()
    }

    /// Whether a message of an exchange is due.
    pub(crate) fn is_under_way(&self) -> bool {
        !matches!(*self.state.borrow(), LoginPhase::In | LoginPhase::Out)
    }

    /// Whether the next frame is a message of the login and no request.
    pub(crate) fn expects_bare_message(&self) -> bool {
        self.is_under_way() && self.is_bare.get()
    }

    /// By which mechanism somebody tries to log in, and who they say they are, as far as that is known.
    pub(crate) fn attempt(&self) -> (&'static str, Box<str>) {
        self.wants.borrow().clone()
    }

    /// Whether a request may come now.
    ///
    /// # Errors
    /// It may not, and its connection ends.
    pub(crate) fn admit(&self, api: ApiKey) -> Result<(), LoginError> {
        let refuse = |why: &str| Err(LoginError(format!("{} has come {why}", api.name())));
        match (&*self.state.borrow(), api) {
            (
                LoginPhase::In,
                ApiKey::SaslHandshake | ApiKey::SaslAuthenticate | ApiKey::ApiVersions,
            )
            | (LoginPhase::Out, ApiKey::SaslHandshake | ApiKey::ApiVersions)
            | (
                LoginPhase::Chosen(_) | LoginPhase::Proving(..) | LoginPhase::Refused,
                ApiKey::SaslAuthenticate,
            ) => Ok(()),
            (LoginPhase::In, _) => match self.session_ends.get() {
                Some(ends) if ends <= now() => refuse("after the session's time was up"),
                _ => Ok(()),
            },
            _ => refuse("before the login: does the client's security.protocol fit?"),
        }
    }

    /// A client says how it wants to log in; `is_bare` if its messages come without requests around them.
    ///
    /// # Errors
    /// Not here, or not in that way.
    pub(crate) fn choose(&self, name: &str, is_bare: bool) -> Result<(), LoginError> {
        let sasl = self.entrance.sasl.as_ref();
        let is_offered =
            |mechanism: &_| sasl.is_some_and(|sasl| sasl.mechanisms.contains(mechanism));
        let mechanism = Mechanism::from_name(name).filter(is_offered);
        let mechanism =
            mechanism.ok_or_else(|| LoginError(format!("Unsupported SASL mechanism {name}")))?;
        self.is_bare.set(is_bare);
        self.wants.replace((mechanism.name(), Box::default()));
        self.state.replace(LoginPhase::Chosen(mechanism));
        Ok(())
    }

    /// The next message of the exchange.
    ///
    /// # Errors
    /// The login has failed, and with it the connection.
    pub(crate) async fn step(
        &self,
        shard: &Shard,
        access: &Access,
        message: &[u8],
    ) -> Result<Step, LoginError> {
        let state = self.state.replace(LoginPhase::Refused);
        match state {
            LoginPhase::Chosen(mechanism) => self.begin(shard, access, mechanism, message).await,
            LoginPhase::Proving(exchange, entering) => {
                let mechanism = Mechanism::Scram(exchange.mechanism());
                let proof = exchange.finish(message);
                let proof = proof.map_err(|_| self.invalid(mechanism))?;
                self.enter(access, mechanism, entering, proof.into_bytes())
            }
            LoginPhase::Refused => Err(self.invalid(Mechanism::OAuthBearer)),
            LoginPhase::In | LoginPhase::Out => unreachable!("`admit` was asked"),
        }
    }

    fn invalid(&self, mechanism: Mechanism) -> LoginError {
        let again = if self.is_in() { "re-" } else { "" };
        LoginError(format!(
            "Authentication failed during {again}authentication due to invalid credentials with SASL mechanism {}",
            mechanism.name()
        ))
    }

    async fn begin(
        &self,
        shard: &Shard,
        access: &Access,
        mechanism: Mechanism,
        message: &[u8],
    ) -> Result<Step, LoginError> {
        if mechanism != Mechanism::OAuthBearer && message.len() > LOGIN_MESSAGE_BYTES_MAX {
            return Err(self.invalid(mechanism));
        }
        match mechanism {
            Mechanism::Scram(scram) => {
                let first = ClientFirst::parse(message).map_err(|_| self.invalid(mechanism))?;
                self.wants.borrow_mut().1 = Box::from(&*first.name);
                let console = shard.guard.console.clone();
                let console = console.filter(|_| first.name == CONSOLE_USER && access.is_here());
                let (credential, entering) = match (first.by_token, console) {
                    (true, _) => by_token(shard, &first.name, scram).await,
                    (false, Some(password)) => {
                        let made = move || Credential::of(scram, &password.0, ITERATIONS_MIN);
                        let mut entering = Entering::user(CONSOLE_USER);
                        entering.is_console = true;
                        (shard.guard.prove(made).await, entering)
                    }
                    (false, None) => {
                        let image = shard.broker.image();
                        let credential = image.security().credential(&first.name, scram);
                        (credential, Entering::user(&first.name))
                    }
                };
                let exchange = ServerExchange::new(scram, first, credential);
                let challenge = exchange.challenge().into_bytes();
                self.state
                    .replace(LoginPhase::Proving(Box::new(exchange), entering));
                Ok(Step::Challenge(challenge))
            }
            Mechanism::Plain => {
                let user = message.split(|byte| *byte == 0).nth(1).unwrap_or_default();
                self.wants.borrow_mut().1 = Box::from(String::from_utf8_lossy(user));
                let entering = plain(shard, message).await;
                let entering = entering.ok_or_else(|| self.invalid(mechanism))?;
                self.enter(access, mechanism, entering, Vec::new())
            }
            Mechanism::OAuthBearer => self.begin_by_bearer(shard, access, message).await,
        }
    }

    async fn begin_by_bearer(
        &self,
        shard: &Shard,
        access: &Access,
        message: &[u8],
    ) -> Result<Step, LoginError> {
        let mechanism = Mechanism::OAuthBearer;
        let bearer = parse_bearer(message).ok_or_else(|| self.invalid(mechanism))?;
        let validator = self.entrance.tokens.clone();
        let validator = validator.expect("a listener that takes tokens can check them");
        let now_ms = wall_clock_ms();
        let verify = move || validator.verify(&bearer.token, now_ms);
        let verified = shard.guard.prove(verify).await;
        let verified = match verified {
            Ok(verified) => verified,
            Err(why) => {
                let why = format!("a token is not valid: {why}");
                shard.guard.tell(None, &self.entrance.name, &why);
                return Ok(Step::Challenge(br#"{"status":"invalid_token"}"#.to_vec()));
            }
        };
        if let Some(wants) = &bearer.wants
            && *wants != verified.principal.name()
        {
            return Err(self.invalid(mechanism));
        }
        let entering = Entering {
            principal: verified.principal,
            is_console: false,
            ends_ms: Some(verified.expires_ms),
        };
        self.enter(access, mechanism, entering, Vec::new())
    }

    /// Who has logged in before has to be the same again.
    fn enter(
        &self,
        access: &Access,
        mechanism: Mechanism,
        entering: Entering,
        answer: Vec<u8>,
    ) -> Result<Step, LoginError> {
        // Nobody else has its name, wherever theirs comes from.
        if entering.principal.name() == CONSOLE_USER && !entering.is_console {
            return Err(self.invalid(mechanism));
        }
        if let Some(before) = self.mechanism.get() {
            let known = access.principal();
            if before != mechanism {
                return Err(LoginError(format!(
                    "SASL mechanism '{}' requested by client is not supported for re-authentication of mechanism '{}'",
                    mechanism.name(),
                    before.name()
                )));
            }
            if known.full() != entering.principal.full() {
                return Err(LoginError(format!(
                    "Cannot change principals during re-authentication from {}: {}",
                    known.full(),
                    entering.principal.full()
                )));
            }
        }
        let sasl = self.entrance.sasl.as_ref();
        let session_max = sasl.and_then(|sasl| sasl.session_max.get(&mechanism).copied());
        let credential = entering.ends_ms.map(|ends_ms| {
            let left_ms = ends_ms.saturating_sub(wall_clock_ms());
            Duration::from_millis(u64::try_from(left_ms).unwrap_or(0))
        });
        let lifetime = [session_max, credential].into_iter().flatten().min();
        self.session_ends
            .set(lifetime.map(|lifetime| now() + lifetime));
        self.mechanism.set(Some(mechanism));
        self.state.replace(LoginPhase::In);
        access.enter(entering.principal);
        Ok(Step::In(answer, lifetime.unwrap_or_default()))
    }
}

impl Entering {
    fn user(name: &str) -> Self {
        Self {
            principal: Principal::user(name),
            is_console: false,
            ends_ms: None,
        }
    }
}

/// What a delegation token logs in with, and whom it speaks for; nobody's if there is none.
async fn by_token(shard: &Shard, id: &str, scram: Scram) -> (Credential, Entering) {
    let image = shard.broker.image();
    let token = image.security().tokens.get(id).cloned();
    let token = token.filter(|token| !token.has_expired(wall_clock_ms()));
    let (Some(token), Some(secret)) = (token, shard.guard.token_secret.clone()) else {
        // Another one for each id, as of those that there are.
        let nobody = image.security().credential(id, scram);
        return (nobody, Entering::user(""));
    };
    let id = Arc::clone(&token.id);
    let prove = move || Token::credential(&id, &secret.0, scram);
    let credential = shard.guard.prove(prove).await;
    let owner = token.owner.strip_prefix("User:").unwrap_or(&token.owner);
    let mut principal = Principal::user(owner);
    principal.by_token = true;
    let entering = Entering {
        principal,
        is_console: false,
        ends_ms: Some(token.expires_ms),
    };
    (credential, entering)
}

/// `[WANTS]\0USER\0PASSWORD` (RFC 4616), against the credentials that SCRAM has, too.
async fn plain(shard: &Shard, message: &[u8]) -> Option<Entering> {
    let mut parts = std::str::from_utf8(message).ok()?.split('\0');
    let (wants, user, password) = (parts.next()?, parts.next()?, parts.next()?.to_owned());
    if user.is_empty() || parts.next().is_some() || !(wants.is_empty() || wants == user) {
        return None;
    }
    let image = shard.broker.image();
    let security = image.security();
    let scram = security.mechanisms_of(user).next().unwrap_or(Scram::Sha256);
    let credential = security.credential(user, scram);
    let prove = move || credential.is_of(scram, &password);
    let is_right = shard.guard.prove(prove).await;
    is_right.then(|| Entering::user(user))
}
