//! Authenticates and authorizes the Kafka users who call the admin HTTP API.
//!
//! The admin API runs on a thread of its own, and knows neither users nor ACLs. It sends each
//! request's credentials to shard 0, which checks them like those of a SASL client: against the
//! current metadata, with the hashing on a worker thread, and with the same log, metrics and audit
//! events. Nothing is cached, so a deleted user or ACL applies to the next request.
//!
//! A client address has one check at a time, and a failed check keeps that turn for
//! `connection.failed.authentication.delay.ms`. More connections therefore give no more guesses,
//! and neither does closing a connection before the response.
//!
//! Logging in to the Kafka listener, as the services do, would hide the client's address from these
//! limits, and would fail when that listener is what needs diagnosing.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use tailwater_security::tls::{ClientAuth, Secret};
use tailwater_security::{
    Account, CLUSTER_NAME, HttpCredentials, HttpLogin, LoginOutcome, Principal, ResourceType,
    Scram, from_base64,
};
use tailwater_shards::{Counter, count, sleep, spawn, wall_clock_ms};
use tokio::sync::{mpsc, oneshot};

use super::revocation::needs_groups;
use super::sasl::{run_verification, token_account};
use super::{Access, Action, Event, ListenerSecurity};
use crate::config::{ListenerConfig, Mechanism};
use crate::constants::{ADMIN_LOGINS_MAX, ADMIN_LOGINS_QUEUED_MAX};
use crate::fair_queue::FairSemaphore;
use crate::shard::Shard;

/// The size of a delegation token's HMAC-SHA-512.
const TOKEN_HMAC_BYTES: usize = 64;

const INVALID_PASSWORD: &str = "unknown user or wrong password";

/// A handle through which another thread has the server check a user of the admin API.
#[derive(Debug, Clone)]
pub struct AdminLogins(mpsc::Sender<PendingLogin>);

/// Shard 0's end of [`AdminLogins`].
pub(crate) struct AdminLoginQueue(mpsc::Receiver<PendingLogin>);

/// A login that waits for its check.
struct PendingLogin {
    login: HttpLogin,
    outcome: oneshot::Sender<LoginOutcome>,
}

impl AdminLogins {
    pub(crate) fn new() -> (Self, AdminLoginQueue) {
        let (sender, receiver) = mpsc::channel(ADMIN_LOGINS_QUEUED_MAX);
        (Self(sender), AdminLoginQueue(receiver))
    }

    /// Checks the credentials and the permissions of a login. Dropping the future withdraws a login
    /// whose check has not begun, so the caller's limit on its connections bounds those that wait.
    pub async fn check(self, login: HttpLogin) -> LoginOutcome {
        let (outcome, received) = oneshot::channel();
        if self.0.send(PendingLogin { login, outcome }).await.is_err() {
            return LoginOutcome::Unavailable;
        }
        received.await.unwrap_or(LoginOutcome::Unavailable)
    }
}

impl AdminLoginQueue {
    /// Checks logins until the future is dropped. `server` returns the shard's server for the
    /// listener with the given index, or `None` while the shard is not running.
    pub(crate) async fn serve(
        mut self,
        listeners: &[ListenerConfig],
        server: impl Fn(usize) -> Option<Rc<Shard>>,
    ) {
        let turns = Rc::new(FairSemaphore::new(ADMIN_LOGINS_MAX, 1));
        while let Some(pending) = self.0.recv().await {
            let credentials = &pending.login.credentials;
            let index = listeners
                .iter()
                .position(|listener| accepts(listener, credentials));
            let Some(index) = index else {
                let _ = pending.outcome.send(LoginOutcome::Unauthenticated);
                continue;
            };

            // Without a server, the sender is dropped, and the caller gets `Unavailable`.
            if let Some(shard) = server(index) {
                spawn("admin login", pending.respond(shard, Rc::clone(&turns))).detach();
            }
        }
    }
}

impl PendingLogin {
    /// Waits for the client's turn, checks the login and sends the outcome.
    async fn respond(mut self, shard: Rc<Shard>, turns: Rc<FairSemaphore>) {
        let access = Access::new(Principal::anonymous(), self.login.client.ip());
        let owner = access.queue_owner();
        let _turn = match select(pin!(self.outcome.closed()), pin!(turns.acquire(&owner))).await {
            Either::Left(_) => return,
            Either::Right((turn, _)) => turn,
        };

        let outcome = check(&shard, &access, &self.login).await;
        // The send fails if the client has disconnected.
        let _ = self.outcome.send(outcome);
    }
}

/// Returns whether a Kafka client could use these credentials on `listener`. A listener that also
/// requires a client certificate does not count, because the admin API would bypass that demand.
fn accepts(listener: &ListenerConfig, credentials: &HttpCredentials) -> bool {
    let Some(sasl) = &listener.sasl else {
        return false;
    };
    let tls = listener.tls.as_ref();
    if tls.is_some_and(|tls| tls.client_auth == ClientAuth::Required) {
        return false;
    }

    let is_bearer = matches!(credentials, HttpCredentials::Bearer(_));
    let mut mechanisms = sasl.mechanisms.iter();
    mechanisms.any(|mechanism| (*mechanism == Mechanism::OAuthBearer) == is_bearer)
}

