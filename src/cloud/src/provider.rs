//! Builds the `object_store` client for a cloud provider (S3, Google Cloud Storage or Azure) when a
//! bucket is opened.
//!
//! [`client_factory`] takes the endpoint and the credentials from the provider's usual environment
//! variables, such as `AWS_REGION`. It validates them first, so that a bad value fails at startup
//! and not in every request.

use std::any::Any;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::{ClientOptions, RetryConfig};
use reqwest::Url;

use crate::error::VariableError;
use crate::http::BoundedConnector;
use crate::renewal::{AnnouncedExpiry, RenewingProvider};
use crate::runtime::DetachedRuntime;
use crate::{OpenError, aws_profile};

/// The limit on one HTTP request, including its body. Callers normally give up earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The limit on getting credentials with [`AwsCredentialChain::current`].
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the client of a service, which is a program beside the broker, retries a failed
/// request. The broker's own client never retries.
pub(crate) const SERVICE_RETRIES_MAX: usize = 2;

/// Environment variables by name. Values are trimmed and not empty.
pub(crate) type Environment = BTreeMap<String, String>;

/// A provider's client for one bucket.
pub(crate) trait ProviderClient:
    object_store::ObjectStore + PaginatedListStore + Any
{
}

impl<T: object_store::ObjectStore + PaginatedListStore> ProviderClient for T {}

/// A function that builds clients for one bucket. They share their credentials, but no connection.
pub(crate) type ClientFactory = Box<dyn Fn() -> Result<Box<dyn ProviderClient>, OpenError>>;

/// Returns the factory for a URL's scheme. Reads credential and certificate files, but sends no
/// request.
pub(crate) fn client_factory(
    scheme: &str,
    bucket: &str,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    max_retries: usize,
) -> Result<ClientFactory, OpenError> {
    // A value that comes from a file, such as a Kubernetes secret, often ends in a newline.
    let mut environment: Environment = variables
        .into_iter()
        .filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
        })
        .filter(|(_, value)| !value.is_empty())
        .collect();

    // The three builders have the same methods, but no common trait.
    macro_rules! configured {
        ($builder:expr, $prefix:literal) => {{
            let builder = $builder
                .with_client_options(ClientOptions::new().with_timeout(REQUEST_TIMEOUT))
                .with_retry(RetryConfig {
                    max_retries,
                    ..RetryConfig::default()
                });
            let options = options(&environment, $prefix)?.into_iter();
            options.fold(builder, |builder, (key, value)| {
                builder.with_config(key, value)
            })
        }};
    }

    // `object_store` builds its provider of credentials only as part of a client.
    macro_rules! factory {
        ($builder:expr) => {{
            let builder = $builder;
            let expiry = AnnouncedExpiry::default();
            let connector = BoundedConnector {
                announced_expiry: Some(expiry.clone()),
            };
            let source = builder.clone().with_http_connector(connector).build()?;
            let credentials = RenewingProvider::wrap(Arc::clone(source.credentials()), expiry);

            let builder = builder
                .with_http_connector(BoundedConnector::default())
                .with_credentials(credentials);
            let factory: ClientFactory = Box::new(move || Ok(Box::new(builder.clone().build()?)));
            factory
        }};
    }

    Ok(match scheme {
        "s3" => {
            aws_profile::apply(&mut environment)?;

            // Do not hash payloads for the signature if TLS protects them anyway, as it does unless
            // HTTP is allowed.
            if !environment.contains_key("AWS_ALLOW_HTTP") {
                let unsigned = environment.entry("AWS_UNSIGNED_PAYLOAD".to_owned());
                unsigned.or_insert_with(|| "true".to_owned());
            }

            // Every compatible server has DeleteObject, but not every one has DeleteObjects.
            let builder =
                configured!(AmazonS3Builder::new(), "AWS_").with_disable_bulk_delete(true);
            factory!(builder.with_bucket_name(bucket))
        }
        "gs" => {
            let builder = configured!(GoogleCloudStorageBuilder::new(), "GOOGLE_");
            factory!(builder.with_bucket_name(bucket))
        }
        "az" => {
            // Accept the variable names that the Azure CLI and App Service use, by renaming them to
            // those of `object_store`.
            for (alias, name) in [
                ("AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
                ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
                ("IDENTITY_ENDPOINT", "AZURE_MSI_ENDPOINT"),
            ] {
                if let Some(value) = environment.remove(alias) {
                    environment.entry(name.to_owned()).or_insert(value);
                }
            }
            let builder = configured!(MicrosoftAzureBuilder::new(), "AZURE_");
            factory!(builder.with_container_name(bucket))
        }
        _ => return Err(OpenError::InvalidUrl),
    })
}

