//! Errors in GraphQL's format. Their extensions have a name for the cause, and the HTTP API's error
//! code.

use axum::http::StatusCode;
use juniper::{FieldError, GraphQLError, IntoFieldError, Object, ScalarValue, Value};
use serde::Serialize;
use serde_json::json;
use tailwater_feed::api::error::{ApiError, TOO_LARGE};
use tailwater_service::ServiceError;

const REPORTED_ERRORS_MAX: usize = 20;
/// The limit on an error's message, which matters because validation errors quote the request's
/// values.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Returns the value of `extensions.code` for an error.
fn code_name(error: &ApiError) -> &'static str {
    match error.status().as_u16() {
        400 | 405 | 415 | 422 => "BAD_REQUEST",
        401 => "UNAUTHENTICATED",
        403 => "FORBIDDEN",
        404 => "NOT_FOUND",
        409 => "CONFLICT",
        410 => "GONE",
        413 => "TOO_LARGE",
        429 => "LIMIT_REACHED",
        503 | 504 => "UNAVAILABLE",
        _ => "INTERNAL",
    }
}

/// Returns the error for an operation that exceeds a fixed limit, and that must not be retried.
pub(crate) fn too_large(max: usize, what: &str) -> ApiError {
    ApiError::new(
        TOO_LARGE,
        format!("the request exceeds the limit of {max} {what}"),
    )
}

/// The error of one field.
pub(crate) struct ResolverError(pub(crate) ApiError);

pub(crate) type Resolved<T> = Result<T, ResolverError>;

impl<E: Into<ApiError>> From<E> for ResolverError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl<S: ScalarValue> IntoFieldError<S> for ResolverError {
    fn into_field_error(self) -> FieldError<S> {
        let mut extensions = Object::with_capacity(2);
        extensions.add_field(
            "code",
            Value::Scalar(S::from(code_name(&self.0).to_owned())),
        );
        extensions.add_field("errorCode", Value::Scalar(S::from(self.0.error_code)));
        FieldError::new(self.0, Value::Object(extensions))
    }
}

/// The failure of a whole operation, which then has no data.
#[derive(Debug)]
pub(crate) struct RequestError {
    /// The HTTP status, or `None` if the document is at fault and the status depends on the media
    /// type.
    pub(crate) status: Option<StatusCode>,
    /// An array of at least one error.
    pub(crate) errors: serde_json::Value,
}

impl RequestError {
    /// Creates the failure of an invalid document. `errors` must serialize as an array of GraphQL
    /// errors.
    pub(crate) fn of_document(errors: impl Serialize) -> Self {
        let mut errors = json!(errors);
        for error in errors.as_array_mut().into_iter().flatten() {
            if let serde_json::Value::String(message) = &mut error["message"] {
                message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
            }
        }
        Self {
            status: None,
            errors,
        }
    }
}

impl From<ApiError> for RequestError {
    fn from(error: ApiError) -> Self {
        let extensions = json!({"code": code_name(&error), "errorCode": error.error_code});
        Self {
            status: Some(error.status()),
            ..Self::of_document([json!({"message": error.message, "extensions": extensions})])
        }
    }
}

impl From<ServiceError> for RequestError {
    fn from(error: ServiceError) -> Self {
        ApiError::from(error).into()
    }
}

impl From<GraphQLError> for RequestError {
    fn from(mut error: GraphQLError) -> Self {
        if let GraphQLError::ValidationError(errors) = &mut error {
            errors.truncate(REPORTED_ERRORS_MAX);
        }
        Self::of_document(error)
    }
}
