//! The requests with which a browser signs in and out through the provider.
//!
//! A failure shows the sign-in page with its reason. The console never sends the browser to the
//! provider by itself, so no mistake in the configuration can cause a redirect loop.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use tailwater_client::{SaslCredentials, now_ms};
use tailwater_security::escape;
use tailwater_security::oauth::UnknownGroups;
use tailwater_service::{ConnectionPermit, Peer, SignInSource, limit_key, token_claims};
use tokio::time::Instant;

use super::error::{OidcError, quote};
use super::grant::Grant;
use super::pending::{PENDING_TIME_MAX, PendingSignIn};
use super::provider::Provider;
use super::tokens::Binding;
use crate::context::Console;
use crate::error::ConsoleError;
use crate::location::Location;
use crate::session::{Identity, Session, random_id};
use crate::sign_in;
use crate::view::layout;

/// The name under which attempts are counted, because their user is not known yet.
const ATTEMPT_NAME: &str = "\0oidc";

const NO_COOKIE: &str = "This sign-in has expired or was started in another browser, or the \
                         browser blocks cookies. Sign in again.";
const UNKNOWN_STATE: &str = "This sign-in has expired, or the console has restarted since it \
                             began. Sign in again. If several consoles share this URL, the proxy \
                             must keep each browser on one of them.";

/// Sends the browser to the provider.
pub(crate) async fn start(
    State(console): State<Arc<Console>>,
    Extension(Peer(client)): Extension<Peer>,
    Extension(permit): Extension<ConnectionPermit>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let Some(provider) = &console.oidc else {
        return console.redirect("/sign-in");
    };
    let fields = Location::of_uri(&uri);
    let next = sign_in::next_page(&fields);

    throttle(&console, &permit, SignInSource::new(client, &headers)).await;
    let owner = limit_key(client).to_string();
    let metadata = match provider.call(&owner, Provider::discover).await {
        Ok(metadata) => metadata,
        Err(error) => return provider_failure(&console, client, next, &error),
    };

    // Keep the browser's ID if it has one, so that several tabs can sign in at the same time.
    let known_id = console.browser_cookie.value(&headers);
    let known_id = known_id.filter(|id| id.len() == 32 && u128::from_str_radix(id, 16).is_ok());
    let browser_id = known_id.map_or_else(random_id, str::to_owned);
    let is_https = provider.console_url.is_https();
    let cookie = console
        .browser_cookie
        .set(&browser_id, PENDING_TIME_MAX, is_https);

    let pending = PendingSignIn::new(next, now_ms());
    let url = provider.authorization_url(&metadata, &pending, &browser_id);
    ([(header::SET_COOKIE, cookie)], Redirect::to(&url)).into_response()
}

/// Receives the browser back from the provider, and starts a session if the provider and the broker
/// both accept the user.
pub(crate) async fn callback(
    State(console): State<Arc<Console>>,
    Extension(Peer(client)): Extension<Peer>,
    Extension(permit): Extension<ConnectionPermit>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let Some(provider) = &console.oidc else {
        return console.redirect("/sign-in");
    };
    let fields = Location::of_uri(&uri);

    // Believe nothing in the URL unless this browser started the sign-in.
    let invalid = |message| page(&console, "/", StatusCode::BAD_REQUEST, message);
    let Some(browser_id) = console.browser_cookie.value(&headers) else {
        return invalid(NO_COOKIE);
    };
    let state = fields.get("state").unwrap_or_default();
    let Some(pending) = provider.state_key.open(state, browser_id, now_ms()) else {
        return invalid(UNKNOWN_STATE);
    };
    let next = pending.next.clone();

    // The browser may have signed in in another tab, or repeat this request from its history. A
    // provider that sees a code for the second time revokes the tokens of the first.
    if console.session_of(&headers).is_some() {
        return console.redirect(next);
    }

    let source = SignInSource::new(client, &headers);
    throttle(&console, &permit, source).await;
    let mut session = match redeem(provider, client, &fields, pending).await {
        Ok(session) => session,
        Err(error) => return provider_failure(&console, client, &next, &error),
    };
    if let Err(error) = sign_in::identify(&console, &mut session, client).await {
        return broker_failure(&console, client, &next, &session, &error);
    }

    console.sign_in_attempts.withdraw(source, ATTEMPT_NAME);
    let is_https = provider.console_url.is_https();
    sign_in::start_session(&console, session, client, &next, is_https)
}

