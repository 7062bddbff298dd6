//! The HTTP routes under `/v1/sites`, which administer the remote brokers that forward their
//! records to this cluster. The handlers call `tailwater_fleet` with the caller's credentials.
//!
//! - A *site* is one such remote broker.
//! - The *fleet* is all the sites together.
//! - To *enroll* a site is to create its credentials.
//! - A site's *file* is its configuration, as YAML.
//! - A *revision* is a version of that file. Each change gets a new one.

use std::collections::BTreeMap;

use axum::extract::{FromRequestParts, Path};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_client::Tokio;
use tailwater_feed::api::error::{ApiError, CONFLICT};
use tailwater_fleet::{
    self as fleet, Enrollment, FleetAdmin, FleetError, Labels, Site, SiteFile, SiteName, SiteUpdate,
};
use tailwater_service::{Caller, PooledClient, WorkerPool};
use utoipa::{IntoParams, ToSchema};

use crate::request::{Params, RawBody};

/// The error code for when no site has the name or the labels: HTTP status 404, followed by two
/// digits for the cause.
const UNKNOWN_SITE: i32 = 40405;

fn api_error(error: FleetError) -> ApiError {
    match error {
        FleetError::Invalid(message) => ApiError::bad_request(message),
        FleetError::NotFound(message) => ApiError::new(UNKNOWN_SITE, message),
        FleetError::Conflict(message) => ApiError::new(CONFLICT, message),
        FleetError::Kafka(error) => (*error).into(),
    }
}

/// The site in the request's path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct SitePath {
    /// The site's name.
    #[param(value_type = String, pattern = "^[a-z0-9-]{1,63}$", example = "oslo")]
    site: SiteName,
}

impl<S: Send + Sync> FromRequestParts<S> for SitePath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(site) = Path::<String>::from_request_parts(parts, state).await?;
        Ok(Self {
            site: site.parse().map_err(api_error)?,
        })
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(crate) struct Selection {
    /// The labels that a site must have, as `KEY=VALUE,...`.
    selector: Option<String>,
}

impl Selection {
    fn labels(&self) -> Result<Labels, ApiError> {
        fleet::parse_labels(self.selector.as_deref().unwrap_or_default()).map_err(api_error)
    }
}

/// The sites that the caller may describe.
#[derive(Serialize, ToSchema)]
pub(crate) struct SiteList {
    sites: Vec<Site>,
}

/// A site to enroll.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSite {
    #[schema(pattern = "^[a-z0-9-]{1,63}$")]
    name: String,
    /// The site's file, as YAML.
    file: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    /// The topics that the site may download, each a name or `PREFIX*`.
    read: Option<Vec<String>>,
    /// The addresses at which the site reaches the cluster. The default is those that this service
    /// uses.
    upstream: Option<String>,
}

/// A site's credentials, which cannot be requested again.
#[derive(Serialize, ToSchema)]
pub(crate) struct SiteCredentials {
    /// The file for `--edge-upstream`. Add `ssl.ca.location` for a private CA.
    properties: String,
}

/// A change to sites. What is absent stays as it is.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SiteChange {
    /// The new file, as YAML.
    file: Option<String>,
    /// The labels that replace the current ones.
    labels: Option<BTreeMap<String, String>>,
    /// The revision that the site must still have.
    if_revision: Option<i64>,
}

impl SiteChange {
    /// Parses the site's file, on a worker thread.
    async fn parse(self, caller: &Caller) -> Result<SiteUpdate, ApiError> {
        let Self {
            file,
            labels,
            if_revision,
        } = self;
        let file = WorkerPool::Compute
            .run(&caller.principal(), move |_| {
                file.as_deref().map(SiteFile::parse)
            })
            .await?;
        Ok(SiteUpdate {
            file: file.transpose().map_err(api_error)?,
            labels,
            if_revision,
        })
    }
}

/// List edge sites
#[utoipa::path(get, path = "/v1/sites", tag = "fleet", params(Selection),
    responses((status = 200, description = "The sites, by name", body = SiteList)))]
pub(crate) async fn list_sites(
    Extension(caller): Extension<Caller>,
    Params(selection): Params<Selection>,
) -> Result<Json<SiteList>, ApiError> {
    let mut client = caller.client().await?;
    let sites = fleet::list_sites(&mut client, &selection.labels()?)
        .await
        .map_err(api_error)?;
    Ok(Json(SiteList { sites }))
}

/// Describe an edge site
#[utoipa::path(get, path = "/v1/sites/{site}", tag = "fleet", params(SitePath),
    responses((status = 200, description = "The site, with its file", body = Site)))]
