//! HTTP requests to local servers. Connections are reused, and an error status is an error.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use ureq::http::Request;
use ureq::{Agent, Body};

static AGENT: LazyLock<Agent> = LazyLock::new(|| {
    let config = Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false);
    config
        .timeout_global(Some(Duration::from_secs(300)))
        .build()
        .into()
});

/// Sends a request, and returns the unread body of its response.
pub(crate) fn send(method: &str, url: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Body> {
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }

    // Only a POST has a body.
    let response = match method {
        "POST" => AGENT.run(request.body(body)?),
        _ => AGENT.run(request.body(())?),
    };
    let (head, mut body) = response
        .with_context(|| format!("{method} {url} failed"))?
        .into_parts();

    if !head.status.is_success() {
        bail!(
            "{method} {url} returned {}: {}",
            head.status,
            body.read_to_string()?
        );
    }
    Ok(body)
}

/// Returns the text at `url`.
pub(crate) fn get(url: &str) -> Result<String> {
    let body = send("GET", url, &[], &[])?;
    Ok(std::io::read_to_string(body.into_reader())?)
}

/// Downloads and discards `url`, and returns its size in bytes.
pub(crate) fn download(url: &str) -> Result<u64> {
    let body = send("GET", url, &[], &[])?.into_reader();
    let mut body = std::io::BufReader::with_capacity(256 << 10, body);
    Ok(std::io::copy(&mut body, &mut std::io::sink())?)
}

/// Posts JSON and returns the JSON response.
pub(crate) fn post(url: &str, body: &Value) -> Result<Value> {
    let headers = [("Content-Type", "application/json")];
    let mut response = send("POST", url, &headers, body.to_string().as_bytes())?;
    Ok(serde_json::from_slice(&response.read_to_vec()?)?)
}

/// Sums the series on a `/metrics` page that have the name and leading labels `prefix`. Fails if no
/// series matches, so that a missing metric does not look like zero.
pub(crate) fn metric_sum(page: &str, prefix: &str) -> Result<f64> {
    page.lines()
        .filter_map(|line| line.strip_prefix(prefix))
        .filter(|rest| rest.starts_with(['{', ',', '}', ' ']))
        .filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok())
        .reduce(|sum, value| sum + value)
        .with_context(|| format!("/metrics has no {prefix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_summed_over_labels_and_must_exist() {
        let page = "# TYPE a counter\na{shard=\"0\"} 2\na{shard=\"1\"} 3\nab 7\n";
        assert_eq!(metric_sum(page, "a").ok(), Some(5.0));
        assert_eq!(metric_sum(page, "a{shard=\"1\"").ok(), Some(3.0));
        assert_eq!(metric_sum(page, "ab").ok(), Some(7.0));
        assert!(metric_sum(page, "b").is_err());
    }
}
