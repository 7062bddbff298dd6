//! The console's routes, and what all pages and changes have in common: the session, the CSRF token
//! and error pages.
//!
//! [`show`] handles the GET request of every page, and [`submit`] handles every form of a signed-in
//! user. Both find the session from its cookie, run the work within the console's limits, and
//! render the resulting page or error.
//!
//! A *change* modifies the cluster in two steps. `POST /changes/KIND` shows what would happen, and
//! `POST /confirm` applies it. A *live tail* streams a topic's new records to the browser.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router, middleware};
use bytes::Bytes;
use tailwater_security::same_secret;
use tailwater_service::{ConnectionPermit, Peer, limit_key, reserve_memory};

use crate::context::{Console, Context};
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::records::{download, tail};
use crate::session::Session;
use crate::view::layout::{self, Page};
use crate::{changes, guard, oidc, pages, sign_in, unsent};

/// Maximum size of a submitted form, and so of a produced record. Larger ones get status 413.
const FORM_BYTES_MAX: usize = 256 << 10;

/// Returns the console's router. Every path without a route of its own is a page. The layers limit
/// the memory of responses that clients have not read yet (`unsent`), and check the Host and Origin
/// headers (`guard`).
pub(crate) fn router(console: Arc<Console>) -> Router {
    let routes = Router::new()
        .route(
            "/assets/console.css",
            asset(
                "text/css; charset=utf-8",
                include_str!("../assets/console.css"),
            ),
        )
        .route(
            "/assets/console.js",
            asset(
                "text/javascript; charset=utf-8",
                include_str!("../assets/console.js"),
            ),
        )
        .route(
            "/assets/icon.svg",
            asset("image/svg+xml", include_str!("../assets/icon.svg")),
        )
        .route("/sign-in", get(sign_in::show).post(sign_in::submit))
        .route(oidc::START_PATH, get(oidc::start))
        .route(oidc::CALLBACK_PATH, get(oidc::callback))
        .route("/sign-out", post(submit))
        .route("/changes/{kind}", post(submit))
        .route("/query", get(show).post(submit))
        .route("/confirm", post(submit))
        .route("/messages/tail", get(live_tail))
        .fallback(show)
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&console),
            charge_user,
        ))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&console),
            guard::check,
        ))
        .with_state(Arc::clone(&console));

    // A router's layers run after it has chosen a route, so changing the path takes an outer router.
    Router::new()
        .fallback_service(routes)
        .layer(middleware::map_request_with_state(console, strip_base_path))
}

fn asset(content_type: &'static str, text: &'static str) -> MethodRouter<Arc<Console>> {
    get(move || std::future::ready(([(header::CONTENT_TYPE, content_type)], text)))
}

/// Removes the base path from a request, unless the reverse proxy has already done so.
async fn strip_base_path(State(console): State<Arc<Console>>, mut request: Request) -> Request {
    if let Some(url) = &console.config.public_url
        && let Some(uri) = url.strip_base_path(request.uri())
    {
        *request.uri_mut() = uri;
    }
    request
}

/// Counts a request's connection and its response as those of the signed-in user, or of the client's
/// address if the console has no sign-in. This is an axum middleware.
async fn charge_user(
    State(console): State<Arc<Console>>,
    request: Request,
    next: Next,
) -> Response {
    let extensions = request.extensions();
    let (Some(session), Some(Peer(client)), Some(permit)) = (
        console.session_of(request.headers()),
        extensions.get::<Peer>(),
        extensions.get::<ConnectionPermit>(),
    ) else {
        // Without a session, the connection stays unassigned and the response is small.
        return next.run(request).await;
    };

    let owner = match session.user {
        Some(_) => session.principal.clone(),
        None => limit_key(*client).to_string(),
    };
    if permit.assign_to(&owner).is_err() {
        let message = ConsoleError::Busy("connections for one user").to_string();
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    }
    let response = next.run(request).await;
    unsent::charge(response, |bytes| reserve_memory(&owner, bytes).ok()).await
}

/// Redirects to the sign-in page, which continues to `next` afterwards.
fn to_sign_in(console: &Console, next: &Location) -> Response {
    console.redirect(Location::new("/sign-in").with("next", next))
}

/// Renders a page or its error. Ends the session if its credentials are no longer valid.
fn respond(
    console: &Console,
    session: &Arc<Session>,
    location: &Location,
    page: Result<Page>,
) -> Response {
    match page {
        Ok(page) => layout::render(console, session, location, &page),
        Err(error) if error.is_authentication_failure() && console.requires_sign_in() => {
            console.sessions.end(session);
            to_sign_in(console, location)
        }
        Err(error) => layout::render(console, session, location, &Page::of_error(&error)),
    }
}

