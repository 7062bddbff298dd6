//! The console's sign-in page. Users sign in with their Kafka credentials, which the broker checks.
//!
//! [`submit`] limits the rate of attempts, connects to the broker with the credentials, and on
//! success starts a session and sets its cookie. The field `next` is the page to continue to. A
//! sign-in through `oidc` shares the last two steps, [`identify`] and [`start_session`].

use std::net::IpAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use maud::{Html, html};
use tailwater_client::SaslCredentials;
use tailwater_security::escape;
use tailwater_service::{
    Administrator, BEARER, ConnectionPermit, Peer, SignInSource, header_text, limit_key,
    sasl_credentials, token_subject,
};
use tokio::time::Instant;

use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::session::{Identity, LIFETIME_MAX, Session};
use crate::view::{form, layout, prose};

/// Shows the sign-in page, unless the browser already has a session.
pub(crate) async fn show(
    State(console): State<Arc<Console>>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let fields = Location::of_uri(&uri);
    if console.session_of(&headers).is_some() {
        return console.redirect(next_page(&fields));
    }
    page(&console, &fields, StatusCode::OK, None)
}

/// Checks a new session's credentials by connecting to the broker with them, and records whose they
/// are.
pub(crate) async fn identify(
    console: &Console,
    session: &mut Session,
    address: IpAddr,
) -> Result<()> {
    let owner = limit_key(address).to_string();
    let _checking = console.sign_ins.acquire(&owner, 1).await;

    let mut client = console.connect(session).await?;
    if let Some(owner) = client.token_owner() {
        owner.clone_into(&mut session.principal);

        // The broker may take a bearer token's user from another claim than `sub`.
        if matches!(session.credentials(), Some(SaslCredentials::OAuthBearer(_))) {
            session.user = Some(owner.to_owned());
        }
    }
    if Administrator::is_user_of(&mut client).await == Some(true) {
        session.administrator = Some(Administrator::new(&session.principal));
    }
    Ok(())
}

/// Starts an identified session. Returns the response that sets its cookie and continues to `next`.
pub(crate) fn start_session(
    console: &Console,
    session: Session,
    client: IpAddr,
    next: &str,
    is_https: bool,
) -> Response {
    let user = escape::one_line(session.user.as_deref().unwrap_or_default());
    tracing::info!(user, %client, "console sign-in");

    let id = console.sessions.start(session, Instant::now());
    let cookie = console.session_cookie.set(&id, LIFETIME_MAX, is_https);
    ([(header::SET_COOKIE, cookie)], console.redirect(next)).into_response()
}

/// Checks the submitted credentials with the broker, and starts a session if they are valid.
pub(crate) async fn submit(
    State(console): State<Arc<Console>>,
    Extension(Peer(client)): Extension<Peer>,
    Extension(permit): Extension<ConnectionPermit>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let fields = Location::new("/sign-in").with_form(&body);
    let Identity { user, credentials } = match identity(&console, &fields) {
        Ok(identity) => identity,
        Err(error) => {
            return page(
                &console,
                &fields,
                StatusCode::BAD_REQUEST,
                Some(&error.to_string()),
            );
        }
    };

    // Throttle guessing. After repeated failures for this name, attempts wait for their turn and
    // run one at a time. The attempt is counted as a failure in advance, and withdrawn below if it
    // succeeds.
    permit.set_signing_in();
    let source = SignInSource::new(client, &headers);
    let turn = console.sign_in_attempts.wait_for_turn(source, &user).await;
    console
        .sign_in_attempts
        .count_as_failure(source, &user, Instant::now());
    drop(turn);

    let mut session = Session::new(Some(Identity {
        user: user.clone(),
        credentials,
    }));
    if let Err(error) = identify(&console, &mut session, client).await {
        let reason = escape::one_line(&error.to_string());
        tracing::warn!(user, %client, reason, "console sign-in failed");
        return if error.is_authentication_failure() {
            page(
                &console,
                &fields,
                StatusCode::UNAUTHORIZED,
                Some("The broker rejected these credentials."),
            )
        } else {
            page(
                &console,
                &fields,
                error.explain().status,
                Some(&format!("{}: {reason}", error.explain().title)),
            )
        };
    }

    console.sign_in_attempts.withdraw(source, &user);

    // Behind a proxy, only the Origin header tells whether the browser uses HTTPS.
    let is_https = header_text(&headers, header::ORIGIN).starts_with("https:");
    start_session(&console, session, client, next_page(&fields), is_https)
}

