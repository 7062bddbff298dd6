//! Finds the best records for a search request in one local index of the search library Tantivy.
//!
//! [`Ranker::search`] ranks documents by their words with Tantivy, by comparing the query's vector
//! with every stored vector, or by fusing both rankings. It then reads the partition, offset and
//! timestamp of the best documents.
//!
//! Vectors are in the document store, so that commits, deletions and filters apply to them without
//! a second index. Rankings are fused by reciprocal rank, because BM25 scores and cosines have no
//! common scale. Tantivy cannot interrupt a query, so the deadline is checked between segments.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Instant;

use tailwater_analytics_api::{
    SEARCH_LIMIT_DEFAULT, SearchHit, SearchMode, SearchRequest, SearchSort,
};
use tailwater_source::Offsets;
use tantivy::collector::{Collector, Count, TopDocs};
use tantivy::query::{AllQuery, BooleanQuery, EnableScoring, Occur, Query, TermQuery};
use tantivy::schema::Value as _;
use tantivy::{DocAddress, DocSet as _, Order, Searcher, TERMINATED, TantivyDocument};

use crate::error::{Result, SearchError, invalid};
use crate::index::CommitPayload;
use crate::query::{BoxQuery, any_word, column_range, compile, compile_or_quote, filtered};
use crate::retention::BelowLogStart;
use crate::schema::{FIELDS, OFFSET, PARTITION, TIMESTAMP};

/// The constant of reciprocal rank fusion (Cormack, Clarke and Büttcher, SIGIR 2009).
const RRF_K: f32 = 60.0;
/// The minimum length of the two rankings that a hybrid search fuses.
const FUSION_CANDIDATES_MIN: usize = 100;

/// The result of a search in one index.
pub(crate) struct Ranked {
    /// The best hits, without their records.
    pub(crate) hits: Vec<SearchHit>,
    /// The number of matches, unless the mode uses vectors.
    pub(crate) total: Option<u64>,
}

/// Documents with their scores, best first, in the form that Tantivy's `TopDocs` returns.
type Ranking = Vec<(f32, DocAddress)>;

/// One search in a snapshot of an index.
pub(crate) struct Ranker<'a> {
    pub(crate) searcher: Searcher,
    pub(crate) commit: &'a CommitPayload,
    pub(crate) deadline: Instant,
}

