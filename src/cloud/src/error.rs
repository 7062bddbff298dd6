//! Defines the crate's error type, and maps the errors of the `object_store` crate to the kinds
//! that the broker acts on, such as "already exists" and "denied".
//!
//! `object_store` exposes a failed request's HTTP status and the provider's error code only in its
//! message. [`classify`] therefore formats the error with [`describe`], and searches that text.

use std::error::Error;

use tailwater_shards_api::object_store::{ObjectError, ObjectErrorKind};

/// The maximum length of an error's description, in characters.
const DETAIL_CHARS_MAX: usize = 1000;

/// Text fragments that identify a failure to obtain credentials, such as from an instance metadata
/// service. `object_store` has no error variant for that.
const CREDENTIAL_FAILURES: [&str; 5] = [
    "/latest/api/token",
    "/latest/meta-data/iam/",
    "http://169.254.170.",
    "performing token request",
    "InvalidIdentityToken",
];

/// The error codes with which providers report that a bucket does not exist.
const NO_BUCKET_CODES: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];

/// The reason why a store could not be opened. No message contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The URL is malformed.
    #[error(
        "expected s3://, gs:// or az:// and then BUCKET/PREFIX, without credentials, a port or a \
         query"
    )]
    InvalidUrl,
    /// An environment variable has an unusable value.
    #[error("invalid environment variable {name}: {reason}")]
    InvalidVariable {
        /// The variable's name.
        name: String,
        /// The reason why its value is invalid.
        reason: VariableError,
    },
    /// The provider's settings or credential files are incomplete or invalid.
    #[error("cannot configure the bucket's client: {0}")]
    Client(String),
    /// The store's threads could not be started.
    #[error("cannot start the threads for remote storage: {0}")]
    Threads(#[from] std::io::Error),
}

/// The reason why an environment variable's value is unusable. It never contains the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VariableError {
    /// An endpoint is not a plain URL.
    #[error("expected an http:// or https:// URL without credentials or a query")]
    InvalidUrl,
    /// The bucket's endpoint lacks TLS, which has not been allowed.
    #[error(
        "an endpoint without TLS requires AWS_ALLOW_HTTP, AZURE_ALLOW_HTTP or \
         GOOGLE_ALLOW_HTTP to be true"
    )]
    HttpNotAllowed,
    /// A value that becomes part of a URL has other characters.
    #[error("expected only letters, digits, hyphens, dots and underscores")]
    InvalidName,
    /// A value that becomes part of an HTTP header has other characters.
    #[error("expected only printable ASCII characters")]
    NotPrintable,
    /// The selected AWS profile does not exist or has no static keys.
    #[error(
        "found no such profile with static keys; SSO, role_arn and credential_process are not \
         supported"
    )]
    UnusableProfile,
}

impl From<object_store::Error> for OpenError {
    fn from(error: object_store::Error) -> Self {
        Self::Client(describe(&error))
    }
}

/// A provider's response to a failed request.
#[derive(Default)]
pub(crate) struct ProviderStatus<'a> {
    /// The HTTP status.
    pub(crate) status: u16,
    /// The provider's error code, or "" if there is none.
    pub(crate) code: &'a str,
}

/// Extracts the HTTP status and the provider's error code from an error message of `object_store`.
///
/// [`crate::http`] has replaced the response body by the code in brackets. A message that contains
/// `code: 404 Not Found: [NoSuchBucket]` therefore gives 404 and `NoSuchBucket`.
pub(crate) fn status_and_code(message: &str) -> Option<ProviderStatus<'_>> {
    let (_, rest) = message.split_once("code: ")?;
    let code = rest.split(['[', ']']).nth(1).unwrap_or_default();
    let status = rest.get(..3)?.parse().ok()?;
    Some(ProviderStatus { status, code })
}

/// Classifies the failure of a put or a listing. Neither can fail because an object is missing, so
/// the result is never `NotFound`.
pub(crate) fn classify(error: object_store::Error) -> ObjectError {
    let mut detail = describe(&error);
    let ProviderStatus { status, code } = status_and_code(&detail).unwrap_or_default();

    let kind = match (status, code) {
        _ if CREDENTIAL_FAILURES.iter().any(|part| detail.contains(part)) => {
            detail.insert_str(0, "cannot obtain credentials: ");
            ObjectErrorKind::Denied
        }
        _ if NO_BUCKET_CODES.contains(&code) => {
            detail.insert_str(
                0,
                "the bucket does not exist; create it or correct the URL: ",
            );
            ObjectErrorKind::Unavailable
        }
        // A put that must create a new object has failed its precondition. Any other 409, such as
        // ConditionalRequestConflict, does not mean that the object exists.
        (304 | 412, _) | (409, "BlobAlreadyExists") => ObjectErrorKind::AlreadyExists,
        // Status 507 is Insufficient Storage.
        _ if status == 507 || code.ends_with("QuotaExceeded") => ObjectErrorKind::Full,
        (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken" | "InvalidAuthenticationInfo") => {
            ObjectErrorKind::Denied
        }
        _ => ObjectErrorKind::Unavailable,
    };
    ObjectError { kind, detail }
}

/// Classifies the failure of a get or a delete. A missing bucket must not look like a missing
/// object.
#[must_use]
pub fn classify_lookup(error: object_store::Error) -> ObjectError {
    let is_not_found = matches!(error, object_store::Error::NotFound { .. });
    let mut error = classify(error);
    let code = status_and_code(&error.detail).unwrap_or_default().code;
    if is_not_found && !NO_BUCKET_CODES.contains(&code) {
        error.kind = ObjectErrorKind::NotFound;
    }
    error
}

/// Formats an error and its causes on one line. Removes the queries of URLs, which can hold
/// signatures and tokens.
pub fn describe(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }

    let words: Vec<_> = text
        .split_whitespace()
        .filter_map(|word| word.split('?').next())
        .collect();
    words.join(" ").chars().take(DETAIL_CHARS_MAX).collect()
}
