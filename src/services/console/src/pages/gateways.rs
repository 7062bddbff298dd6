//! The console's page of gateways and their connected clients.
//!
//! A *gateway* is a service that lets clients of another protocol, such as MQTT, read and write
//! topics. [`page`] calls `GET /clients` on all gateways concurrently, with the user's credentials,
//! and merges the results. A gateway that fails becomes a warning.

use std::time::Duration;

use axum::http::Method;
use futures_util::future::join_all;
use maud::html;
use tailwater_schema::rest::{RestClient, RestError, authorization, escape};
use tailwater_service::{ClientDescription, ClientList, ServiceError, WorkerPool};

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::records::render::visible;
use crate::session::Session;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{card, format};

const TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a gateway's clients cannot be listed. It is shown to the user.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error(transparent)]
    Rest(#[from] RestError),
}

/// Lists a gateway's clients as the session's user.
async fn clients_of(
    gateway: &RestClient,
    session: &Session,
    search: &str,
) -> std::result::Result<ClientList, ListError> {
    let mut gateway = gateway.clone();
    let path = format!("/clients?search={}", escape(search));
    gateway.authorization = session.credentials().as_ref().and_then(authorization);
    gateway.timeout = Some(TIMEOUT);

    let called = WorkerPool::Calls.run(&session.principal, move |_| {
        gateway.call(Method::GET, &path, String::new())
    });
    Ok(called.await??)
}

fn client_row(service: &str, client: &ClientDescription) -> Vec<Cell> {
    let untrusted_text = |text: &str| Cell::custom(text, html! { (visible(text)) });
    vec![
        untrusted_text(&client.id),
        Cell::text(service),
        untrusted_text(&client.user),
        Cell::code(&client.address.to_string()),
        untrusted_text(&client.details),
        Cell::text(&format::timestamp(client.connected_ms.cast_signed())),
        Cell::integer(client.records_in.cast_signed()),
        Cell::integer(client.records_out.cast_signed()),
    ]
}

pub(super) async fn page(cx: &mut Context) -> Result<Page> {
    let gateways = &cx.console.config.gateways;
    if gateways.is_empty() {
        return Err(ConsoleError::Disabled(
            "This console has no gateways. Start the full edition with `--services \
             console,mqtt,amqp,redis,grpc,graphql`, or set `--console-gateways`.",
        ));
    }
    cx.check_may_describe_cluster()?;

    let session = &*cx.session;
    let search = cx.location.get("search").unwrap_or_default();
    let mut calls = Vec::new();
    for (_, gateway) in gateways {
        calls.push(clients_of(gateway, session, search));
    }
    let lists = join_all(calls).await;

    let mut gateway_rows = Vec::new();
    let mut client_rows = Vec::new();
    let mut warnings = Vec::new();
    for ((url, _), list) in gateways.iter().zip(lists) {
        let address = url.rsplit("://").next().unwrap_or_default();
        match list {
            Ok(ClientList {
                service,
                total,
                clients,
            }) => {
                gateway_rows.push(vec![
                    Cell::text(&service),
                    Cell::code(address),
                    Cell::count(total),
                ]);
                client_rows.extend(clients.iter().map(|client| client_row(&service, client)));
                if total > clients.len() {
                    let listed = format::count(clients.len());
                    warnings.push(format!(
                        "Only the newest {listed} clients of {address} are listed. Filter to find \
                         others."
                    ));
                }
            }
            Err(reason) => warnings.push(format!("The clients of {address} are missing: {reason}")),
        }
    }

    let gateway_table = Table {
        id: "gateways",
        columns: &["Gateway", "Address", "Clients"],
        order: "Gateway",
        if_empty: "No gateway has responded.",
    };
    let client_table = Table {
        id: "clients",
        columns: &[
            "Client ID",
            "Gateway",
            "User",
            "Address",
            "Details",
            "Connected",
            "Records in",
            "Records out",
        ],
        // The `-` sorts in descending order, so the newest clients come first.
        order: "-Connected",
        if_empty: "There are no clients to show.",
    };

    let body = html! {
        @for warning in &warnings { p.banner.warning { (visible(warning)) } }
        section.card {
            form.search action="./gateways" {
                input type="search" name="search" value=(search) placeholder="Filter by client ID or user" aria-label="Filter by client ID or user";
            }
            (gateway_table.render(&cx.location, gateway_rows))
        }
        (card("Clients", "", &client_table.render(&cx.location, client_rows)))
    };
    Ok(Page::new("Gateways", body))
}
