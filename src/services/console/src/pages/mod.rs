//! The console's pages. [`render`] dispatches a GET request on its path. Each page queries the
//! cluster as the signed-in user, and returns its content without the surrounding frame.
//!
//! Some pages also show rates and latency, which a background task samples from the brokers' admin
//! APIs (their HTTP ports). Those pages get a warning if the samples lack a broker.

mod brokers;
mod configs;
mod connectors;
mod fleet;
mod gateways;
mod groups;
mod job_charts;
mod jobs;
mod latency;
mod lineage;
mod links;
mod message;
mod messages;
mod overview;
pub(crate) mod query;
pub(crate) mod schemas;
mod security;
mod shard_moves;
mod topic_load;
mod topics;

use std::sync::Arc;

use tailwater_analytics_api::JobKind;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::view::chart::Period;
use crate::view::format;
use crate::view::layout::Page;
use crate::{discovery, lock};

/// The pages that show data from the admin APIs.
const ADMIN_DATA_PATHS: [&str; 6] = ["/", "/topics", "/topic", "/group", "/brokers", "/latency"];

/// Renders the page at the request's location, below a banner if the cluster's state is in doubt.
pub(crate) async fn render(cx: &mut Context) -> Result<Page> {
    Box::pin(cx.probe_brokers()).await?;
    let page = content_with_coverage(cx).await;
    let Some(banner) = cx.availability.banner() else {
        return page;
    };

    // The banner is the likely reason for an error, so the error's page has it too.
    let page = match page {
        Err(error) if !error.is_authentication_failure() => Page::of_error(&error),
        page => page?,
    };
    Ok(page.with_banner(&banner))
}

/// Renders the content. A page with data from the admin APIs gets a warning if the data lacks some
/// brokers.
async fn content_with_coverage(cx: &mut Context) -> Result<Page> {
    if !ADMIN_DATA_PATHS.contains(&cx.location.path.as_str())
        || cx.check_may_describe_cluster().is_err()
    {
        return content(cx).await;
    }

    let console = Arc::clone(&cx.console);
    let session = Arc::clone(&cx.session);
    // Look for missing admin APIs in the background, so that an unreachable broker delays no page.
    tokio::spawn(async move { discovery::refresh(&console, &session).await });

    let page = content(cx).await?;
    Ok(match partial_data_warning(cx) {
        Some(text) => page.with_warning(&text),
        None => page,
    })
}

/// Returns a warning if the sampled data lacks a broker now, or did during the charted period.
fn partial_data_warning(cx: &Context) -> Option<String> {
    let coverage = *lock(&cx.console.history.coverage);
    let sampled = coverage.sampled;
    let running = coverage.running;
    if sampled < running {
        return Some(format!(
            "Partial data: rates and latency cover {sampled} of {running} running brokers. Each \
             needs an `--admin` address that the console can reach."
        ));
    }

    let until_ms = coverage.last_partial_ms?;
    let has_rate_charts = matches!(cx.location.path.as_str(), "/" | "/topic");
    if !has_rate_charts || !Period::of(&cx.location).range_ms().contains(&until_ms) {
        return None;
    }
    Some(format!(
        "Until {}, the charts lack some brokers.",
        format::timestamp(until_ms)
    ))
}

/// Dispatches on the path. Each page's future is boxed, to keep this function's future small.
async fn content(cx: &mut Context) -> Result<Page> {
    match cx.location.path.clone().as_str() {
        "/" => Box::pin(overview::page(cx)).await,
        "/topics" => Box::pin(topics::list(cx)).await,
        "/topic" => Box::pin(topics::detail(cx)).await,
        "/messages" => Box::pin(messages::browse(cx)).await,
        "/message" => Box::pin(message::page(cx)).await,
        "/query" => Box::pin(query::editor(&cx.console, &cx.session, &cx.location)).await,
        "/sinks" => Box::pin(jobs::list(cx, JobKind::Sink)).await,
        "/sink" => Box::pin(jobs::detail(cx, JobKind::Sink)).await,
        "/indexes" => Box::pin(jobs::list(cx, JobKind::Index)).await,
        "/index" => Box::pin(jobs::detail(cx, JobKind::Index)).await,
        // For this kind of job, the list and the detail page share a path.
        "/cdc" if cx.location.required("name").is_ok() => {
            Box::pin(jobs::detail(cx, JobKind::Cdc)).await
        }
        "/cdc" => Box::pin(jobs::list(cx, JobKind::Cdc)).await,
        "/pipelines" => Box::pin(jobs::list(cx, JobKind::Pipeline)).await,
        "/pipeline" => Box::pin(jobs::detail(cx, JobKind::Pipeline)).await,
        "/transforms" => Box::pin(jobs::list(cx, JobKind::Transform)).await,
        "/transform" => Box::pin(jobs::detail(cx, JobKind::Transform)).await,
        "/views" => Box::pin(jobs::list(cx, JobKind::View)).await,
        "/view" => Box::pin(jobs::detail(cx, JobKind::View)).await,
        "/connectors" => Box::pin(connectors::list(cx)).await,
        "/connector" => Box::pin(connectors::detail(cx)).await,
        "/connector-class" => Box::pin(connectors::class(cx)).await,
        "/lineage" => Box::pin(lineage::page(cx)).await,
        "/schemas" => Box::pin(schemas::list(cx)).await,
        "/schema" => Box::pin(schemas::detail(cx)).await,
        "/groups" => Box::pin(groups::list(cx)).await,
        "/group" => Box::pin(groups::detail(cx)).await,
        "/fleet" => Box::pin(fleet::list(cx)).await,
        "/site" => Box::pin(fleet::detail(cx)).await,
        "/gateways" => Box::pin(gateways::page(cx)).await,
        "/links" => Box::pin(links::list(cx)).await,
        "/link" => Box::pin(links::detail(cx)).await,
        "/brokers" => Box::pin(brokers::list(cx)).await,
        "/broker" => Box::pin(brokers::detail(cx)).await,
        "/latency" => Box::pin(latency::page(cx)).await,
        "/security" => Box::pin(security::page(cx)).await,
        _ => Err(ConsoleError::NotFound("There is no such page.".to_owned())),
    }
}