/// Revokes an ended session's refresh token. Returns the page that sends the browser to the
/// provider to sign out there too, or `None` if there is nowhere to send it.
pub(crate) fn sign_out(console: &Console, session: &Session) -> Option<Response> {
    let grant = session.grant.as_ref()?;
    tokio::spawn(Arc::clone(grant).revoke(session.principal.clone()));

    // This is not a redirect, because the content security policy lets no form lead to another
    // site, and because proxies reject a header as long as an ID token can be.
    let url = grant.end_session_url()?;
    let body = html! {
        meta http-equiv="refresh" content={ "0; url=" (url) };
        main.sign-in {
            form.card {
                (layout::brand())
                h1 { "Signed out" }
                a.button href=(url) { "Sign out at the identity provider too" }
            }
        }
    };
    Some(layout::document(
        console,
        StatusCode::OK,
        "Signed out",
        &body,
    ))
}

/// Limits the rate at which one address can make the console send requests to the provider.
async fn throttle(console: &Console, permit: &ConnectionPermit, source: SignInSource) {
    permit.set_signing_in();
    let attempts = &console.sign_in_attempts;
    let _turn = attempts.wait_for_turn(source, ATTEMPT_NAME).await;
    attempts.count_as_failure(source, ATTEMPT_NAME, Instant::now());
}

/// Exchanges the code in the callback's `fields` for tokens, and returns a session that has them.
async fn redeem(
    provider: &Arc<Provider>,
    client: IpAddr,
    fields: &Location,
    pending: PendingSignIn,
) -> Result<Session, OidcError> {
    let Some(code) = fields.get("code").map(str::to_owned) else {
        let error = fields.get("error").unwrap_or("no code");
        return Err(OidcError::rejected(error, fields.get("error_description")));
    };

    let shared = Arc::clone(provider);
    let requests = move |provider: &Provider| {
        let metadata = provider.discover()?;
        let validator = provider.validator(&metadata)?;
        let response = provider.redeem(&metadata, &code, &pending.verifier)?;
        let binding = Binding::Nonce(pending.nonce);
        let tokens = response.validate(&provider.config, &validator, &binding, now_ms())?;

        let grant = Grant::new(shared, metadata, &tokens, response.refresh_token);
        let mut session = Session::new(Some(Identity {
            user: tokens.subject,
            credentials: tokens.credentials,
        }));
        session.grant = Some(Arc::new(grant));
        Ok(session)
    };
    provider
        .call(&limit_key(client).to_string(), requests)
        .await
}

fn provider_failure(console: &Console, client: IpAddr, next: &str, error: &OidcError) -> Response {
    let reason = error.to_string();
    tracing::warn!(%client, reason, "console sign-in failed");
    let message = format!("Single sign-on failed: {reason}.");
    page(console, next, error.status(), &message)
}

/// Reports that the broker did not accept a user whom the provider has signed in.
fn broker_failure(
    console: &Console,
    client: IpAddr,
    next: &str,
    session: &Session,
    error: &ConsoleError,
) -> Response {
    let explanation = error.explain();
    let mut status = explanation.status;
    let mut reason = format!(
        "{}: {}",
        explanation.title,
        escape::one_line(&error.to_string())
    );
    if error.is_authentication_failure()
        && let Some(SaslCredentials::OAuthBearer(token)) = session.credentials()
    {
        status = StatusCode::UNAUTHORIZED;
        reason = match UnknownGroups::in_message(&reason) {
            Some(unknown) => format!(
                "The broker rejected the provider's token, because {}.",
                unknown.reason()
            ),
            None => explain_rejected_token(&token.0),
        };
    }

    let user = escape::one_line(&session.principal);
    tracing::warn!(user, %client, reason, "console sign-in failed");
    page(console, next, status, &reason)
}

/// Says what to check. The broker does not tell a client why a token is invalid.
fn explain_rejected_token(token: &str) -> String {
    let Some(claims) = token_claims(token) else {
        return "The broker rejected the provider's access token, which is opaque and not a JWT. \
                Request a JWT with `--console-oidc-scopes` or `--console-oidc-parameters`, or set \
                `--console-oidc-token id`."
            .to_owned();
    };
    format!(
        "The broker rejected the provider's token, whose issuer is `{}` and whose audience is \
         `{}`. Compare them with `sasl.oauthbearer.expected.issuer` and \
         `sasl.oauthbearer.expected.audience`. The broker's log has the reason.",
        quote(&claims["iss"].to_string()),
        quote(&claims["aud"].to_string()),
    )
}

/// Renders the sign-in page with an error. Another attempt continues to `next`.
fn page(console: &Console, next: &str, status: StatusCode, error: &str) -> Response {
    let fields = Location::new("/sign-in").with("next", next);
    sign_in::page(console, &fields, status, Some(error))
}
