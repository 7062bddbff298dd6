//! A blocking HTTP client for the analytics service, which the command line and the console use.
//!
//! That service runs SQL queries and searches, and manages *jobs*: background tasks such as sinks
//! and materialized views. Each method is one request with a JSON response. A query instead streams
//! one JSON event per line, which [`QueryEvents`] reads.

use std::io::{BufRead, BufReader, Read as _};
use std::time::Duration;

use serde_json::json;
use tailwater_schema::rest::{RestClient, RestError, escape};
use tailwater_security::tls::{Keystore, Secret};
use ureq::http::Method;

use crate::{
    Job, JobKind, JobSpec, LineageEdge, LookupRequest, LookupResponse, QueryEvent, QueryFailure,
    QueryRequest, ResumeRequest, SearchRequest, SearchResponse, SqlPosition,
};

/// The size limit of one event of a query's response.
const EVENT_BYTES_MAX: u64 = 256 << 20;

/// A failure of an [`AnalyticsClient`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum AnalyticsError {
    /// The URL or the truststore cannot be used.
    #[error("invalid analytics service URL or truststore: {0}")]
    InvalidUrl(String),
    /// There was no response.
    #[error("cannot reach the analytics service: {0}")]
    Unreachable(String),
    /// The service responded with an error.
    #[error("{message}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The service's error code, or else the status.
        error_code: i32,
        /// The service's message.
        message: String,
        /// The position of the error in a query.
        position: Option<SqlPosition>,
    },
    /// The response is not what the API specifies.
    #[error("invalid response from the analytics service: {0}")]
    InvalidResponse(String),
    /// A query's response could not be read to its end.
    #[error("the result is incomplete: {0}")]
    Incomplete(String),
}

impl AnalyticsError {
    fn rejected(status: u16, failure: QueryFailure) -> Self {
        Self::Rejected {
            status,
            error_code: failure.error_code,
            message: failure.message,
            position: failure.position,
        }
    }
}

impl From<RestError> for AnalyticsError {
    fn from(error: RestError) -> Self {
        match error {
            RestError::InvalidUrl(reason) => Self::InvalidUrl(reason),
            RestError::Unreachable(reason) => Self::Unreachable(reason),
            RestError::InvalidResponse(reason) => Self::InvalidResponse(reason),
            RestError::Rejected(status, body) => {
                let failure = serde_json::from_slice(&body).unwrap_or_else(|_| QueryFailure {
                    error_code: status.as_u16().into(),
                    message: format!("HTTP status {status}"),
                    position: None,
                });
                Self::rejected(status.as_u16(), failure)
            }
        }
    }
}

type Result<T> = std::result::Result<T, AnalyticsError>;

/// A blocking client for queries, jobs and search. Clones share connections, and redirects are not
/// followed.
#[derive(Debug, Clone)]
pub struct AnalyticsClient {
    pub(crate) rest: RestClient,
}

impl AnalyticsClient {
    /// Creates a client without connecting. HTTPS trusts the certificates in `trust`, or else the
    /// system's CAs.
    ///
    /// # Errors
    /// The URL or the truststore is invalid.
    pub fn new(url: &str, trust: Option<&Keystore>) -> Result<Self> {
        Ok(Self {
            rest: RestClient::new(url, trust, "application/json")?,
        })
    }

    /// Returns a client that sends this `Authorization` header.
    #[must_use]
    pub fn with_authorization(&self, header: Option<Secret>) -> Self {
        let mut client = self.clone();
        client.rest.authorization = header;
        client
    }

    /// Returns a client with another time limit than 30 seconds for a request and its whole
    /// response.
    #[must_use]
    pub fn with_timeout(&self, timeout: Option<Duration>) -> Self {
        let mut client = self.clone();
        client.rest.timeout = timeout;
        client
    }

    /// Returns the topics that the user may query.
    pub fn tables(&self) -> Result<Vec<String>> {
        Ok(self.rest.call(Method::GET, "/v1/tables", String::new())?)
    }

    /// Starts a query, with [`QueryRequest::events`] set. Dropping the result cancels it.
    pub fn query(&self, request: &QueryRequest) -> Result<QueryEvents> {
        let body = json!(QueryRequest {
            events: true,
            ..request.clone()
        });
        let response = self
            .rest
            .send(Method::POST, "/v1/query", body.to_string())?;
        Ok(QueryEvents::new(BufReader::new(
            response.into_body().into_reader(),
        )))
    }

    /// Searches a topic's index.
    pub fn search(&self, request: &SearchRequest) -> Result<SearchResponse> {
        Ok(self
            .rest
            .call(Method::POST, "/v1/search", json!(request).to_string())?)
    }

    /// Returns rows of a view by their keys.
    pub fn lookup(&self, view: &str, request: &LookupRequest) -> Result<LookupResponse> {
        let path = job_path(JobKind::View, view) + "/lookup";
        Ok(self
            .rest
            .call(Method::POST, &path, json!(request).to_string())?)
    }

