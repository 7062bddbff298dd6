//! The pipeline source that requests a URL at intervals. Each response becomes a record.
//!
//! With a *cursor*, the source follows pages: it takes a value from each response and puts it in
//! place of `{cursor}` in the next URL. The last page has no new cursor, so it is requested again,
//! and makes a record only when it has changed.

use std::io::Read as _;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_analytics_api::{HttpSource, setting_text};
use tailwater_client::Record;
use tailwater_jobs::Secrets;
use tailwater_service::now_ms;

use super::{VALUE_BYTES_MAX, fingerprint};
use crate::http::{HttpClient, HttpSettings, read_url};
use crate::{Item, Result, Source, invalid};

const PLACEHOLDER: &str = "{cursor}";
const CURSOR_BYTES_MAX: usize = 4096;
const INTERVAL_MS: u64 = 60_000;
const INTERVAL_MS_MIN: u64 = 100;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Position {
    cursor: String,
    /// The time of the last response in Unix milliseconds, so that a restart causes no extra
    /// request.
    polled_ms: u64,
    /// A hash of that response, if the source has a cursor.
    page: String,
}

pub(super) struct HttpPoller {
    spec: HttpSource,
    url: String,
    client: HttpClient,
    position: Position,
    /// The position after the item that was just read.
    next: Position,
}

impl HttpPoller {
    pub(super) fn new(spec: &HttpSource, secrets: &Secrets, position: Position) -> Result<Self> {
        let url = read_url(spec.url.as_deref(), spec.url_secret.as_deref(), secrets)?;
        let (address, query) = url.split_once('?').unwrap_or((&url, ""));
        if address.contains(PLACEHOLDER)
            || query.contains(PLACEHOLDER) != spec.cursor.is_some()
            || spec
                .cursor
                .as_ref()
                .is_some_and(|pointer| !pointer.starts_with('/'))
        {
            return invalid(format!(
                "a cursor needs both a JSON pointer in `cursor`, such as /next, and {PLACEHOLDER} \
                 in the URL's query"
            ));
        } else if spec
            .interval_ms
            .is_some_and(|interval_ms| interval_ms < INTERVAL_MS_MIN)
        {
            return invalid(format!("`interval_ms` must be at least {INTERVAL_MS_MIN}"));
        }

        let settings = HttpSettings {
            url: &url.replace(PLACEHOLDER, ""),
            is_url_secret: spec.url_secret.is_some(),
            headers_secret: spec.headers_secret.as_deref(),
            ca_secret: spec.ca_secret.as_deref(),
            timeout_ms: spec.timeout_ms,
        };
        Ok(Self {
            spec: spec.clone(),
            client: HttpClient::new(&settings, secrets)?,
            url,
            position,
            next: Position::default(),
        })
    }

    /// Returns the body of a response, up to one byte beyond the limit.
    fn get(&self) -> Result<Vec<u8>> {
        let client = &self.client;
        let cursor = utf8_percent_encode(&self.position.cursor, NON_ALPHANUMERIC).to_string();
        let url = self.url.replace(PLACEHOLDER, &cursor);
        let request = client.complete(client.agent.get(url));
        let response = request.call().map_err(|error| client.failed(error))?;
        if !response.status().is_success() {
            return Err(client.failed(response.status()));
        }

        let mut body = Vec::new();
        let mut reader = response
            .into_body()
            .into_reader()
            .take(VALUE_BYTES_MAX as u64 + 1);
        reader
            .read_to_end(&mut body)
            .map_err(|error| client.failed(error))?;
        Ok(body)
    }
}

/// The reason why a response has no usable cursor.
#[derive(Debug, thiserror::Error)]
enum CursorError {
    #[error("the response is not JSON: {0}")]
    NotJson(serde_json::Error),
    #[error("its cursor exceeds {CURSOR_BYTES_MAX} bytes")]
    TooLong,
}

/// Returns the next cursor, or `None` on the last page.
fn find_cursor(body: &[u8], pointer: &str) -> Result<Option<String>, CursorError> {
    let json: Value = serde_json::from_slice(body).map_err(CursorError::NotJson)?;
    match json
        .pointer(pointer)
        .filter(|cursor| !cursor.is_null() && **cursor != "")
        .map(setting_text)
    {
        Some(cursor) if cursor.len() > CURSOR_BYTES_MAX => Err(CursorError::TooLong),
        cursor => Ok(cursor),
    }
}

impl Source for HttpPoller {
    fn read(&mut self) -> Result<Option<Item>> {
        let interval_ms = self.spec.interval_ms.unwrap_or(INTERVAL_MS);
        if now_ms().abs_diff(self.position.polled_ms) < interval_ms {
            return Ok(None);
        }
        let body = self.get()?;
        self.next = Position {
            polled_ms: now_ms(),
            ..self.position.clone()
        };

        if body.len() > VALUE_BYTES_MAX {
            let reason = format!("the response exceeds {VALUE_BYTES_MAX} bytes");
            // A page cannot be skipped, because it has the cursor of the next one.
            if self.spec.cursor.is_some() {
                return Err(self.client.failed(reason));
            }
            return Ok(Some(Item::Rejected(reason)));
        }

        // An empty response makes no record, and neither does the same page again.
        let mut is_new = !body.is_empty();
        if is_new && let Some(pointer) = &self.spec.cursor {
            let cursor =
                find_cursor(&body, pointer).map_err(|reason| self.client.failed(reason))?;
            if let Some(cursor) = cursor {
                self.next.cursor = cursor;
            }
            self.next.page = fingerprint(&body);
            is_new = self.next.page != self.position.page;
        }
        if !is_new {
            self.advance();
            return Ok(None);
        }
        Ok(Some(Item::Record(Record::new(body))))
    }

    fn advance(&mut self) {
        self.position = std::mem::take(&mut self.next);
    }

    fn position(&mut self) -> Value {
        json!(self.position)
    }

    fn warning(&self) -> Option<String> {
        let pointer = self.spec.cursor.as_ref()?;
        (self.position.cursor.is_empty() && !self.position.page.is_empty())
            .then(|| format!("no response has had a cursor at {pointer}"))
    }
}
