//! The pages. Each queries the cluster as the signed-in user and returns its content.

mod brokers;
mod groups;
mod jobs;
mod latency;
mod messages;
mod overview;
pub(crate) mod query;
mod schemas;
mod security;
mod topics;

use tailwater_analytics_api::JobKind;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::view::layout::Page;

pub(crate) async fn render(cx: &mut Context) -> Result<Page> {
    match cx.location.path.clone().as_str() {
        "/" => Box::pin(overview::page(cx)).await,
        "/topics" => Box::pin(topics::list(cx)).await,
        "/topic" => Box::pin(topics::detail(cx)).await,
        "/messages" => Box::pin(messages::browse(cx)).await,
        "/message" => Box::pin(messages::detail(cx)).await,
        "/query" => Box::pin(query::editor(&cx.console, &cx.session, &cx.location)).await,
        "/sinks" => Box::pin(jobs::list(cx, JobKind::Sink)).await,
        "/sink" => Box::pin(jobs::detail(cx, JobKind::Sink)).await,
        "/indexes" => Box::pin(jobs::list(cx, JobKind::Index)).await,
        "/index" => Box::pin(jobs::detail(cx, JobKind::Index)).await,
        "/schemas" => Box::pin(schemas::list(cx)).await,
        "/schema" => Box::pin(schemas::detail(cx)).await,
        "/groups" => Box::pin(groups::list(cx)).await,
        "/group" => Box::pin(groups::detail(cx)).await,
        "/brokers" => Box::pin(brokers::list(cx)).await,
        "/broker" => Box::pin(brokers::detail(cx)).await,
        "/latency" => Box::pin(latency::page(cx)).await,
        "/security" => Box::pin(security::page(cx)).await,
        _ => Err(ConsoleError::NotFound("There is no such page.".to_owned())),
    }
}
