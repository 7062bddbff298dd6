//! A client of OpenAI's embeddings API, which Ollama, vLLM and others also implement.
//!
//! A search index with a remote model calls [`EmbeddingEndpoint::embed`] to turn a batch of texts
//! into vectors. The errors tell a rejected input apart from an outage, and never contain the API
//! key.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tailwater_security::tls::Secret;

use crate::{EmbeddingError, normalize, truncate};

const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
const ERROR_BYTES_MAX: u64 = 16 << 10;

/// A model behind an OpenAI-compatible API.
#[derive(Debug)]
pub struct EmbeddingEndpoint {
    agent: ureq::Agent,
    url: String,
    model: String,
}

#[derive(Deserialize)]
struct EmbeddingList {
    data: Vec<Embedding>,
}

#[derive(Deserialize)]
struct Embedding {
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

impl EmbeddingEndpoint {
    /// Creates a client for a base URL such as `https://api.openai.com/v1`.
    ///
    /// # Errors
    /// Fails if the URL is invalid or could contain credentials.
    pub fn new(base_url: &str, model: &str) -> Result<Self, EmbeddingError> {
        let is_http = base_url
            .parse::<ureq::http::Uri>()
            .is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        if !is_http || base_url.contains(['@', '?', '#']) {
            let message =
                "the endpoint must be an http:// or https:// URL without a user name or a query";
            return Err(EmbeddingError::InvalidModel(message.to_owned()));
        }
        Ok(Self {
            agent: tailwater_security::http::agent(TIMEOUT, false, None)
                .map_err(|error| EmbeddingError::Unavailable(error.to_string()))?,
            url: format!(
                "{}/embeddings",
                base_url
                    .trim_end_matches('/')
                    .trim_end_matches("/embeddings")
            ),
            model: model.to_owned(),
        })
    }

    /// Returns a vector of length 1 for each text, with one request.
    ///
    /// # Errors
    /// [`EmbeddingError::Rejected`] for status 400, 413 and 422, and otherwise
    /// [`EmbeddingError::Unavailable`].
    pub fn embed(
        &self,
        texts: &[&str],
        api_key: Option<&Secret>,
    ) -> Result<Vec<Vec<f32>>, EmbeddingError> {
        let failed = |reason: &dyn std::fmt::Display| {
            EmbeddingError::Unavailable(format!(
                "cannot get embeddings from {}: {reason}",
                self.url
            ))
        };

        let mut request = self
            .agent
            .post(&self.url)
            .config()
            .max_redirects(0)
            .build()
            .content_type("application/json");
        if let Some(key) = api_key {
            request = request.header("Authorization", format!("Bearer {}", key.0));
        }

        let input: Vec<_> = texts.iter().map(|text| truncate(text)).collect();
        let body = json!({"model": self.model, "input": input});
        let mut response = request
            .send(body.to_string())
            .map_err(|error| failed(&error))?;

        // A rejection may be caused by one of the texts, so report the endpoint's reason, without
        // the API key.
        let status = response.status();
        let body = response.body_mut().with_config();
        match status.as_u16() {
            200 => {}
            400 | 413 | 422 => {
                let body = body
                    .limit(ERROR_BYTES_MAX)
                    .read_to_vec()
                    .unwrap_or_default();
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                let reason = body["error"]["message"]
                    .as_str()
                    .unwrap_or("no reason given");
                let reason =
                    api_key.map_or_else(|| reason.to_owned(), |key| reason.replace(&key.0, "***"));
                return Err(EmbeddingError::Rejected(format!(
                    "{} responded with {status}: {reason:.200}",
                    self.url
                )));
            }
            // Report only the status. The body of an authentication error can contain a part of the
            // key.
            _ => return Err(failed(&status)),
        }

        let body = body
            .limit(RESPONSE_BYTES_MAX)
            .read_to_vec()
            .map_err(|error| failed(&error))?;
        parse(&body, texts.len())
            .ok_or_else(|| failed(&"the response does not have one valid vector for each text"))
    }
}

/// Returns the normalized vectors in the order of the texts, or `None` unless there is exactly one
/// valid vector for each of `count` texts.
fn parse(body: &[u8], count: usize) -> Option<Vec<Vec<f32>>> {
    let EmbeddingList { mut data } = serde_json::from_slice(body).ok()?;
    data.sort_by_key(|item| item.index);
    if !data.iter().map(|item| item.index).eq(0..count) {
        return None;
    }
    data.iter().map(|item| normalize(&item.embedding)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_needs_one_valid_vector_for_each_text() {
        let body =
            br#"{"data": [{"index": 1, "embedding": [0, 2]}, {"index": 0, "embedding": [3, 4]}]}"#;
        assert_eq!(parse(body, 2).unwrap(), [[0.6, 0.8], [0.0, 1.0]]);
        assert_eq!(parse(body, 3), None);
        assert_eq!(parse(br#"{"data": [{"embedding": [0, 0]}]}"#, 1), None);
        assert_eq!(parse(br#"{"data": [{"embedding": [1e300]}]}"#, 1), None);
    }
}