impl Ranker<'_> {
    /// Returns the best hits. If the mode uses vectors, the request must have a normalized vector.
    pub(crate) fn search(&self, request: &SearchRequest, log_start: &Offsets) -> Result<Ranked> {
        let limit = request.limit.unwrap_or(SEARCH_LIMIT_DEFAULT);
        let filters = self.filters(request, log_start)?;
        let nearest = |limit| {
            self.nearest(
                request.vector.as_deref().unwrap_or_default(),
                &*filtered(Box::new(AllQuery), &filters),
                limit,
            )
        };

        let (ranking, total) = match request.mode {
            SearchMode::Text | SearchMode::AnyWord => {
                let query = match request.mode {
                    SearchMode::Text => {
                        let spec = &self.commit.identity.spec;
                        let has_matches = |query: &dyn Query| Ok(self.collect(query, &Count)? > 0);
                        compile_or_quote(&request.query, spec, has_matches)?
                    }
                    _ => any_word(&request.query),
                };

                // A query for all records gives them equal scores, so show the newest.
                let sort = if query.is::<AllQuery>() {
                    SearchSort::Newest
                } else {
                    request.sort
                };
                let (ranking, total) = self.matching(&*filtered(query, &filters), sort, limit)?;
                (ranking, Some(total as u64))
            }
            SearchMode::Semantic => (nearest(limit)?, None),
            SearchMode::Hybrid => {
                let candidates = limit.max(FUSION_CANDIDATES_MIN);
                let words = filtered(any_word(&request.query), &filters);
                let by_words =
                    self.collect(&*words, &TopDocs::with_limit(candidates).order_by_score())?;
                (fuse([by_words, nearest(candidates)?], limit), None)
            }
        };
        Ok(Ranked {
            hits: self.hits(ranking)?,
            total,
        })
    }

    /// Returns the conditions that a hit must meet, but that do not affect its score.
    fn filters(&self, request: &SearchRequest, log_start: &Offsets) -> Result<Vec<BoxQuery>> {
        let mut filters = Vec::new();
        if let Some(filter) = &request.filter {
            filters.push(compile(filter, &self.commit.identity.spec)?);
        }
        if request.from_ms.or(request.to_ms).is_some() {
            filters.push(column_range(
                FIELDS.timestamp,
                request.from_ms.map_or(Unbounded, Included),
                request.to_ms.map_or(Unbounded, Excluded),
            ));
        }

        // Hide the records that the topic no longer has. A running index deletes their documents
        // within seconds, but a paused index does not.
        if let Some(deleted) = BelowLogStart::since(&self.commit.log_start, log_start) {
            filters.push(Box::new(BooleanQuery::new(vec![
                (Occur::Must, Box::new(AllQuery)),
                (Occur::MustNot, Box::new(deleted)),
            ])));
        }
        Ok(filters)
    }

    /// Returns the first `limit` matches of a query in the given order, and the number of all
    /// matches.
    fn matching(
        &self,
        query: &dyn Query,
        sort: SearchSort,
        limit: usize,
    ) -> Result<(Ranking, usize)> {
        let top = TopDocs::with_limit(limit);
        match sort {
            // Count a single term from the dictionary. Without `Count`, the collector can skip
            // blocks of low scores.
            SearchSort::Relevance if query.is::<TermQuery>() => Ok((
                self.collect(query, &top.order_by_score())?,
                query.count(&self.searcher)?,
            )),
            SearchSort::Relevance => self.collect(query, &(top.order_by_score(), Count)),
            SearchSort::Newest => {
                let (newest, total) = self.collect(
                    query,
                    &(
                        top.order_by_fast_field::<i64>(TIMESTAMP, Order::Desc),
                        Count,
                    ),
                )?;
                Ok((
                    newest
                        .into_iter()
                        .map(|(_, address)| (0.0, address))
                        .collect(),
                    total,
                ))
            }
        }
    }

    /// Does what [`Searcher::search`] does, but checks the deadline before each segment.
    fn collect<C: Collector>(&self, query: &dyn Query, collector: &C) -> Result<C::Fruit> {
        let weight = query.weight(if collector.requires_scoring() {
            EnableScoring::enabled_from_searcher(&self.searcher)
        } else {
            EnableScoring::disabled_from_searcher(&self.searcher)
        })?;
        let mut fruits = Vec::new();
        for (ordinal, segment) in (0..).zip(self.searcher.segment_readers()) {
            self.check_deadline()?;
            fruits.push(collector.collect_segment(&*weight, ordinal, segment)?);
        }
        Ok(collector.merge_fruits(fruits)?)
    }

    /// Compares `vector` with that of every document that matches `filter`.
    fn nearest(&self, vector: &[f32], filter: &dyn Query, limit: usize) -> Result<Ranking> {
        if let Some(expected) = self
            .commit
            .dimensions
            .filter(|expected| *expected != vector.len())
        {
            return invalid(format!(
                "the query's vector has {} dimensions, but the index has {expected}",
                vector.len()
            ));
        }

        let weight = filter.weight(EnableScoring::disabled_from_searcher(&self.searcher))?;
        let mut ranking = Ranking::new();
        for (ordinal, segment) in (0..).zip(self.searcher.segment_readers()) {
            self.check_deadline()?;
            let store = segment.get_store_reader(1)?;
            let mut matches = weight.scorer(segment, 1.0)?;
            let mut doc = matches.doc();
            while doc != TERMINATED {
                self.check_deadline()?;
                if !segment.is_deleted(doc) {
                    let document: TantivyDocument = store.get(doc)?;
                    let stored = document
                        .get_first(FIELDS.vector)
                        .and_then(|value| value.as_bytes());
                    ranking.extend(stored.map(|stored| {
                        (dot_product(vector, stored), DocAddress::new(ordinal, doc))
                    }));
                }

                // Prune from time to time, which bounds the memory.
                if ranking.len() >= 4 * limit {
                    keep_best(&mut ranking, limit);
                }
                doc = matches.advance();
            }
        }

        keep_best(&mut ranking, limit);
        Ok(ranking)
    }

    /// Looks up the position of each ranked document, and returns the hits best first.
    fn hits(&self, mut ranking: Ranking) -> Result<Vec<SearchHit>> {
        // Group the documents by segment, so that each segment's columns are opened once.
        let mut hits = Vec::new();
        ranking.sort_by_key(|(_, address)| *address);
        for in_segment in ranking.chunk_by(|(_, a), (_, b)| a.segment_ord == b.segment_ord) {
            let (_, first) = in_segment[0];
            let columns = self
                .searcher
                .segment_reader(first.segment_ord)
                .fast_fields();
            let columns = [
                columns.i64(PARTITION)?,
                columns.i64(OFFSET)?,
                columns.i64(TIMESTAMP)?,
            ];
            for &(score, address) in in_segment {
                let [Some(partition), Some(offset), Some(timestamp_ms)] = columns
                    .each_ref()
                    .map(|column| column.first(address.doc_id))
                else {
                    return Err(SearchError::Corrupt("a document has no offset".to_owned()));
                };
                hits.push(SearchHit {
                    partition: partition as i32,
                    offset,
                    timestamp_ms,
                    score,
                    ..SearchHit::default()
                });
            }
        }

        // Restore the order by score. Among equal scores, the newest record comes first.
        hits.sort_by(|a, b| {
            b.score
                .total_cmp(&a.score)
                .then((b.timestamp_ms, b.offset).cmp(&(a.timestamp_ms, a.offset)))
        });
        Ok(hits)
    }

    fn check_deadline(&self) -> Result<()> {
        if Instant::now() >= self.deadline {
            return Err(SearchError::TimedOut);
        }
        Ok(())
    }
}

fn dot_product(vector: &[f32], stored: &[u8]) -> f32 {
    vector
        .iter()
        .zip(stored.as_chunks().0)
        .map(|(x, bytes)| x * f32::from_le_bytes(*bytes))
        .sum()
}

fn keep_best(ranking: &mut Ranking, limit: usize) {
    ranking.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    ranking.truncate(limit);
}

/// Combines rankings by reciprocal rank fusion: each ranking adds `1 / (RRF_K + rank)` to a
/// document's score.
fn fuse(rankings: [Ranking; 2], limit: usize) -> Ranking {
    let mut scores = BTreeMap::new();
    for ranking in rankings {
        for (rank, (_, address)) in (1u16..).zip(ranking) {
            *scores.entry(address).or_default() += 1.0 / (RRF_K + f32::from(rank));
        }
    }

    let mut fused = scores
        .into_iter()
        .map(|(address, score)| (score, address))
        .collect();
    keep_best(&mut fused, limit);
    fused
}
