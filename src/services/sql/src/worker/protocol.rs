//! The messages between the service and a worker.
//!
//! The service sends a [`WorkerSetup`], and until [`WorkerMessage::Done`] only the replies to the worker's requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tailwater_analytics_api::{QueryRequest, QueryStatistics, SearchRequest};
use tailwater_client::{Header, SaslCredentials};
use tailwater_security::Scram;
use tailwater_security::tls::Secret;
use tailwater_source::{Record, ScoredRecord};

use crate::error::QueryResult;
use crate::postgres::StatementTask;
use crate::type_cache::EncodedTypes;

/// The work of one worker.
#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    /// Outputs the body of an HTTP response, as `ByteBuf`s.
    Query(QueryRequest),
    /// Outputs a `TableDescription`.
    DescribeTable(String),
    /// Outputs the types of the parameters and the fields of the result.
    DescribeStatement(StatementTask),
    /// Outputs `ResultPart`s.
    ExecuteStatement(StatementTask),
}

/// Everything that a worker needs. It has the caller's credentials, and therefore does not implement `Debug`.
#[derive(Serialize, Deserialize)]
pub(crate) struct WorkerSetup {
    pub(crate) task: Task,
    /// [`WorkerCommand::settings`](super::WorkerCommand::settings).
    pub(crate) settings: String,
    pub(crate) brokers: Vec<String>,
    pub(crate) user: String,
    pub(crate) credentials: Option<Credentials>,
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
    StoreTypes(String, EncodedTypes),
    Done {
        statistics: QueryStatistics,
        outcome: QueryResult<()>,
        is_idle: bool,
    },
}

/// The serializable form of a caller's [`SaslCredentials`].
#[derive(Serialize, Deserialize)]
pub(crate) enum Credentials {
    Scram {
        mechanism: String,
        user: String,
        password: String,
        by_token: bool,
    },
    Plain(String, String),
    Bearer(String),
}

impl From<SaslCredentials> for Credentials {
    fn from(credentials: SaslCredentials) -> Self {
        match credentials {
            SaslCredentials::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => Self::Scram {
                mechanism: mechanism.name().to_owned(),
                user,
                password: password.0,
                by_token,
            },
            SaslCredentials::Plain { user, password } => Self::Plain(user, password.0),
            SaslCredentials::OAuthBearer(token) => Self::Bearer(token.0),
            SaslCredentials::SaltedScram { .. } => {
                unreachable!("callers log in with a password or a token")
            }
        }
    }
}

impl From<Credentials> for SaslCredentials {
    fn from(credentials: Credentials) -> Self {
        match credentials {
            Credentials::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => Self::Scram {
                mechanism: Scram::from_name(&mechanism).expect("it is the name of a mechanism"),
                user,
                password: Secret(password),
                by_token,
            },
            Credentials::Plain(user, password) => Self::Plain {
                user,
                password: Secret(password),
            },
            Credentials::Bearer(token) => Self::OAuthBearer(Secret(token)),
        }
    }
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