/// Handles the GET request of a page or a download.
async fn show(
    State(console): State<Arc<Console>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    if !method.is_safe() {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }

    let location = Location::of_uri(&uri);
    let Some(session) = console.session_of(&headers) else {
        return to_sign_in(&console, &location);
    };

    if location.path == download::PATH {
        let file = console.limited(
            &session,
            Box::pin(async {
                download::file(&mut Context::open(&console, &session, &location).await?).await
            }),
        );
        return file
            .await
            .unwrap_or_else(|error| respond(&console, &session, &location, Err(error)));
    }

    // Page views keep the brokers' metrics being sampled at the full rate.
    console.history.mark_viewed();
    let page = console.limited(
        &session,
        Box::pin(async {
            // The parameter `notice` selects a message about the previous change. Leave it out of the
            // page's location, so that the page's links do not repeat the message.
            let mut cx =
                Context::open(&console, &session, &location.clone().without("notice")).await?;
            pages::render(&mut cx).await
        }),
    );
    respond(&console, &session, &location, page.await)
}

/// Handles every POST of a signed-in user.
async fn submit(
    State(console): State<Arc<Console>>,
    Extension(peer): Extension<Peer>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let fields = Location::of_uri(&uri).with_form(&body);

    // The page that the response belongs to, and that a user returns to after signing in.
    let mut home = Location::new("/");
    let Some(session) = console.session_of(&headers) else {
        return to_sign_in(&console, &home);
    };

    // Check the CSRF token, then dispatch on the path.
    let token = fields.get("csrf").unwrap_or_default();
    let page = if !same_secret(token.as_bytes(), session.csrf_token.as_bytes()) {
        Err(ConsoleError::Forbidden(
            "The form has no valid CSRF token. Reload the page and try again.".to_owned(),
        ))
    } else if let Some(kind) = fields.path.strip_prefix("/changes/") {
        console
            .limited(
                &session,
                Box::pin(changes::plan(&console, &session, kind, &fields)),
            )
            .await
    } else if fields.path == "/query" && fields.get("export").is_some() {
        home = Location::new("/query");
        let file = console.limited(
            &session,
            Box::pin(pages::query::export(&console, &session, &fields)),
        );
        match file.await {
            Ok(file) => return file,
            Err(error) => Err(error),
        }
    } else if fields.path == "/query" {
        home = Location::new("/query");
        console
            .limited(
                &session,
                Box::pin(pages::query::run(&console, &session, &fields)),
            )
            .await
    } else if fields.path == "/confirm" {
        match changes::confirm(&console, &session, peer, &fields).await {
            Ok(next) => return console.redirect(next),
            Err(error) => Err(error),
        }
    } else {
        // The only remaining route to this handler is `/sign-out`.
        return sign_out(&console, &session);
    };

    let page = match page {
        // Turn off automatic refresh on an error page, because a refresh would repeat the request
        // as a GET.
        Err(error) if !error.is_authentication_failure() => {
            Ok(Page::of_error(&error).without_refresh())
        }
        page => page,
    };
    respond(&console, &session, &home, page)
}

fn sign_out(console: &Console, session: &Arc<Session>) -> Response {
    if console.requires_sign_in() {
        console.sessions.end(session);
    }
    let response = oidc::sign_out(console, session).unwrap_or_else(|| console.redirect("/sign-in"));
    let cookie = console.session_cookie.removal();
    ([(header::SET_COOKIE, cookie)], response).into_response()
}

/// Starts a live tail, as a stream of server-sent events.
async fn live_tail(State(console): State<Arc<Console>>, uri: Uri, headers: HeaderMap) -> Response {
    let Some(session) = console.session_of(&headers) else {
        return StatusCode::UNAUTHORIZED.into_response();
    };
    // Reject requests from other sites, which could otherwise use up the live tails.
    if headers
        .get("sec-fetch-site")
        .is_some_and(|site| site != "same-origin")
    {
        return StatusCode::FORBIDDEN.into_response();
    }

    // A browser that reconnects sends the ID of the last event, which is the cursor to resume from.
    let mut location = Location::of_uri(&uri);
    if let Some(cursor) = headers.get("last-event-id").and_then(|id| id.to_str().ok()) {
        location = location.with("cursor", cursor);
    }

    let started = console.limited(
        &session,
        Box::pin(tail::start(&console, &session, &location)),
    );
    started
        .await
        .unwrap_or_else(|error| tail::rejection(&error))
}
