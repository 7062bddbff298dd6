//! Finds records for the console's message browser through a search index, instead of reading the
//! log. The analytics service maintains the index and runs the search. The console then reads the
//! hits from the log, and decodes and renders them like any other records.

use std::collections::BTreeMap;

use maud::{Html, html};
use tailwater_analytics_api::{SearchMode, SearchRequest, SearchSort};

use super::decoder::Decoder;
use super::{lookup, render};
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
pub(crate) async fn results(
    cx: &mut Context,
    decoder: &mut Decoder,
    mode: SearchMode,
) -> Result<Html> {
    // An index has the unmasked fields, so the hits would reveal which records have which values.
    if decoder.is_masked() {
        return Err(ConsoleError::Disabled(
            "This topic has masked fields, so the console does not search its indexes. Use \
             Contains, Regex or JSON field.",
        ));
    }

    let topic = decoder.topic().to_owned();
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
        topic: topic.clone(),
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

    // Leave out a hit whose record has been deleted since the search.
    let positions = Vec::from_iter(found.hits.iter().map(|hit| (hit.partition, hit.offset)));
    let mut rows = BTreeMap::new();
    let wanted = positions.iter().copied().collect();
    let visited = lookup::visit_each(cx, &topic, wanted, |partition, stored| {
        let decoded = decoder.decode(stored);
        rows.insert(
            (partition, stored.offset),
            render::row(decoder, partition, &decoded),
        );
        Ok(())
    });
    Box::pin(visited).await?;

    let shown = rows.len();
    Ok(html! {
        @for warning in &found.warnings { p.banner.warning { (render::visible(warning)) } }
        @if shown == 0 { (empty("No message matches this search.")) } @else { (render::heading()) }
        @for row in positions.iter().filter_map(|position| rows.get(position)) { (row) }
        div.pagination {
            span.muted {
                (format::counted(shown, "message"))
                @if let Some(total) = found.total { " of " (format::count(total as usize)) " found" }
                " in index " (found.index) ", " (order) " first"
                @if found.lag > 0 { "; " (format::integer(found.lag)) " not indexed yet" }
            }
        }
    })
}
