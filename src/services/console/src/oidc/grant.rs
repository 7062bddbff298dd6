//! Keeps the token of a session valid for as long as the provider allows.
//!
//! A request that finds the token near its expiry starts a *renewal*, which exchanges the refresh
//! token for new tokens. An idle session therefore causes no traffic. A session has one renewal at
//! a time, because a provider that rotates refresh tokens treats a second use of one as theft.
//!
//! If the provider rejects the refresh token, the session ends at once. After any other failure,
//! the session continues until its token expires, then reports the failure, and recovers with the
//! first renewal that succeeds.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::now_ms;
use tailwater_security::escape;
use tokio::time::Instant;

use super::error::OidcError;
use super::provider::{Metadata, Provider};
use super::tokens::{Binding, Tokens};
use crate::error::ConsoleError;
use crate::lock;
use crate::session::{LIFETIME_MAX, Session};

/// How long before its expiry a token is renewed. A short-lived token is renewed after half of its
/// lifetime.
const RENEWAL_MARGIN: Duration = Duration::from_mins(2);
/// A request waits for the renewal if the token has less time left than this, which is as long as a
/// request can take. Otherwise the request uses the old token.
const TIME_LEFT_MIN: Duration = Duration::from_secs(25);
/// The pause after a failed renewal.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What the provider has granted to one session.
pub(crate) struct Grant {
    provider: Arc<Provider>,
    metadata: Metadata,
    /// The user's identifier at the provider.
    subject: String,
    state: Mutex<GrantState>,
    /// Held during a renewal.
    renewal: Arc<tokio::sync::Mutex<()>>,
}

/// The part of a [`Grant`] that renewals change.
struct GrantState {
    /// The latest ID token, which identifies the session to the provider at sign-out.
    id_token: String,
    refresh_token: Option<String>,
    /// The time at which the token for the brokers expires.
    expires: Instant,
    /// The time from which a request starts a renewal.
    renew_at: Instant,
    /// The reason why the latest renewal failed.
    failure: Option<String>,
}

impl GrantState {
    fn new(refresh_token: Option<String>, now: Instant) -> Self {
        Self {
            id_token: String::new(),
            refresh_token,
            expires: now,
            renew_at: now,
            failure: None,
        }
    }

    fn record_tokens(&mut self, tokens: &Tokens, now: Instant) {
        let lifetime = tokens.lifetime.unwrap_or(LIFETIME_MAX).min(LIFETIME_MAX);
        self.expires = now + lifetime;
        self.renew_at = self.expires - RENEWAL_MARGIN.min(lifetime / 2);
        self.failure = None;
        if let Some(id_token) = &tokens.id_token {
            self.id_token.clone_from(id_token);
        }
    }

    fn record_failure(&mut self, error: &OidcError, now: Instant) {
        if error.is_invalid_grant() {
            // The user has signed out at the provider, or is no longer allowed to sign in.
            self.refresh_token = None;
            self.expires = now;
        } else if matches!(error, OidcError::IdToken(_)) {
            // A retry would get the same kind of response. Only a new sign-in helps.
            self.refresh_token = None;
        }
        self.renew_at = now + RETRY_INTERVAL;
        self.failure = Some(error.to_string());
    }

    fn is_renewal_due(&self, now: Instant) -> bool {
        self.refresh_token.is_some() && now >= self.renew_at
    }

    /// Fails if the token has expired.
    fn check(&self, now: Instant) -> Result<(), ConsoleError> {
        if now < self.expires {
            return Ok(());
        }
        match &self.failure {
            Some(reason) if self.refresh_token.is_some() => {
                Err(ConsoleError::Renewal(reason.clone()))
            }
            _ => Err(ConsoleError::SessionEnded),
        }
    }
}

impl Grant {
    /// Creates the grant for the tokens of a sign-in.
    pub(super) fn new(
        provider: Arc<Provider>,
        metadata: Metadata,
        tokens: &Tokens,
        refresh_token: Option<String>,
    ) -> Self {
        let now = Instant::now();
        let mut state = GrantState::new(refresh_token, now);
        state.record_tokens(tokens, now);
        Self {
            provider,
            metadata,
            subject: tokens.subject.clone(),
            state: Mutex::new(state),
            renewal: Arc::default(),
        }
    }

    /// Returns the time until the token for the brokers expires.
    pub(crate) fn time_left(&self) -> Duration {
        let expires = lock(&self.state).expires;
        expires.saturating_duration_since(Instant::now())
    }

    /// Returns the URL at which the user signs out at the provider, if it has one.
    pub(super) fn end_session_url(&self) -> Option<String> {
        let state = lock(&self.state);
        self.provider
            .end_session_url(&self.metadata, &state.id_token)
    }

