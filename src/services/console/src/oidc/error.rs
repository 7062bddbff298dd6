//! The ways in which a request to the identity provider fails. The messages are shown on the
//! sign-in page and logged, so none includes a token or a secret.

use axum::http::StatusCode;
use tailwater_security::escape;

/// The length at which a text from the provider is cut off.
const QUOTE_BYTES_MAX: usize = 400;

/// The reason why the provider did not give the console what it asked for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OidcError {
    #[error("the request to {url} failed: {cause}{}", transport_advice(.cause))]
    Request {
        url: String,
        cause: Box<ureq::Error>,
    },
    #[error("{url} responded with HTTP status {status}")]
    Status { url: String, status: StatusCode },
    #[error("the response of {url} is invalid: {reason}")]
    Malformed { url: String, reason: String },
    #[error(
        "{0}. Check that the provider is running, and that `--console-oidc-issuer` is its issuer"
    )]
    Discovery(Box<OidcError>),
    #[error("the provider's issuer is `{0}`. Set `--console-oidc-issuer` to exactly that")]
    OtherIssuer(String),
    #[error("the provider's endpoint `{0}` does not use HTTPS. Correct the provider's public URL")]
    InsecureEndpoint(String),
    /// An error response of OAuth 2.0 (RFC 6749, sections 4.1.2.1 and 5.2).
    #[error(
        "the provider responded with `{code}`{description}{}",
        rejection_advice(code)
    )]
    Rejected { code: String, description: String },
    #[error("the provider's ID token is invalid: {0}")]
    IdToken(&'static str),
    #[error("the provider's token is larger than 16 KiB. Have it include fewer groups or claims")]
    TokenTooLarge,
    #[error("the provider's token has already expired. Check its clock and the console's")]
    TokenExpired,
    #[error("too many requests to the provider are in progress. Try again in a moment")]
    Busy,
}

impl OidcError {
    /// Creates the error for the provider's fields `error` and `error_description`.
    pub(super) fn rejected(code: &str, description: Option<&str>) -> Self {
        let description = description.map(|text| format!(" ({})", quote(text)));
        Self::Rejected {
            code: quote(code),
            description: description.unwrap_or_default(),
        }
    }

    /// Returns whether the provider no longer accepts the code or the refresh token, so that a
    /// retry cannot succeed.
    pub(super) fn is_invalid_grant(&self) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == "invalid_grant")
    }

    /// Returns the HTTP status of the page that reports this error.
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Rejected { .. } => StatusCode::UNAUTHORIZED,
            Self::Busy => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_GATEWAY,
        }
    }
}

/// Shortens and escapes a text from the provider, so that a message can include it.
pub(super) fn quote(text: &str) -> String {
    escape::one_line(&text[..text.floor_char_boundary(QUOTE_BYTES_MAX)])
}

fn transport_advice(cause: &ureq::Error) -> &'static str {
    // The TLS layer's error arrives as an I/O error, whose kind does not tell the reason.
    if cause.to_string().contains("UnknownIssuer") {
        ". For a private CA, set `--console-oidc-ca`"
    } else {
        ""
    }
}

fn rejection_advice(code: &str) -> &'static str {
    match code {
        "invalid_client" | "unauthorized_client" => {
            ". Check `--console-oidc-client-id` and `--console-oidc-client-secret`"
        }
        "invalid_scope" => ". Check `--console-oidc-scopes`",
        "invalid_target" => ". Check `--console-oidc-parameters`",
        _ => "",
    }
}
