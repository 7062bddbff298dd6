//! Answers search requests, from `POST /v1/search` and from SQL.
//!
//! [`Search::run`] checks that the caller may read the topic, and chooses one of the topic's
//! indexes. Each index is on the disk of one *instance*, or process of the analytics service. If
//! another instance has the index, the request is forwarded there and returns only partitions and
//! offsets. The instance that received the request then fetches the records from the broker.
//!
//! A search that names no index uses only the caller's own or an administrator's complete one,
//! because any reader can create an index that omits records, and SQL cannot warn of that. For the
//! same reason, an oversized result is an error and is never truncated.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use axum::{Extension, Json, Router};
use futures_util::future::BoxFuture;
use tailwater_analytics_api::{
    Job, JobKind, JobState, SEARCH_LIMIT_MAX, SearchMode, SearchRequest, SearchResponse,
    SearchSort, StartPosition,
};
use tailwater_embeddings::normalize;
use tailwater_jobs::{JobDirectory, JobError, Peers, PlacedJob, Secrets};
use tailwater_security::Operation;
use tailwater_service::{Caller, Quota, QuotaPermit, ServiceError};
use tailwater_source::{RegistryClient, ScoredRecord, TopicSearch, TopicSnapshot, caller_registry};

use crate::disk::DiskBudget;
use crate::embedder::EmbedderLoader;
use crate::error::{Result, SearchError, invalid};
use crate::fetch::{fetch_records, render_hits};
use crate::index::TopicIndex;
use crate::job_type::index_spec;
use crate::query::QUERY_BYTES_MAX;
use crate::ranking::{Ranked, Ranker};
use crate::store::IndexStore;

/// The maximum number of concurrent searches. Further requests get status 503.
const SEARCHES_MAX: usize = 32;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// The lag, in offsets, from which a running index causes a warning. An index of a busy topic
/// always lags a little.
const LAG_WARNING_MIN: i64 = 1000;
/// Kafka's limit on the length of a topic's name.
const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Configuration of a [`SearchService`].
pub struct SearchConfig {
    /// The directory for indexes. It is created at first use.
    pub directory: PathBuf,
    /// The directory for downloaded models.
    pub models_directory: PathBuf,
    /// The schema registry, without authorization.
    pub registry: Option<RegistryClient>,
    /// The secrets that hold the API keys of embedding endpoints.
    pub secrets: Secrets,
    /// The jobs of all instances.
    pub jobs: JobDirectory,
    /// The other instances.
    pub peers: Arc<Peers>,
    /// Whether credentials may be sent to another host without TLS.
    pub allows_insecure: bool,
    /// Whether topics that are encrypted at rest may be indexed.
    pub indexes_encrypted_topics: bool,
}

/// The job type that maintains indexes, and the search over them.
pub struct SearchService {
    pub(crate) config: SearchConfig,
    pub(crate) store: Arc<IndexStore>,
    pub(crate) disk: Arc<DiskBudget>,
    pub(crate) embedders: EmbedderLoader,
    searches: Quota,
}

impl SearchService {
    /// Creates the service, without any I/O.
    #[must_use]
    pub fn new(config: SearchConfig) -> Arc<Self> {
        let store = Arc::new(IndexStore::new(config.directory.clone()));
        Arc::new(Self {
            disk: Arc::new(DiskBudget::new(Arc::clone(&store), config.jobs.clone())),
            store,
            embedders: EmbedderLoader::new(&config),
            searches: Quota::new(SEARCHES_MAX),
            config,
        })
    }

    /// Returns the route `POST /v1/search`.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/v1/search", post(handle_search))
            .with_state(Arc::clone(self))
    }

    /// Validates a request, and counts it against the limits on concurrent searches.
    fn admit(&self, caller: Caller, request: SearchRequest) -> Result<Search<'_>> {
        check_request(&request)?;
        let permit = self
            .searches
            .try_acquire(caller.principal())
            .ok_or(ServiceError::Busy("concurrent searches"))?;
        Ok(Search {
            service: self,
            caller,
            request,
            started: Instant::now(),
            permit: Arc::new(permit),
        })
    }
}

impl TopicSearch for SearchService {
    fn search(
        &self,
        caller: Caller,
        request: SearchRequest,
    ) -> BoxFuture<'_, Result<Vec<ScoredRecord>, Box<dyn Error + Send + Sync>>> {
        let search = async move { self.admit(caller, request)?.run().await };
        Box::pin(async move {
            let (_, records) = search.await?;
            Ok(records)
        })
    }
}