    /// Revokes the refresh token at the provider. A failure is only logged: the token never left
    /// this process, which forgets it.
    pub(super) async fn revoke(self: Arc<Self>, user: String) {
        // Wait for a renewal that is about to replace the token.
        let _renewal = self.renewal.lock().await;
        let Some(token) = lock(&self.state).refresh_token.take() else {
            return;
        };

        let grant = Arc::clone(&self);
        let revoke = move |provider: &Provider| provider.revoke(&grant.metadata, &token);
        if let Err(error) = self.provider.call(&user, revoke).await {
            let user = escape::one_line(&user);
            tracing::warn!(user, %error, "console could not revoke a refresh token");
        }
    }

    /// Requests new tokens, blocking, and validates them.
    fn refresh(&self, refresh_token: &str) -> Result<Tokens, OidcError> {
        let validator = self.provider.validator(&self.metadata)?;
        let response = self.provider.refresh(&self.metadata, refresh_token)?;

        // A new refresh token has replaced the old one even if the rest is unusable.
        if let Some(rotated) = &response.refresh_token {
            lock(&self.state).refresh_token = Some(rotated.clone());
        }

        let binding = Binding::Subject(self.subject.clone());
        response.validate(&self.provider.config, &validator, &binding, now_ms())
    }
}

/// Starts a renewal if the session's token is near its expiry, and fails if the session has no
/// valid token. Does nothing for a session that signed in without the provider.
pub(crate) async fn renew_if_due(session: &Arc<Session>) -> Result<(), ConsoleError> {
    let Some(grant) = &session.grant else {
        return Ok(());
    };

    // Renew in a task of its own, so that the new refresh token is kept even if the browser
    // disconnects.
    if let Ok(renewal) = Arc::clone(&grant.renewal).try_lock_owned()
        && lock(&grant.state).is_renewal_due(Instant::now())
    {
        let session = Arc::clone(session);
        let grant = Arc::clone(grant);
        tokio::spawn(async move {
            renew(&session, &grant).await;
            drop(renewal);
        });
    }

    if grant.time_left() < TIME_LEFT_MIN {
        drop(grant.renewal.lock().await);
    }
    lock(&grant.state).check(Instant::now())
}

/// Renews the session's tokens, and records the outcome. The caller holds [`Grant::renewal`].
async fn renew(session: &Session, grant: &Arc<Grant>) {
    let Some(refresh_token) = lock(&grant.state).refresh_token.clone() else {
        return;
    };
    let renewed = Arc::clone(grant);
    let refresh = move |_: &Provider| renewed.refresh(&refresh_token);

    match grant.provider.call(&session.principal, refresh).await {
        Ok(tokens) => {
            // Replace the credentials first, so that no request takes the old token for valid.
            session.replace_credentials(tokens.credentials.clone());
            lock(&grant.state).record_tokens(&tokens, Instant::now());
        }
        Err(error) => {
            let user = escape::one_line(&session.principal);
            tracing::warn!(user, %error, "console could not renew a session's token");
            lock(&grant.state).record_failure(&error, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::SaslCredentials;
    use tailwater_security::tls::Secret;

    use super::*;

    const LIFETIME: Duration = Duration::from_mins(10);

    fn signed_in(refresh_token: Option<&str>, now: Instant) -> GrantState {
        let tokens = Tokens {
            credentials: SaslCredentials::OAuthBearer(Secret(String::new())),
            lifetime: Some(LIFETIME),
            subject: String::new(),
            id_token: None,
        };
        let mut state = GrantState::new(refresh_token.map(str::to_owned), now);
        state.record_tokens(&tokens, now);
        state
    }

    #[test]
    fn session_without_a_refresh_token_ends_with_its_token() {
        let now = Instant::now();
        let state = signed_in(None, now);
        assert!(state.check(now + LIFETIME / 2).is_ok());
        assert!(!state.is_renewal_due(now + LIFETIME));
        assert!(matches!(
            state.check(now + LIFETIME),
            Err(ConsoleError::SessionEnded)
        ));
    }

    #[test]
    fn outage_is_retried_after_a_pause_and_reported_once_the_token_expires() {
        let now = Instant::now();
        let due = now + LIFETIME - RENEWAL_MARGIN;
        let mut state = signed_in(Some("token"), now);
        assert!(!state.is_renewal_due(now) && state.is_renewal_due(due));

        state.record_failure(&OidcError::Busy, due);
        assert!(!state.is_renewal_due(due) && state.is_renewal_due(due + RETRY_INTERVAL));
        assert!(state.check(due).is_ok());
        assert!(matches!(
            state.check(now + LIFETIME),
            Err(ConsoleError::Renewal(_))
        ));
    }

    #[test]
    fn rejected_refresh_token_ends_the_session_before_its_token_expires() {
        let now = Instant::now();
        let mut state = signed_in(Some("token"), now);
        state.record_failure(&OidcError::rejected("invalid_grant", None), now);
        assert!(matches!(state.check(now), Err(ConsoleError::SessionEnded)));
    }
}
