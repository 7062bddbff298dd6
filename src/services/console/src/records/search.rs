//! Finds records for the console's message browser through a search index, instead of reading the
//! log. The analytics service maintains the index and runs the search, and the hits are rendered
//! like any other records.

use maud::{Html, html};
use tailwater_analytics_api::{SearchHit, SearchMode, SearchRequest, SearchSort};
use tailwater_client::{Header, Record};

use super::render;
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::view::{empty, format};

/// The values of the parameter `match` that use an index, with their labels.
pub(crate) const MODES: [(&str, &str); 4] = [
    ("index", "Index: text"),
    ("any-word", "Index: any word"),
    ("semantic", "Index: semantic"),
    ("hybrid", "Index: hybrid"),
];
const HITS_MAX: usize = 50;

/// Returns the search mode, if the URL selects one.
pub(crate) fn mode(location: &Location) -> Option<SearchMode> {
    match location.get("match")? {
        "index" => Some(SearchMode::Text),
        "any-word" => Some(SearchMode::AnyWord),
        "semantic" => Some(SearchMode::Semantic),
        "hybrid" => Some(SearchMode::Hybrid),
        _ => None,
    }
}

/// Searches the topic's index for the URL's filter, and renders the hits.
pub(crate) async fn results(cx: &mut Context, topic: &str, mode: SearchMode) -> Result<Html> {
    let Some(query) = cx.location.get("filter") else {
        return Ok(empty(
            "Enter a search as the filter, such as `customer:alice AND price:>10`.",
        ));
    };

    let (sort, order) = match mode {
        SearchMode::Text => (SearchSort::Newest, "newest"),
        _ => (SearchSort::Relevance, "best"),
    };
    let from_ms = match cx.location.get("from") {
        None | Some("newest") => None,
        Some("time") => Some(cx.location.time_ms("at")?),
        Some(_) => {
            return Err(ConsoleError::Invalid(
                "To search an index, set From to Newest or Time.".to_owned(),
            ));
        }
    };

    let partition = cx.location.number::<u32>("partition")?;
    let request = SearchRequest {
        topic: topic.to_owned(),
        query: query.to_owned(),
        index: cx.location.get("index").map(str::to_owned),
        mode,
        filter: partition.map(|index| format!("_partition:{index}")),
        from_ms,
        sort,
        limit: Some(HITS_MAX),
        ..SearchRequest::default()
    };
    let found = cx
        .console
        .analytics(&cx.session, move |client| client.search(&request))
        .await?;

    let shown = found.hits.len();
    Ok(html! {
        @for warning in &found.warnings { p.banner.warning { (render::visible(warning)) } }
        @if shown == 0 { (empty("No message matches this search.")) } @else { (render::heading()) }
        @for hit in found.hits { (render::row(topic, hit.partition, &record(hit))) }
        nav.pagination {
            span.muted {
                (format::counted(shown, "message"))
                @if let Some(total) = found.total { " of " (format::count(total as usize)) " found" }
                " in index " (found.index) ", " (order) " first"
                @if found.lag > 0 { "; " (format::integer(found.lag)) " not indexed yet" }
            }
        }
    })
}

fn record(hit: SearchHit) -> Record {
    let headers = hit.headers.into_iter().map(|header| Header {
        key: header.key.into(),
        value: header.value.map(Into::into),
    });
    Record {
        offset: hit.offset,
        timestamp: hit.timestamp_ms,
        key: hit.key.map(Into::into),
        value: hit.value.map(Into::into),
        headers: headers.collect(),
    }
}