async fn handle_search(
    State(service): State<Arc<SearchService>>,
    Extension(caller): Extension<Caller>,
    body: Bytes,
) -> Result<Json<SearchResponse>> {
    let request = serde_json::from_slice(&body)
        .or_else(|error| invalid(format!("invalid search request: {error}")))?;
    let search = service.admit(caller, request)?;
    let (mut response, records) = search.run().await?;

    if !search.request.forwarded {
        let topic = search.request.topic.clone();
        let registry = caller_registry(service.config.registry.as_ref(), &search.caller);
        response = search
            .blocking(move || {
                render_hits(&mut response, records, &topic, registry).map(|()| response)
            })
            .await?;
    }
    response.elapsed_ms = search.started.elapsed().as_millis() as u64;
    Ok(Json(response))
}

fn check_request(request: &SearchRequest) -> Result<()> {
    let is_text = !request.mode.uses_vectors();
    let filter_bytes = request.filter.as_ref().map_or(0, String::len);

    if !(1..=TOPIC_NAME_BYTES_MAX).contains(&request.topic.len()) {
        invalid("a search needs the name of a topic")
    } else if request.query.len().max(filter_bytes) > QUERY_BYTES_MAX {
        invalid(format!("the query is longer than {QUERY_BYTES_MAX} bytes"))
    } else if request
        .limit
        .is_some_and(|limit| !(1..=SEARCH_LIMIT_MAX).contains(&limit))
    {
        invalid(format!(
            "the limit must be between 1 and {SEARCH_LIMIT_MAX}"
        ))
    } else if is_text && request.vector.is_some() {
        invalid("a vector needs the mode semantic or hybrid")
    } else if !is_text && request.sort == SearchSort::Newest {
        invalid("semantic and hybrid results can be sorted only by relevance")
    } else if request.mode == SearchMode::AnyWord && request.query.trim().is_empty() {
        invalid("a search for any word needs a query")
    } else if !is_text && request.vector.is_none() && request.query.trim().is_empty() {
        invalid("semantic and hybrid search need a query or a vector")
    } else {
        Ok(())
    }
}

/// A search in progress.
struct Search<'a> {
    service: &'a SearchService,
    caller: Caller,
    request: SearchRequest,
    started: Instant,
    permit: Arc<QuotaPermit>,
}

