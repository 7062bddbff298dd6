//! Signing in with Kafka credentials. The broker checks them; the console only limits the attempts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::html;
use tailwater_client::SaslCredentials;
use tailwater_security::tls::Secret;
use tailwater_security::{Scram, escape};
use tokio::time::Instant;

use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::guard::header_text;
use crate::location::Location;
use crate::lock;
use crate::server::{Peer, limit_key};
use crate::session::{LIFETIME_MAX, Session};
use crate::view::{form, layout};

const BEARER: &str = "OAUTHBEARER";
/// The supported mechanisms, most preferred first.
pub(crate) const MECHANISMS: [&str; 4] = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", BEARER];

/// Maximum failed attempts from one address per [`FAILURE_WINDOW`], for one user name and in total.
const FAILURES_PER_USER_MAX: usize = 5;
const FAILURES_PER_ADDRESS_MAX: usize = 30;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum addresses with recent failures. At the limit, the one whose last failure is oldest is evicted.
const ADDRESSES_MAX: usize = 4096;
const USER_BYTES_MAX: usize = 256;
const SECRET_BYTES_MAX: usize = 16 << 10;

/// The recent sign-in attempts that have not succeeded, by client address.
#[derive(Default)]
pub(crate) struct SignInAttempts(Mutex<BTreeMap<IpAddr, Vec<(Instant, String)>>>);

impl SignInAttempts {
    /// Counts an attempt before its result is known, so that concurrent attempts are limited too.
    fn admit(&self, client: IpAddr, user: &str, now: Instant) -> bool {
        let (client, mut all) = (limit_key(client), lock(&self.0));
        all.retain(|_, attempts| {
            attempts.retain(|(at, _)| now < *at + FAILURE_WINDOW);
            !attempts.is_empty()
        });
        if all.len() >= ADDRESSES_MAX && !all.contains_key(&client) {
            let oldest = all.iter().min_by_key(|(_, attempts)| attempts.last());
            if let Some(address) = oldest.map(|(address, _)| *address) {
                all.remove(&address);
            }
        }
        let attempts = all.entry(client).or_default();
        let of_user = attempts.iter().filter(|(_, name)| name == user).count();
        let is_admitted =
            of_user < FAILURES_PER_USER_MAX && attempts.len() < FAILURES_PER_ADDRESS_MAX;
        if is_admitted {
            attempts.push((now, user.to_owned()));
        }
        is_admitted
    }

    fn succeeded(&self, client: IpAddr, user: &str) {
        if let Some(attempts) = lock(&self.0).get_mut(&limit_key(client)) {
            attempts.retain(|(_, name)| name != user);
        }
    }
}

pub(crate) async fn show(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    match console.requires_sign_in() {
        true => page(&console, &Location::of_uri(&uri), StatusCode::OK, None),
        false => Redirect::to("/").into_response(),
    }
}

