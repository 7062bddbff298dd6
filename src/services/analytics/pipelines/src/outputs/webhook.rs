//! The pipeline output that sends one HTTP `POST` for each record, in order and at least once.
//!
//! The body is the record's decoded value, and its key is in a header. [`Output::write`] reports a
//! record as rejected if the status blames the record, such as 422. After any other failure, the
//! same record is sent again.

use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::IgnoredAny;
use tailwater_analytics_api::WebhookOutput;
use tailwater_client::Record;
use tailwater_jobs::Secrets;
use tailwater_source::{RegistryClient, SourceError, ValueDecoder};
use ureq::http::StatusCode;
use uuid::Uuid;

use crate::http::{HttpClient, HttpSettings, read_url};
use crate::{Output, Result, Written};

/// The statuses that blame the record. Others, such as 401 and 404, would reject every record, so
/// they are retried.
const REJECTIONS: [u16; 4] = [400, 413, 422, 431];
/// An occasional failure is retried after these delays, before the job's own backoff applies.
const RETRY_DELAYS_MS: [u64; 2] = [50, 250];
const KEY_BYTES_MAX: usize = 2048;
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

pub(super) struct Webhook {
    url: String,
    client: HttpClient,
    values: ValueDecoder,
    id: Uuid,
}

impl Webhook {
    pub(super) fn new(
        spec: &WebhookOutput,
        secrets: &Secrets,
        registry: Option<RegistryClient>,
    ) -> Result<Self> {
        let url = read_url(spec.url.as_deref(), spec.url_secret.as_deref(), secrets)?;
        let settings = HttpSettings {
            url: &url,
            is_url_secret: spec.url_secret.is_some(),
            headers_secret: spec.headers_secret.as_deref(),
            ca_secret: spec.ca_secret.as_deref(),
            timeout_ms: spec.timeout_ms,
        };
        Ok(Self {
            client: HttpClient::new(&settings, secrets)?,
            url,
            values: ValueDecoder::new(registry),
            id: Uuid::nil(),
        })
    }

    /// Sends one request. Its `Idempotency-Key` is the same each time that the record is delivered.
    fn post(&self, record: &Record, body: &[u8]) -> Result<StatusCode, ureq::Error> {
        let is_json = serde_json::from_slice::<IgnoredAny>(body).is_ok();
        let mut request = self
            .client
            .agent
            .post(&self.url)
            .content_type(if is_json {
                "application/json"
            } else {
                "application/octet-stream"
            })
            .header("Idempotency-Key", format!("{}-{}", self.id, record.offset));

        if let Some(key) = &record.key {
            request = request.header(
                "Tailwater-Key",
                percent_encode(key, NON_ALPHANUMERIC).to_string(),
            );
        }
        if record.value.is_none() {
            request = request.header("Tailwater-Tombstone", "true");
        }

        let mut response = self.client.complete(request).send(body)?;
        // Read the body only so that the connection can be used again.
        let _ = response
            .body_mut()
            .with_config()
            .limit(RESPONSE_BYTES_MAX)
            .read_to_vec();
        Ok(response.status())
    }
}

impl Output for Webhook {
    fn start(&mut self, id: Uuid) -> Result<Option<i64>> {
        self.id = id;
        Ok(None)
    }

    fn write(&mut self, records: &[Record]) -> Result<Written> {
        let record = &records[0];
        if record
            .key
            .as_ref()
            .is_some_and(|key| key.len() > KEY_BYTES_MAX)
        {
            return Ok(Written::Rejected(format!(
                "its key exceeds the {KEY_BYTES_MAX} bytes that fit a header; remove it in a step"
            )));
        }
        let body = match self.values.value(record) {
            Err(SourceError::Undecodable(reason)) => return Ok(Written::Rejected(reason)),
            other => other?.map(|value| value.bytes).unwrap_or_default(),
        };

        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        loop {
            let is_occasional;
            let error = match self.post(record, &body) {
                Ok(status) if status.is_success() => return Ok(Written::Records(1)),
                Ok(status) if REJECTIONS.contains(&status.as_u16()) => {
                    return Ok(Written::Rejected(format!(
                        "the webhook responded with {status}"
                    )));
                }
                Ok(status) => {
                    is_occasional = status.is_server_error();
                    self.client.failed(status)
                }
                Err(error) => {
                    is_occasional = matches!(error, ureq::Error::Io(_));
                    self.client.failed(error)
                }
            };

            match delays_ms.next() {
                Some(delay_ms) if is_occasional => {
                    std::thread::sleep(Duration::from_millis(delay_ms))
                }
                _ => return Err(error),
            }
        }
    }
}