/// Returns the page to continue to. Ignores a `next` that leads to another site, which would be an
/// open redirect.
pub(crate) fn next_page(fields: &Location) -> &str {
    let next = fields.get("next").filter(|next| is_local_path(next));
    next.unwrap_or("/")
}

/// Returns whether a redirect to `path` stays on this site. Browsers read both `//host` and
/// `/\host` as another site.
fn is_local_path(path: &str) -> bool {
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    is_plain && path.starts_with('/') && !path.starts_with("//")
}

/// Returns the user name and credentials of a submitted form.
fn identity(console: &Console, fields: &Location) -> Result<Identity> {
    let invalid = |message: &str| Err(ConsoleError::Invalid(message.to_owned()));
    let mechanism = fields.required("mechanism")?;
    if !console.mechanisms.contains(&mechanism) {
        return invalid("The console does not offer this mechanism.");
    }

    let (user, secret) = match mechanism {
        BEARER => {
            let token = fields.required("token")?.trim();
            (
                token_subject(token).unwrap_or_else(|| "bearer token".to_owned()),
                token,
            )
        }
        _ => (
            fields.required("user")?.to_owned(),
            fields.required("password")?,
        ),
    };

    match sasl_credentials(mechanism, &user, secret) {
        Some(credentials) => Ok(Identity { user, credentials }),
        None => invalid("The credentials are too long or contain control characters."),
    }
}

/// Renders the sign-in page, with the values in `fields` and an optional error.
pub(crate) fn page(
    console: &Console,
    fields: &Location,
    status: StatusCode,
    error: Option<&str>,
) -> Response {
    let next = next_page(fields);
    let body = html! {
        main.sign-in {
            form.card method="post" action="./sign-in" {
                (layout::brand())
                h1 { "Sign in" }
                @if let Some(error) = error { p.banner.bad role="alert" { (prose(error)) } }
                @if let Some(provider) = &console.oidc {
                    a.button.primary #oidc href=(provider.start_url(next)) autofocus { "Sign in with single sign-on" }
                }
                @if !console.mechanisms.is_empty() {
                    (form::hidden("next", next))
                    (credential_fields(console, fields))
                }
            }
        }
    };
    layout::document(console, status, "Sign in", &body)
}

/// Renders the part of the form in which users enter their Kafka credentials.
fn credential_fields(console: &Console, fields: &Location) -> Html {
    let is_only_way = console.oidc.is_none();
    let mechanisms: Vec<_> = console
        .mechanisms
        .iter()
        .map(|name| (*name, *name))
        .collect();
    html! {
        @if is_only_way {
            p.muted { "Use your Kafka credentials. The broker decides what you may see and change." }
        } @else {
            p.muted.alternative { "Or use your Kafka credentials." }
        }
        (form::select("Mechanism", "mechanism", &mechanisms, fields.get("mechanism")))
        label.password-field { span { "User" } input name="user" autocomplete="username" autofocus[is_only_way] value=[fields.get("user")]; }
        label.password-field { span { "Password" } input type="password" name="password" autocomplete="current-password"; }
        label.token-field { span { "Bearer token" } input type="password" name="token" autocomplete="off"; }
        button.primary[is_only_way] { "Sign in" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_only_within_the_site() {
        assert!(is_local_path("/topic?name=a"));
        assert!(
            !["//example", "/\\example", "/\t/example", "https://example"]
                .into_iter()
                .any(is_local_path)
        );
    }
}