pub(crate) async fn describe_site(
    Extension(caller): Extension<Caller>,
    SitePath { site }: SitePath,
) -> Result<Json<Site>, ApiError> {
    let mut client = caller.client().await?;
    fleet::describe_site(&mut client, &site)
        .await
        .map(Json)
        .map_err(api_error)
}

/// Enroll an edge site
#[utoipa::path(post, path = "/v1/sites", tag = "fleet", request_body = NewSite, responses(
    (status = 201, description = "The site's credentials", body = SiteCredentials),
    (status = 409, description = "The site exists, or the cluster would not isolate it", body = ApiError),
))]
pub(crate) async fn enroll_site(
    Extension(caller): Extension<Caller>,
    body: RawBody,
) -> Result<(StatusCode, Json<SiteCredentials>), ApiError> {
    let NewSite {
        name,
        file,
        labels,
        read,
        upstream,
    } = body.json_object()?;
    let enrollment = name
        .parse()
        .and_then(|name| Enrollment::new(name, &read.unwrap_or_default()))
        .map_err(api_error)?;
    let update = SiteChange {
        file,
        labels,
        if_revision: None,
    }
    .parse(&caller)
    .await?;

    // Build the site's client properties first, so that nothing can fail between the enrollment and
    // the response. The credentials cannot be requested again.
    let (mut admin, mut client) = connect(&caller).await?;
    let cluster = client.describe_brokers().await?;
    let properties = enrollment.properties(
        &cluster,
        upstream.as_deref(),
        caller.kafka()?.tls.is_some(),
        None,
    );
    Box::pin(admin.enroll(&enrollment, &update))
        .await
        .map_err(api_error)?;
    caller.audit_change("Enroll", "site", &name, json!({"user": enrollment.user}));
    Ok((StatusCode::CREATED, Json(SiteCredentials { properties })))
}

/// Assign a file or labels to an edge site
#[utoipa::path(patch, path = "/v1/sites/{site}", tag = "fleet", params(SitePath), request_body = SiteChange, responses(
    (status = 204, description = "The site has a new revision"),
    (status = 409, description = "The site is revoked, or has changed meanwhile", body = ApiError),
))]
pub(crate) async fn configure_site(
    Extension(caller): Extension<Caller>,
    SitePath { site }: SitePath,
    body: RawBody,
) -> Result<StatusCode, ApiError> {
    Box::pin(configure(&caller, &[site], body.json_object()?)).await
}

/// Assign a file or labels to the edge sites that a selector matches
#[utoipa::path(patch, path = "/v1/sites", tag = "fleet", params(Selection), request_body = SiteChange, responses(
    (status = 204, description = "The sites have new revisions. After an error, only some may have"),
    (status = 409, description = "A site has changed meanwhile", body = ApiError),
))]
pub(crate) async fn configure_sites(
    Extension(caller): Extension<Caller>,
    Params(selection): Params<Selection>,
    body: RawBody,
) -> Result<StatusCode, ApiError> {
    let change = body.json_object()?;
    let sites = fleet::select_sites(&mut *caller.client().await?, &selection.labels()?)
        .await
        .map_err(api_error)?;
    Box::pin(configure(&caller, &sites, change)).await
}

/// Revoke an edge site's credentials
#[utoipa::path(delete, path = "/v1/sites/{site}/credentials", tag = "fleet", params(SitePath), responses(
    (status = 204, description = "The site has no access. Its topics are kept"),
    (status = 409, description = "The cluster has no authorizer", body = ApiError),
))]
pub(crate) async fn revoke_site(
    Extension(caller): Extension<Caller>,
    SitePath { site }: SitePath,
) -> Result<StatusCode, ApiError> {
    let (mut admin, _limit) = connect(&caller).await?;
    Box::pin(admin.revoke(&site)).await.map_err(api_error)?;
    caller.audit_change("Revoke", "site", &site.to_string(), json!({}));
    Ok(StatusCode::NO_CONTENT)
}

/// Applies a change to one site after another, and stops at the first error.
async fn configure(
    caller: &Caller,
    sites: &[SiteName],
    change: SiteChange,
) -> Result<StatusCode, ApiError> {
    let update = change.parse(caller).await?;
    let (mut admin, _limit) = connect(caller).await?;
    for site in sites {
        admin.configure(site, &update).await.map_err(api_error)?;
        caller.audit_change(
            "Configure",
            "site",
            &site.to_string(),
            json!({"labels": update.labels}),
        );
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Opens a dedicated connection for changes. The caller must keep the pooled client too, so that
/// the pool's limit also bounds the number of these connections.
async fn connect(caller: &Caller) -> Result<(FleetAdmin<Tokio>, PooledClient), ApiError> {
    let pooled = caller.client().await?;
    Ok((FleetAdmin::new(caller.connect().await?), pooled))
}