    /// Returns Flink SQL statements that compute a view.
    pub fn flink_sql(&self, view: &str) -> Result<Vec<String>> {
        Ok(self.rest.call(
            Method::GET,
            &(job_path(JobKind::View, view) + "/flink"),
            String::new(),
        )?)
    }

    /// Returns what leads to a topic and what depends on it, as far as the user may see.
    pub fn lineage(&self, topic: &str) -> Result<Vec<LineageEdge>> {
        Ok(self.rest.call(
            Method::GET,
            &format!("/v1/lineage/{}", escape(topic)),
            String::new(),
        )?)
    }

    /// Returns the jobs of one kind that the user may see.
    pub fn jobs(&self, kind: JobKind) -> Result<Vec<Job>> {
        let path = format!("/v1/{}", kind.plural());
        Ok(self.rest.call(Method::GET, &path, String::new())?)
    }

    /// Returns a job with its status.
    pub fn job(&self, kind: JobKind, name: &str) -> Result<Job> {
        Ok(self
            .rest
            .call(Method::GET, &job_path(kind, name), String::new())?)
    }

    /// Creates a job that the user owns.
    pub fn create_job(&self, spec: &JobSpec) -> Result<Job> {
        let path = format!("/v1/{}", spec.kind().plural());
        Ok(self
            .rest
            .call(Method::POST, &path, json!(spec).to_string())?)
    }

    /// Replaces a job's settings, which also restarts it if it has failed.
    pub fn alter_job(&self, spec: &JobSpec) -> Result<Job> {
        let path = job_path(spec.kind(), &spec.name);
        Ok(self
            .rest
            .call(Method::PUT, &path, json!(spec).to_string())?)
    }

    /// Pauses a job.
    pub fn pause_job(&self, kind: JobKind, name: &str) -> Result<Job> {
        let path = job_path(kind, name) + "/pause";
        Ok(self.rest.call(Method::POST, &path, String::new())?)
    }

    /// Restarts a paused or failed job.
    pub fn resume_job(&self, kind: JobKind, name: &str, request: ResumeRequest) -> Result<Job> {
        let path = job_path(kind, name) + "/resume";
        Ok(self
            .rest
            .call(Method::POST, &path, json!(request).to_string())?)
    }

    /// Deletes a job. A sink's table and a transform's outputs are kept. A view's topic is deleted.
    pub fn delete_job(&self, kind: JobKind, name: &str) -> Result<()> {
        self.rest
            .send(Method::DELETE, &job_path(kind, name), String::new())?;
        Ok(())
    }
}

fn job_path(kind: JobKind, name: &str) -> String {
    format!("/v1/{}/{}", kind.plural(), escape(name))
}

/// The events of a running query. The last item is [`QueryEvent::Done`] or an error, never
/// [`QueryEvent::Error`].
pub struct QueryEvents {
    body: Box<dyn BufRead + Send>,
    has_ended: bool,
    /// The size limit of one event. The default is 256 MiB.
    pub event_bytes_max: u64,
}

impl QueryEvents {
    fn new(body: impl BufRead + Send + 'static) -> Self {
        Self {
            body: Box::new(body),
            has_ended: false,
            event_bytes_max: EVENT_BYTES_MAX,
        }
    }

    /// Reads one line as an event. An error event becomes an `Err`.
    fn read(&mut self) -> Result<QueryEvent> {
        let mut line = Vec::new();
        let limit = self.event_bytes_max;
        let read = (&mut self.body).take(limit).read_until(b'\n', &mut line);
        read.map_err(|error| AnalyticsError::Incomplete(error.to_string()))?;
        if !line.ends_with(b"\n") {
            return Err(AnalyticsError::Incomplete(if line.len() as u64 == limit {
                format!("a batch of rows exceeds {limit} bytes")
            } else {
                "the service closed the connection".to_owned()
            }));
        }

        match serde_json::from_slice(&line) {
            Ok(QueryEvent::Error(failure)) => {
                // An error code is the HTTP status followed by two more digits.
                let status = u16::try_from(failure.error_code / 100).unwrap_or(500);
                Err(AnalyticsError::rejected(status, failure))
            }
            event => event.map_err(|error| AnalyticsError::InvalidResponse(error.to_string())),
        }
    }
}

impl Iterator for QueryEvents {
    type Item = Result<QueryEvent>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let event = self.read();
        self.has_ended = matches!(event, Ok(QueryEvent::Done(_)) | Err(_));
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_without_its_last_event_is_incomplete() {
        for body in ["", "{\"rows\":[[1]]}\n", "{\"rows\":[["] {
            let last = QueryEvents::new(body.as_bytes()).last();
            assert!(matches!(last, Some(Err(AnalyticsError::Incomplete(_)))));
        }
    }

    #[test]
    fn an_endless_event_is_rejected() {
        let mut events = QueryEvents::new(BufReader::new(std::io::repeat(b' ')));
        events.event_bytes_max = 100;
        let error = events.last().unwrap().unwrap_err();
        assert!(error.to_string().contains("exceeds 100 bytes"));
    }
}
