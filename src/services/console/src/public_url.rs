//! The URL at which browsers open the console, which differs from its listener's address behind a
//! reverse proxy.
//!
//! The URL is configured, and never derived from `Host` or `X-Forwarded-*` headers. Redirects and
//! cookies are therefore right behind any chain of proxies, and a client cannot influence them.

use std::fmt;
use std::str::FromStr;

use axum::http::Uri;
use serde::{Deserialize, Serialize};

/// The console's URL in the browser, such as `https://tools.example/kafka`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PublicUrl {
    origin: String,
    host: String,
    base_path: String,
}

/// The reason why a text is not a [`PublicUrl`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublicUrlError {
    /// The text is not an absolute HTTP URL, or has parts besides a host, a port and a path.
    #[error(
        "expected a URL such as https://tools.example/kafka, without credentials, a query or a \
         fragment"
    )]
    Url,
    /// Browsers or proxies might rewrite the path.
    #[error("each segment of the path must consist of letters, digits and - . _ ~")]
    Path,
}

impl PublicUrl {
    /// Returns the scheme, host and port, spelled as in a browser's `Origin` header.
    pub(crate) fn origin(&self) -> &str {
        &self.origin
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Returns the path without a trailing slash, so it is empty at the root.
    pub(crate) fn base_path(&self) -> &str {
        &self.base_path
    }

    pub(crate) fn is_https(&self) -> bool {
        self.origin.starts_with("https:")
    }

    /// Returns a request's URI without the base path, or `None` if it does not begin with it.
    pub(crate) fn strip_base_path(&self, uri: &Uri) -> Option<Uri> {
        let target = uri.path_and_query()?.as_str();
        let rest = target.strip_prefix(&self.base_path)?;
        match rest.chars().next() {
            Some('/') => rest.parse().ok(),
            Some('?') | None => format!("/{rest}").parse().ok(),
            Some(_) => None,
        }
    }
}

impl FromStr for PublicUrl {
    type Err = PublicUrlError;

    fn from_str(text: &str) -> Result<Self, PublicUrlError> {
        let uri: Uri = text.parse().map_err(|_| PublicUrlError::Url)?;
        let scheme = uri.scheme_str().unwrap_or_default();
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return Err(PublicUrlError::Url),
        };

        // The authority must be a host and at most a valid port.
        let host = uri.host().unwrap_or_default();
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let has_invalid_port = uri.port().is_none() && authority != host;
        if host.is_empty() || has_invalid_port || text.contains(['@', '?', '#']) {
            return Err(PublicUrlError::Url);
        }

        let base_path = uri.path().trim_end_matches('/');
        if !base_path.split('/').skip(1).all(is_plain_segment) {
            return Err(PublicUrlError::Path);
        }

        let host = host.to_ascii_lowercase();
        let origin = match uri.port_u16() {
            Some(port) if port != default_port => format!("{scheme}://{host}:{port}"),
            _ => format!("{scheme}://{host}"),
        };
        Ok(Self {
            origin,
            host,
            base_path: base_path.to_owned(),
        })
    }
}

fn is_plain_segment(segment: &str) -> bool {
    let is_unreserved = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    !matches!(segment, "" | "." | "..") && segment.chars().all(is_unreserved)
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin, self.base_path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spells_the_url_as_a_browser_does() {
        for (text, expected) in [
            (
                "https://Tools.Example:443/a/b/",
                "https://tools.example/a/b",
            ),
            ("http://[::1]:8080", "http://[::1]:8080"),
            ("http://a:443/", "http://a:443"),
        ] {
            assert_eq!(text.parse::<PublicUrl>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn rejects_what_cannot_be_a_base() {
        let error = |text: &str| text.parse::<PublicUrl>().unwrap_err();
        for text in [
            "/kafka",
            "a:1",
            "ftp://a",
            "https://u@a",
            "https://a?b",
            "https://a:99999",
        ] {
            assert_eq!(error(text), PublicUrlError::Url, "{text}");
        }
        for text in [
            "https://a//b",
            "https://a/..",
            "https://a/b;c",
            "https://a/%62",
        ] {
            assert_eq!(error(text), PublicUrlError::Path, "{text}");
        }
    }

    #[test]
    fn strips_only_whole_segments() {
        let url: PublicUrl = "https://a/top".parse().unwrap();
        let strip = |target: &str| Some(url.strip_base_path(&target.parse().unwrap())?.to_string());
        assert_eq!(strip("/top").unwrap(), "/");
        assert_eq!(strip("/top?last=60").unwrap(), "/?last=60");
        assert_eq!(strip("/top/topic?name=a").unwrap(), "/topic?name=a");
        assert_eq!(strip("/topics"), None);
    }
}