/// Returns the source of the credentials that an S3 client with these environment variables would
/// use. It sends no request.
///
/// # Errors
/// A variable or a credentials file is invalid.
pub fn aws_credentials(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<AwsCredentialProvider, OpenError> {
    let build_client = client_factory("s3", "unused", variables, SERVICE_RETRIES_MAX)?;
    let client: Box<dyn Any> = build_client()?;
    let client: &AmazonS3 = client.downcast_ref().expect("the scheme is s3");
    Ok(client.credentials().clone())
}

/// The provider of [`aws_credentials`], for callers without a tokio runtime.
pub struct AwsCredentialChain {
    provider: AwsCredentialProvider,
    /// Runs the renewals, which outlast a call.
    runtime: DetachedRuntime,
}

impl AwsCredentialChain {
    /// Creates the provider and its thread, without a request.
    ///
    /// # Errors
    /// Fails like [`aws_credentials`].
    pub fn new(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, OpenError> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("aws-credentials");
        Ok(Self {
            provider: aws_credentials(variables)?,
            runtime: DetachedRuntime::start(&mut builder)?,
        })
    }

    /// Returns the current credentials. Blocks if there are no valid ones yet.
    ///
    /// # Errors
    /// Fails if the machine has no role, or its provider does not respond within ten seconds.
    pub fn current(&self) -> std::io::Result<Arc<AwsCredential>> {
        let credential = self.provider.get_credential();
        let request = async { tokio::time::timeout(CREDENTIALS_TIMEOUT, credential).await };
        let response = self.runtime.handle.block_on(request)?;
        response.map_err(|error| std::io::Error::other(crate::describe(&error)))
    }
}

/// Prints nothing of the provider, which holds credentials.
impl std::fmt::Debug for AwsCredentialChain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AwsCredentialChain").finish_non_exhaustive()
    }
}

/// Returns the variables that start with `prefix` and are options of the provider.
fn options<'a, K: FromStr>(
    environment: &'a Environment,
    prefix: &str,
) -> Result<Vec<(K, &'a str)>, OpenError> {
    let allows_http = environment.contains_key(&format!("{prefix}ALLOW_HTTP"));
    let mut options = Vec::new();
    for (name, value) in environment {
        if let Some(option) = name.strip_prefix(prefix)
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            check_option(option, value, allows_http).map_err(|reason| {
                OpenError::InvalidVariable {
                    name: name.clone(),
                    reason,
                }
            })?;
            options.push((key, value.as_str()));
        }
    }
    Ok(options)
}

/// Rejects values with which every request would fail. `object_store` panics if it cannot build a
/// URL or a header.
fn check_option(option: &str, value: &str, allows_http: bool) -> Result<(), VariableError> {
    let has_only = |others: &str| {
        value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || others.contains(c))
    };
    let is_url = has_only("-._~:/[]%")
        && (value.starts_with("http://") || value.starts_with("https://"))
        && Url::parse(value).is_ok();
    let is_bucket_endpoint = matches!(
        option,
        "ENDPOINT" | "ENDPOINT_URL" | "ENDPOINT_URL_S3" | "STORAGE_ENDPOINT" | "BASE_URL"
    );
    let is_credential_endpoint = matches!(
        option,
        "ENDPOINT_URL_STS"
            | "METADATA_ENDPOINT"
            | "CONTAINER_CREDENTIALS_FULL_URI"
            | "MSI_ENDPOINT"
            | "AUTHORITY_HOST"
    );

    match option {
        _ if (is_bucket_endpoint || is_credential_endpoint) && !is_url => {
            Err(VariableError::InvalidUrl)
        }
        _ if is_bucket_endpoint && value.starts_with("http://") && !allows_http => {
            Err(VariableError::HttpNotAllowed)
        }
        "REGION" | "DEFAULT_REGION" | "STORAGE_ACCOUNT_NAME" | "TENANT_ID" if !has_only("-._") => {
            Err(VariableError::InvalidName)
        }
        "ACCESS_KEY_ID" | "SESSION_TOKEN" | "STORAGE_TOKEN"
            if !value.chars().all(|c| c.is_ascii_graphic()) =>
        {
            Err(VariableError::NotPrintable)
        }
        _ => Ok(()),
    }
}
