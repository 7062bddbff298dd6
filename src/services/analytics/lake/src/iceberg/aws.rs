//! AWS authentication for sinks that write Iceberg tables.
//!
//! [`RequestSigner`] signs the requests to a catalog such as Glue with Signature Version 4.
//! [`vended_variables`] handles a catalog that *vends*, or issues, temporary S3 credentials with a
//! table. It converts them to the `AWS_*` variables that configure the bucket's client.

use std::collections::HashMap;

use iceberg_catalog_rest::LoadTableResult;
use iceberg_reqwest::Request;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::HttpRequest;
use tailwater_jobs::JobError;

use crate::error::{OrFatal, Result};
use crate::location::StorageVariables;

/// The table properties of the REST specification's `LoadTableResult`, each with the variable that
/// it sets. The first two are required, and a later entry takes precedence.
const VENDED: [(&str, &str); 6] = [
    ("s3.access-key-id", "AWS_ACCESS_KEY_ID"),
    ("s3.secret-access-key", "AWS_SECRET_ACCESS_KEY"),
    ("s3.session-token", "AWS_SESSION_TOKEN"),
    ("s3.endpoint", "AWS_ENDPOINT_URL"),
    ("client.region", "AWS_REGION"),
    ("s3.region", "AWS_REGION"),
];
/// The sink's own variables that still apply. None is a credential, since the catalog can choose
/// the endpoint.
const INHERITED: [&str; 4] = [
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ALLOW_HTTP",
];

/// A signer of requests to one AWS service.
pub(super) struct RequestSigner {
    credentials: AwsCredentialProvider,
    service: String,
    region: String,
}

impl RequestSigner {
    /// Creates a signer that finds credentials as a bucket's client would. It may read files.
    pub(super) fn new(
        service: Option<&String>,
        region: Option<&String>,
        variables: &StorageVariables,
    ) -> Result<Self> {
        let is_name = |text: &&String| {
            !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        let service = service.filter(is_name);
        let region = region.filter(is_name);
        let (Some(service), Some(region)) = (service, region) else {
            return Err(JobError::Invalid(
                "SigV4 needs rest.signing-name and rest.signing-region in the catalog secret, \
                 such as glue and eu-west-1"
                    .to_owned(),
            ));
        };
        Ok(Self {
            credentials: tailwater_cloud::aws_credentials(variables.clone())
                .or_fatal("find AWS credentials")?,
            service: service.clone(),
            region: region.clone(),
        })
    }

    pub(super) async fn sign(&self, request: &mut Request) -> Result<()> {
        const SIGNING: &str = "sign the catalog request";
        let credential = self.credentials.get_credential().await.map_err(|error| {
            JobError::Unavailable(format!(
                "cannot get AWS credentials: {}",
                tailwater_cloud::classify_lookup(error).detail
            ))
        })?;

        // The authorizer needs its own request type, so sign a copy and take its headers.
        let body = request
            .body()
            .and_then(|body| body.as_bytes())
            .unwrap_or_default();
        let mut signed = HttpRequest::new(body.to_vec().into());
        *signed.method_mut() = request.method().clone();
        *signed.uri_mut() = request.url().as_str().parse().or_fatal(SIGNING)?;
        AwsAuthorizer::new(&credential, &self.service, &self.region)
            .try_authorize(&mut signed, None)
            .or_fatal(SIGNING)?;
        let (signed, _) = signed.into_parts();
        request.headers_mut().extend(signed.headers);
        Ok(())
    }
}

/// Returns the variables for a table's bucket. If the catalog has vended credentials for several
/// prefixes of the table's location, the longest prefix wins. `own` has the sink's own variables.
pub(super) fn vended_variables(
    table: &LoadTableResult,
    own: &StorageVariables,
) -> Result<StorageVariables> {
    let location = format!("{}/", table.metadata.location());

    // The credentials for the location override the table's general configuration.
    let scoped = table
        .storage_credentials
        .iter()
        .flatten()
        .filter(|credential| location.starts_with(&credential.prefix));
    let scoped = scoped
        .max_by_key(|credential| credential.prefix.len())
        .into_iter()
        .flat_map(|credential| &credential.config);
    let config: HashMap<_, _> = table
        .config
        .iter()
        .chain(scoped)
        .map(|(key, value)| (key.as_str(), value.trim()))
        .collect();

    if VENDED[..2]
        .iter()
        .any(|(key, _)| config.get(key).is_none_or(|value| value.is_empty()))
    {
        return Err(JobError::Unavailable(format!(
            "the catalog has vended no S3 credentials for {location}"
        )));
    }

    let inherited = own
        .iter()
        .filter(|(name, _)| INHERITED.iter().any(|inherited| name == inherited));
    let vended = VENDED
        .iter()
        .filter_map(|(key, name)| Some((name.into(), config.get(key)?.into())));
    Ok(inherited.cloned().chain(vended).collect())
}
