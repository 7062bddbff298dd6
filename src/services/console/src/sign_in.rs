//! The console's sign-in page. Users sign in with their Kafka credentials, which the broker checks.
//!
//! [`submit`] limits the rate of attempts, connects to the broker with the credentials, and on
//! success starts a session and sets its cookie. The field `next` is the page to continue to.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::html;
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
use crate::view::{form, layout};

pub(crate) async fn show(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    if console.requires_sign_in() {
        page(&console, &Location::of_uri(&uri), StatusCode::OK, None)
    } else {
        Redirect::to("/").into_response()
    }
}

/// Connects with a new session's credentials, and records whose they are.
async fn identify(console: &Console, session: &mut Session) -> Result<()> {
    let mut client = console.connect(session).await?;
    if let Some(owner) = client.token_owner() {
        owner.clone_into(&mut session.principal);
    }
    if Administrator::is_user_of(&mut client).await == Some(true) {
        session.administrator = Some(Administrator::new(&session.principal));
    }
    Ok(())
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

    // Check the credentials by connecting to the broker with them.
    let mut session = Session::new(Some(Identity {
        user: user.clone(),
        credentials,
    }));
    let _checking = console
        .sign_ins
        .acquire(&limit_key(client).to_string(), 1)
        .await;
    if let Err(error) = identify(&console, &mut session).await {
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

    tracing::info!(user, %client, "console sign-in");
    console.sign_in_attempts.withdraw(source, &user);
    let id = console.sessions.start(session, Instant::now());

    // Behind a proxy, only the Origin header tells whether the browser uses HTTPS.
    let is_https = header_text(&headers, header::ORIGIN).starts_with("https:");
    let cookie = format!(
        "{}={id}; Path=/; HttpOnly; SameSite=Lax; Max-Age={}{}",
        console.cookie_name,
        LIFETIME_MAX.as_secs(),
        if is_https { "; Secure" } else { "" }
    );

    // Ignore a `next` that leads to another site, which would be an open redirect.
    let next = fields.get("next").filter(|next| is_local_path(next));
    (
        [(header::SET_COOKIE, cookie)],
        Redirect::to(next.unwrap_or("/")),
    )
        .into_response()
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
        return invalid("The broker does not offer this mechanism.");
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

/// Renders the sign-in form, with the values in `fields` and an optional error.
fn page(console: &Console, fields: &Location, status: StatusCode, error: Option<&str>) -> Response {
    let mechanisms: Vec<_> = console
        .mechanisms
        .iter()
        .map(|name| (*name, *name))
        .collect();
    let body = html! {
        main.sign-in {
            form.card method="post" action="/sign-in" {
                (layout::brand())
                h1 { "Sign in" }
                p.muted { "Use your Kafka credentials. The broker decides what you may see and change." }
                @if let Some(error) = error { p.banner.bad role="alert" { (error) } }
                (form::hidden("next", fields.get("next").unwrap_or("/")))
                (form::select("Mechanism", "mechanism", &mechanisms, fields.get("mechanism")))
                label.password-field { span { "User" } input name="user" autocomplete="username" autofocus value=[fields.get("user")]; }
                label.password-field { span { "Password" } input type="password" name="password" autocomplete="current-password"; }
                label.token-field { span { "Bearer token" } input type="password" name="token" autocomplete="off"; }
                button.primary { "Sign in" }
            }
        }
    };
    layout::document(status, "Sign in", &body)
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