pub(crate) async fn submit(
    State(console): State<Arc<Console>>,
    Extension(Peer(client)): Extension<Peer>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let fields = Location::new("/sign-in").with_form(&body);
    let (user, credentials) = match identity(&console, &fields) {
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
    if !console
        .sign_in_attempts
        .admit(client, &user, Instant::now())
    {
        let message = "Too many failed attempts. Wait a minute and try again.";
        return page(
            &console,
            &fields,
            StatusCode::TOO_MANY_REQUESTS,
            Some(message),
        );
    }
    let session = Session::new(Some((user.clone(), credentials)));
    match console.limited(Box::pin(console.connect(&session))).await {
        Ok(pooled) => session.return_client(pooled),
        Err(error) => {
            let reason = escape::one_line(&error.to_string());
            tracing::warn!(user, %client, reason, "console sign-in failed");
            return match error.is_authentication_failure() {
                true => page(
                    &console,
                    &fields,
                    StatusCode::UNAUTHORIZED,
                    Some("The broker rejected these credentials."),
                ),
                false => page(
                    &console,
                    &fields,
                    error.explain().status,
                    Some(&format!("{}: {reason}", error.explain().title)),
                ),
            };
        }
    }
    tracing::info!(user, %client, "console sign-in");
    console.sign_in_attempts.succeeded(client, &user);
    let id = console.sessions.start(session, Instant::now());
    let is_https = header_text(&headers, header::ORIGIN).starts_with("https:");
    let cookie = format!(
        "{}={id}; Path=/; HttpOnly; SameSite=Lax; Max-Age={}{}",
        console.cookie_name,
        LIFETIME_MAX.as_secs(),
        if is_https { "; Secure" } else { "" }
    );
    let next = fields.get("next").filter(|next| is_local_path(next));
    (
        [(header::SET_COOKIE, cookie)],
        Redirect::to(next.unwrap_or("/")),
    )
        .into_response()
}

/// Returns whether a redirect to `path` stays on this site.
fn is_local_path(path: &str) -> bool {
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    is_plain && path.starts_with('/') && !path.starts_with("//")
}

/// Returns the user name and credentials of a submitted form.
fn identity(console: &Console, fields: &Location) -> Result<(String, SaslCredentials)> {
    let invalid = |message: &str| Err(ConsoleError::Invalid(message.to_owned()));
    let mechanism = fields.required("mechanism")?;
    if !console.mechanisms.contains(&mechanism) {
        return invalid("The broker does not offer this mechanism.");
    }
    let (user, secret) = match mechanism {
        BEARER => {
            let token = fields.required("token")?.trim();
            (
                subject(token).unwrap_or_else(|| "bearer token".to_owned()),
                token,
            )
        }
        _ => (
            fields.required("user")?.to_owned(),
            fields.required("password")?,
        ),
    };
    if user.len() > USER_BYTES_MAX
        || secret.len() > SECRET_BYTES_MAX
        || user.chars().any(escape::is_unsafe)
    {
        return invalid("The credentials are too long or contain control characters.");
    }
    let password = Secret(secret.to_owned());
    let credentials = match Scram::from_name(mechanism) {
        Some(mechanism) => SaslCredentials::Scram {
            mechanism,
            user: user.clone(),
            password,
            by_token: false,
        },
        None if mechanism == BEARER => SaslCredentials::OAuthBearer(password),
        None => SaslCredentials::Plain {
            user: user.clone(),
            password,
        },
    };
    Ok((user, credentials))
}

/// Returns the `sub` claim of a JSON Web Token. It only labels the session; the broker validates the token.
fn subject(token: &str) -> Option<String> {
    let claims = token.split('.').nth(1)?.replace('-', "+").replace('_', "/");
    let padding = "=".repeat(claims.len().next_multiple_of(4) - claims.len());
    let claims = tailwater_security::from_base64(&(claims + &padding))?;
    let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
    Some(claims["sub"].as_str()?.to_owned())
}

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
    fn limits_failures_per_user_and_address() {
        let (attempts, client, now) = (
            SignInAttempts::default(),
            [10, 0, 0, 1].into(),
            Instant::now(),
        );
        let admitted = (0..100)
            .filter(|_| attempts.admit(client, "admin", now))
            .count();
        assert_eq!(admitted, FAILURES_PER_USER_MAX);
        attempts.succeeded(client, "other");
        assert!(
            !attempts.admit(client, "admin", now),
            "another user's success resets nothing"
        );
        let others = (0..100).filter(|user| attempts.admit(client, &user.to_string(), now));
        assert_eq!(admitted + others.count(), FAILURES_PER_ADDRESS_MAX);
        assert!(attempts.admit([10, 0, 0, 2].into(), "admin", now));
        assert!(attempts.admit(client, "admin", now + FAILURE_WINDOW));
    }

    #[test]
    fn redirects_only_within_the_site() {
        assert!(is_local_path("/topic?name=a"));
        assert!(
            !["//example", "/\\example", "/\t/example", "https://example"]
                .into_iter()
                .any(is_local_path)
        );
    }

    #[test]
    fn labels_a_token_with_its_subject() {
        assert_eq!(
            subject("e30.eyJzdWIiOiJhbGljZTEifQ.").as_deref(),
            Some("alice1")
        );
        assert_eq!(subject("opaque"), None);
    }

    #[test]
    fn full_table_evicts_the_oldest_address() {
        let (attempts, start) = (SignInAttempts::default(), Instant::now());
        let address = |index: usize| IpAddr::from(u32::try_from(index).unwrap().to_be_bytes());
        let later = start + Duration::from_secs(1);
        lock(&attempts.0).extend((0..ADDRESSES_MAX).map(|index| {
            let at = if index == 7 { start } else { later };
            (address(index), vec![(at, String::new())])
        }));
        assert!(attempts.admit(address(ADDRESSES_MAX), "admin", later));
        let all = lock(&attempts.0);
        assert!(all.len() == ADDRESSES_MAX && !all.contains_key(&address(7)));
    }
}
