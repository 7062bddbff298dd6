//! The HTTP client under `object_store`, which limits the size of responses and removes the text of
//! error responses.
//!
//! Without it, `object_store` would buffer responses of any size, and copy error responses into its
//! messages. An error response can echo the request's session token.

use std::io;

use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::StatusCode;
use reqwest::header::RANGE;

use crate::renewal::AnnouncedExpiry;

/// The maximum size of a response other than a requested range of an object. A larger one fails the
/// request.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The maximum length of a provider's error code.
const CODE_CHARS_MAX: usize = 64;

/// The factory of [`BoundedClient`]s.
#[derive(Debug, Default)]
pub(crate) struct BoundedConnector {
    /// The receiver of the successful responses, if the clients request credentials.
    pub(crate) announced_expiry: Option<AnnouncedExpiry>,
}

impl HttpConnector for BoundedConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // Make ring the process's default rustls crypto provider, which reqwest uses. This fails
        // only if there already is a default.
        #[allow(
            deprecated,
            reason = "ring has no post-quantum algorithms, but builds without cmake"
        )]
        let _installed = rustls::crypto::ring::default_provider().install_default();
        Ok(HttpClient::new(BoundedClient {
            client: ReqwestConnector::default().connect(options)?,
            announced_expiry: self.announced_expiry.clone(),
        }))
    }
}

/// A client that limits the size of responses, and reduces an error response to its code in
/// brackets.
#[derive(Debug)]
struct BoundedClient {
    client: HttpClient,
    announced_expiry: Option<AnnouncedExpiry>,
}

impl HttpService for BoundedClient {
    // This is the signature that `async_trait` generates.
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let is_ranged = request.headers().contains_key(RANGE);
            let response = self.client.execute(request).await?;
            if is_ranged && response.status() == StatusCode::PARTIAL_CONTENT {
                // Stream a requested range without a limit here. Its reader stops at the announced
                // length.
                return Ok(response);
            }

            // Buffer any other response, up to the limit.
            let (head, body) = response.into_parts();
            let mut chunks = body.bytes_stream();
            let mut body = Vec::new();
            while let Some(chunk) = chunks.try_next().await? {
                if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                    let error = io::Error::other(format!(
                        "the response exceeds {RESPONSE_BYTES_MAX} bytes"
                    ));
                    return Err(HttpError::new(HttpErrorKind::Decode, error));
                }
                body.extend_from_slice(&chunk);
            }

            // Replace an error's body by its code, as in `[NoSuchBucket]`. The `error` module later
            // finds the code in the message of `object_store`.
            if !head.status.is_success() {
                body = format!("[{}]", error_code(&String::from_utf8_lossy(&body))).into_bytes();
            } else if let Some(expiry) = &self.announced_expiry {
                expiry.observe(&String::from_utf8_lossy(&body));
            }
            Ok(HttpResponse::from_parts(head, body.into()))
        })
    }
}

/// Extracts the code from a provider's XML error, or from an OAuth error (RFC 6749, section 5.2).
fn error_code(body: &str) -> String {
    let (_, rest) = body
        .split_once("<Code>")
        .or_else(|| body.split_once("\"error\":"))
        .unwrap_or_default();
    let chars = rest.trim_start_matches([' ', '"']).chars();
    chars
        .take_while(|c| c.is_ascii_alphanumeric() || *c == '_')
        .take(CODE_CHARS_MAX)
        .collect()
}