impl Search<'_> {
    /// Runs blocking work, which counts as a running search even after the client has left.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = Arc::clone(&self.permit);
        crate::blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }

    /// Returns a response whose hits have only positions, and the hits' records. A forwarded
    /// request gets no records, because the forwarding instance fetches them.
    async fn run(&self) -> Result<(SearchResponse, Vec<ScoredRecord>)> {
        let caller = &self.caller;
        let name = self.request.topic.as_str();
        let search = Box::pin(async {
            let operations = caller.topic_operations(&[name]).await?.concat();
            if !operations.contains(&Operation::Read) {
                caller.audit_denial("search", "topic", name);
                return Err(JobError::Forbidden(format!(
                    "to search, you need Read on topic {name}"
                ))
                .into());
            }

            let topic = TopicSnapshot::load(&mut *caller.client().await?, name).await?;
            let placed = match self.choose_index() {
                Ok(placed) => placed,
                // Refresh the list of jobs and retry. This instance may have just started, or
                // another instance may have just created the index.
                Err(_) => {
                    self.service.config.jobs.sync().await?;
                    self.choose_index()?
                }
            };

            let mut response = if placed.is_local {
                self.search_locally(&placed, &topic).await?
            } else {
                self.forward(&placed.job).await?
            };
            if self.request.index.is_none() && !self.is_own(&placed.job) {
                response.warnings.push(format!(
                    "used index {} of the administrator {}, because you have no suitable index \
                     and named none",
                    placed.job.spec.name, placed.job.owner
                ));
            }

            let records = if self.request.forwarded {
                Vec::new()
            } else {
                fetch_records(caller, &topic, &response.hits).await?
            };
            Ok((response, records))
        });

        tokio::time::timeout(SEARCH_TIMEOUT, search)
            .await
            .map_err(|_| SearchError::TimedOut)?
    }

    /// Returns the index that the request names, or else the best of those that support the request
    /// and that the caller can rely on.
    fn choose_index(&self) -> Result<PlacedJob> {
        let SearchRequest {
            topic,
            index,
            mode,
            vector,
            ..
        } = &self.request;
        let mut jobs = self.service.config.jobs.jobs(JobKind::Index);
        jobs.retain(|placed| {
            placed.job.spec.topic == *topic
                && index
                    .as_ref()
                    .is_none_or(|name| *name == placed.job.spec.name)
        });

        let supports_mode = |placed: &PlacedJob| {
            let vectors = index_spec(&placed.job.spec).vectors.as_ref();
            !mode.uses_vectors()
                || vectors.is_some_and(|vectors| vectors.model.is_some() || vector.is_some())
        };

        // Choose the index with the least drawbacks, which are listed from the most to the least
        // serious.
        let drawbacks = |placed: &PlacedJob| {
            (
                !self.is_own(&placed.job),
                placed.job.spec.start == StartPosition::Latest,
                placed.job.status.state != JobState::Running,
                !index_spec(&placed.job.spec).fields.is_empty(),
            )
        };

        let message = match index {
            Some(name) if jobs.is_empty() => format!("topic {topic} has no index {name}"),
            Some(name) => format!(
                "index {name} has no model; it supports text search, and search by vector if it \
                 has a vector field"
            ),
            None if !mode.uses_vectors() => format!(
                "topic {topic} has no search index; create one with `tailwater indexes create \
                 {topic} --topic {topic}`"
            ),
            None => format!(
                "topic {topic} has no index with a model; create one with `tailwater indexes \
                 create {topic}-semantic --topic {topic} --model \
                 sentence-transformers/all-MiniLM-L6-v2`"
            ),
        };
        jobs.retain(supports_mode);
        if jobs.is_empty() {
            return Err(JobError::NotFound(message).into());
        }

        let reliable = jobs
            .iter()
            .filter(|placed| index.is_some() || self.is_reliable(placed));
        let best = reliable.min_by_key(|placed| drawbacks(placed));
        best.cloned().ok_or_else(|| needs_name(topic, &jobs))
    }

    /// Returns whether an index may be used although the request does not name it. Any reader of the
    /// topic can create an index that omits records, so another user's index must be an
    /// administrator's, and must be kept up to date with all records and fields.
    fn is_reliable(&self, placed: &PlacedJob) -> bool {
        let job = &placed.job;
        let is_complete = job.spec.start == StartPosition::Earliest
            && index_spec(&job.spec).fields.is_empty()
            && !matches!(job.status.state, JobState::Paused | JobState::Failed);
        self.is_own(job) || (placed.by_administrator && is_complete)
    }

    /// Sends the request to the instance that runs the index's job.
    async fn forward(&self, job: &Job) -> Result<SearchResponse> {
        let name = &job.spec.name;
        let client = self
            .service
            .config
            .peers
            .client(job, &self.caller, self.request.forwarded)?;
        let request = SearchRequest {
            index: Some(name.clone()),
            forwarded: true,
            ..self.request.clone()
        };
        let mut response = self.blocking(move || Ok(client.search(&request)?)).await?;
        response.hits.truncate(SEARCH_LIMIT_MAX);
        Ok(response)
    }

    /// Searches an index on this instance's disk.
    async fn search_locally(
        &self,
        placed: &PlacedJob,
        topic: &TopicSnapshot,
    ) -> Result<SearchResponse> {
        let store = Arc::clone(&self.service.store);
        let id = placed.id;
        let job = &placed.job;
        let index = self
            .blocking(move || store.get(id))
            .await?
            .ok_or_else(|| not_built(job))?;

        // The index on disk may still be from an earlier topic of this name, or from earlier
        // settings.
        let commit = index.last_commit();
        if commit.identity.topic_id != topic.id || commit.identity.spec != *index_spec(&job.spec) {
            return Err(not_built(job));
        }

        // Measure how many offsets of the log are not indexed yet.
        let mut lag: i64 = 0;
        for (partition, log) in &topic.partitions {
            let next = commit.offsets.get(partition).copied().unwrap_or(log.start);
            lag = lag.saturating_add(log.end - next.clamp(log.start, log.end));
        }
        let is_first_build = commit.offsets.is_empty();

        // Rank the documents. An error from the index may mean that its files are corrupt.
        let mut request = self.request.clone();
        if request.mode.uses_vectors() {
            request.vector = Some(self.query_vector(&index, job).await?);
        }
        let searcher = index.searcher();
        let log_start = topic.start_offsets();
        let deadline = self.started + SEARCH_TIMEOUT;
        let result = self
            .blocking(move || {
                Ranker {
                    searcher,
                    commit: &commit,
                    deadline,
                }
                .search(&request, &log_start)
            })
            .await;
        if let Err(SearchError::Index(_) | SearchError::Corrupt(_) | SearchError::Panicked) = result
        {
            index.mark_suspect();
        }
        let Ranked { hits, total } = result?;

        // Tell the caller why the result may be incomplete.
        let mut warnings = Vec::new();
        let lag_warning_min = if is_first_build { 1 } else { LAG_WARNING_MIN };
        if job.status.state != JobState::Running || lag >= lag_warning_min {
            warnings.push(format!(
                "index {} is {lag} offsets behind the topic ({})",
                job.spec.name,
                describe_state(job)
            ));
        }
        warnings.extend(start_warning(job));
        warnings.extend(self.fields_warning(job));

        Ok(SearchResponse {
            index: job.spec.name.clone(),
            total,
            lag,
            warnings,
            elapsed_ms: 0,
            hits,
        })
    }

    /// Returns a warning if the index has only some fields, which a caller who does not own it may
    /// not know.
    fn fields_warning(&self, job: &Job) -> Option<String> {
        let fields = &index_spec(&job.spec).fields;
        if fields.is_empty() || self.is_own(job) {
            return None;
        }
        Some(format!(
            "index {} of {} has only the fields {}",
            job.spec.name,
            job.owner,
            fields.join(", ")
        ))
    }

    /// Returns whether the caller owns an index. Without authentication, every index counts as the
    /// caller's.
    fn is_own(&self, job: &Job) -> bool {
        self.caller.authorization().is_none()
            || job.owner.strip_prefix("User:") == Some(&self.caller.principal())
    }

    /// Returns the normalized vector to search for: the request's own, or the embedding of its
    /// query.
    async fn query_vector(&self, index: &TopicIndex, job: &Job) -> Result<Vec<f32>> {
        if let Some(vector) = &self.request.vector {
            return normalize(vector).map_or_else(
                || invalid("the vector must have finite numbers that are not all zero"),
                Ok,
            );
        }

        // Load the model if the index's job has not. It must be the model that made the stored
        // vectors.
        let load = || async {
            let owner = self.caller.principal();
            let embedder = self
                .service
                .embedders
                .load(index_spec(&job.spec), &owner, self.caller.priority())
                .await?;
            let is_same = embedder.as_ref().and_then(|embedder| embedder.digest())
                == index.last_commit().identity.model_digest;
            if is_same {
                Ok(embedder)
            } else {
                Err(not_built(job))
            }
        };
        let embedder = index
            .embedder
            .get_or_try_init(load)
            .await?
            .clone()
            .expect("the chosen index has a model");

        let text = self.request.query.clone();
        self.blocking(move || Ok(embedder.embed(&[&text])?.concat()))
            .await
    }
}

/// Returns the error for a search that could use only `others`, which the caller cannot rely on.
fn needs_name(topic: &str, others: &[PlacedJob]) -> SearchError {
    let describe = |placed: &PlacedJob| format!("{} of {}", placed.job.spec.name, placed.job.owner);
    let names = Vec::from_iter(others.iter().map(describe)).join(", ");
    JobError::NotFound(format!(
        "topic {topic} has no index of your own and no complete one of an administrator; create \
         one with `tailwater indexes create`, or name the index to use: {names}"
    ))
    .into()
}

fn start_warning(job: &Job) -> Option<String> {
    let name = &job.spec.name;
    (job.spec.start == StartPosition::Latest)
        .then(|| format!("index {name} was created with --start latest, and has no older records"))
}

fn not_built(job: &Job) -> SearchError {
    let advice = match job.status.state {
        JobState::Paused | JobState::Failed => "resume it",
        _ => "retry later",
    };
    SearchError::Unavailable(format!(
        "index {} is not ready ({}); {advice}",
        job.spec.name,
        describe_state(job)
    ))
}

fn describe_state(job: &Job) -> String {
    match &job.status.error {
        Some(error) => format!("{}: {error}", job.status.state),
        None => job.status.state.to_string(),
    }
}
