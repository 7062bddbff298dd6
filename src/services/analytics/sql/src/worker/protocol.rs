//! The messages between the SQL service and a worker, the child process that runs a query.
//!
//! The service starts a query by sending a [`WorkerSetup`]. The worker then sends
//! [`WorkerMessage`]s, of which the last is [`WorkerMessage::Done`]. In between, the service sends
//! only the replies to the worker's requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tailwater_analytics_api::{JobSpec, QueryRequest, QueryStatistics, SearchRequest, ViewSpec};
use tailwater_client::Header;
use tailwater_jobs::WorkerLogin;
use tailwater_source::{Record, ScoredRecord};

use crate::error::QueryResult;
use crate::postgres::StatementTask;
use crate::type_cache::EncodedTypes;
use crate::views::final_lookup::FinalLookup;
use crate::views::{StoredTable, ViewPlan};

/// The work of one worker.
#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    /// Outputs the body of an HTTP response, as `ByteBuf`s.
    Query(QueryRequest),
    /// Outputs a `TableDescription`.
    DescribeTable(String),
    /// Outputs a `StatementDescription`.
    DescribeStatement(StatementTask),
    /// Outputs `ResultPart`s.
    ExecuteStatement(StatementTask),
    /// Outputs the `ViewPlan` of a query, which may replace a view's earlier plan.
    PlanView(ViewSpec, Option<Box<ViewPlan>>),
    /// Outputs nothing, and fails if a view with this plan could not read the named view once that
    /// has these columns.
    CheckDependant {
        dependant: Box<ViewPlan>,
        view: String,
        table: Box<StoredTable>,
    },
    /// Outputs the rows of a lookup, as the text of a JSON array.
    LookUpFinalRows(Box<FinalLookup>),
    /// Outputs the Flink statements of a view.
    ExportView(Box<JobSpec>, Box<ViewPlan>),
}

/// Everything that a worker needs. It has the caller's credentials, and therefore does not
/// implement `Debug`.
#[derive(Serialize, Deserialize)]
pub(crate) struct WorkerSetup {
    pub(crate) task: Task,
    pub(crate) login: WorkerLogin,
    pub(crate) user: String,
    pub(crate) skips_invalid: bool,
    pub(crate) threads: usize,
    pub(crate) memory_bytes: usize,
}

/// A message from a worker whose task outputs `T`.
#[derive(Serialize, Deserialize)]
pub(crate) enum WorkerMessage<T = ()> {
    Output(T),
    Progress(QueryStatistics),
    /// The reply is a `QueryResult<Vec<String>>`.
    ListTables,
    /// The reply is a `QueryResult<Vec<SearchHit>>`.
    Search(Box<SearchRequest>),
    /// The reply is a `QueryResult<EncodedTypes>` for the topic with this key.
    LoadTypes(String),
    /// Caches the column types that the query has found for the topic with this key. It has no
    /// reply.
    StoreTypes(String, EncodedTypes),
    /// The reply is a `QueryResult<Option<StoredTable>>`: the columns of the view that owns the
    /// topic with this ID.
    FindView(uuid::Uuid),
    Done {
        statistics: QueryStatistics,
        outcome: QueryResult<()>,
        /// Whether all tasks of the query have ended, so that the worker can run another.
        is_idle: bool,
    },
}

/// The serializable form of a [`ScoredRecord`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SearchHit {
    partition: i32,
    score: f32,
    offset: i64,
    timestamp: i64,
    key: Option<ByteBuf>,
    value: Option<ByteBuf>,
    headers: Vec<(ByteBuf, Option<ByteBuf>)>,
}

impl From<ScoredRecord> for SearchHit {
    fn from(
        ScoredRecord {
            partition,
            score,
            record,
        }: ScoredRecord,
    ) -> Self {
        let header = |header: Header| (ByteBuf::from(header.key), header.value.map(ByteBuf::from));
        Self {
            partition,
            score,
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(ByteBuf::from),
            value: record.value.map(ByteBuf::from),
            headers: record.headers.into_iter().map(header).collect(),
        }
    }
}

impl From<SearchHit> for ScoredRecord {
    fn from(hit: SearchHit) -> Self {
        let headers = hit.headers.into_iter().map(|(key, value)| Header {
            key: Bytes::from_owner(key),
            value: value.map(Bytes::from_owner),
        });
        let record = Record {
            offset: hit.offset,
            timestamp: hit.timestamp,
            key: hit.key.map(Bytes::from_owner),
            value: hit.value.map(Bytes::from_owner),
            headers: headers.collect(),
        };
        Self {
            partition: hit.partition,
            score: hit.score,
            record,
        }
    }
}