/// Authenticates the client, and then authorizes its operations.
async fn check(shard: &Shard, access: &Access, login: &HttpLogin) -> LoginOutcome {
    if !authenticate(shard, access, login).await {
        sleep(shard.broker.image().settings().failed_authentication_delay).await;
        return LoginOutcome::Unauthenticated;
    }

    let image = shard.broker.image();
    for &operation in login.operations {
        let is_allowed = access.is_allowed_on_cluster(&image, operation);
        if let Some(audit) = &shard.security.audit {
            let action = Action::AuthorizeAdminApi(operation);
            access.audit(audit, action, CLUSTER_NAME, is_allowed);
        }
        if !is_allowed {
            count(Counter::AuthorizationDenied);
            let cluster = ResourceType::Cluster;
            access.log_denial(shard, "admin API", operation, cluster, CLUSTER_NAME);
            return LoginOutcome::Denied(operation);
        }
    }
    LoginOutcome::Allowed
}

/// Verifies the credentials, and sets the principal of `access` if they are valid. Counts, logs and
/// audits the attempt.
async fn authenticate(shard: &Shard, access: &Access, login: &HttpLogin) -> bool {
    let credentials = &login.credentials;
    let (scheme, claimed_name) = match credentials {
        HttpCredentials::Basic { user, .. } => ("HTTP Basic", user.as_str()),
        HttpCredentials::Bearer(_) => ("HTTP Bearer", ""),
    };
    let verified = match credentials {
        HttpCredentials::Basic { user, password } => {
            let principal = verify_password(shard, access, user, password).await;
            principal.ok_or(INVALID_PASSWORD)
        }
        HttpCredentials::Bearer(token) => verify_bearer(shard, access, token).await,
    };

    // The anonymous user is often a super user, so no credentials may claim its name.
    let reason = match verified {
        Ok(principal) if principal.is_anonymous() => "the user name is reserved",
        Ok(principal) => {
            count(Counter::AuthenticationSuccesses);
            let token_id = if principal.by_token { claimed_name } else { "" };
            access.set_principal(principal);
            if let Some(audit) = &shard.security.audit {
                access.audit(audit, Action::Authenticate(scheme, None), token_id, true);
            }
            return true;
        }
        Err(reason) => reason,
    };

    count(Counter::AuthenticationFailures);
    shard
        .security
        .log_auth_failure(Some(login.client), "admin API", &reason);
    if let Some(audit) = &shard.security.audit {
        audit.record(&Event {
            user: claimed_name,
            host: access.host(),
            action: Action::Authenticate(scheme, Some(reason)),
            name: "",
            succeeded: false,
        });
    }
    false
}

/// Returns the principal that a user's password or a delegation token's HMAC authenticates.
async fn verify_password(
    shard: &Shard,
    access: &Access,
    name: &str,
    password: &Secret,
) -> Option<Principal> {
    let listener = &shard.listener_security;
    let verify = |account: Account, scram| {
        let password = password.clone();
        run_verification(shard, access, move || {
            account.verify_password(scram, &password.0)
        })
    };

    // HTTP cannot mark a delegation token, so try a password that looks like an HMAC as a token.
    let may_be_token = from_base64(&password.0).is_some_and(|hmac| hmac.len() == TOKEN_HMAC_BYTES);
    let mut offered = Scram::ALL.into_iter();
    if may_be_token
        && let Some(scram) = offered.find(|scram| offers(listener, Mechanism::Scram(*scram)))
    {
        let account = token_account(shard, access, name, scram).await;
        if let Some(owner) = verify(account, scram).await {
            return Some(owner);
        }
    }

    // Use a credential that the listener would accept. Without one, the lookup returns a decoy.
    let is_usable = |scram: &Scram| {
        offers(listener, Mechanism::Plain) || offers(listener, Mechanism::Scram(*scram))
    };
    let image = shard.broker.image();
    let stored = image.security().mechanisms_of(name).find(is_usable);
    let scram = stored.or_else(|| Scram::ALL.into_iter().find(is_usable))?;
    verify(image.security().account(name, scram), scram).await
}

/// Returns the principal of an OAuth token, or the reason why the token is invalid.
async fn verify_bearer(
    shard: &Shard,
    access: &Access,
    token: &Secret,
) -> Result<Principal, &'static str> {
    let validator = shard.listener_security.tokens.clone();
    let validator = validator.expect("a listener that offers OAUTHBEARER has a validator");
    let token = token.clone();
    let now_ms = wall_clock_ms();

    let verified = run_verification(shard, access, move || validator.verify(&token.0, now_ms));
    let verified = verified.await.map_err(|invalid| invalid.0)?;
    match verified.unknown_groups {
        Some(unknown) if needs_groups(&shard.broker.image()) => Err(unknown.reason()),
        _ => Ok(verified.principal),
    }
}

fn offers(listener: &ListenerSecurity, mechanism: Mechanism) -> bool {
    let sasl = listener.sasl.as_ref();
    sasl.is_some_and(|sasl| sasl.mechanisms.contains(&mechanism))
}
