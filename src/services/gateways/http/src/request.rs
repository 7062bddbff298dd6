//! Extractors whose rejections are [`ApiError`]s.

use std::sync::Arc;

use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tailwater_feed::api::check::{check_group_id, check_topic_name};
use tailwater_feed::api::error::ApiError;
use utoipa::IntoParams;

/// The topic in the request's path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct TopicPath {
    /// The topic's name.
    #[param(value_type = String, pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    pub(crate) topic: Arc<str>,
}

impl<S: Send + Sync> FromRequestParts<S> for TopicPath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(topic) = Path::<String>::from_request_parts(parts, state).await?;
        check_topic_name(&topic)?;
        Ok(Self {
            topic: topic.into(),
        })
    }
}

/// The group in the request's path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct GroupPath {
    /// The group's ID.
    #[param(min_length = 1, max_length = 1024, example = "billing")]
    pub(crate) group: String,
}

impl<S: Send + Sync> FromRequestParts<S> for GroupPath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(group) = Path::<String>::from_request_parts(parts, state).await?;
        check_group_id(&group)?;
        Ok(Self { group })
    }
}

/// The query parameters.
pub(crate) struct Params<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let Query(params) = Query::try_from_uri(&parts.uri)?;
        Ok(Self(params))
    }
}

/// The request's body, whatever its content type.
pub(crate) struct RawBody(pub(crate) Bytes);

impl RawBody {
    pub(crate) fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ApiError> {
        serde_json::from_slice(&self.0)
            .map_err(|error| ApiError::bad_request(format!("invalid request body: {error}")))
    }

    /// Like [`RawBody::json`], for a batch of records.
    pub(crate) fn json_records<'a, T: Deserialize<'a>>(&'a self) -> Result<Vec<T>, ApiError> {
        match self.0.trim_ascii_start().first() {
            Some(b'[') => self.json(),
            _ => Err(ApiError::bad_request(
                "the body must be a JSON array of records",
            )),
        }
    }

    /// Like [`RawBody::json`], but rejects an array, which serde would accept as a struct's fields
    /// in order.
    pub(crate) fn json_object<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ApiError> {
        match self.0.trim_ascii_start().first() {
            Some(b'{') => self.json(),
            _ => Err(ApiError::bad_request("the body must be a JSON object")),
        }
    }
}

impl<S: Send + Sync> FromRequest<S> for RawBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        Ok(Self(Bytes::from_request(request, state).await?))
    }
}
