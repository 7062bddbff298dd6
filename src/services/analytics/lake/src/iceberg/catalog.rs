//! The client with which a sink talks to an Iceberg REST catalog about one table.
//!
//! [`RestCatalog`] loads, creates and updates the table. It authenticates with a fixed token, with
//! OAuth 2 client credentials, or with AWS SigV4. If the catalog secret asks for it, each load also
//! brings temporary (*vended*) credentials for the table's bucket. The *catalog secret* is the
//! operator's file of `KEY=VALUE` lines with these settings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use iceberg::spec::{Schema, TableMetadata, UnboundPartitionSpec};
use iceberg::{TableIdent, TableRequirement, TableUpdate};
use iceberg_catalog_rest::{CommitTableRequest, ErrorModel, LoadTableResult};
use iceberg_reqwest::redirect::Policy;
use iceberg_reqwest::{Client, RequestBuilder, StatusCode, Url};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tailwater_jobs::JobError;
use uuid::Uuid;

use super::aws::{RequestSigner, vended_variables};
use crate::error::{OrFatal, Result, blocking};
use crate::location::{Location, StorageVariables};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 32 << 20;
const SEGMENT_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
/// The keys of a catalog secret, named as in Iceberg's own clients.
const CREDENTIAL_KEYS: [&str; 7] = [
    "token",
    "credential",
    "scope",
    "oauth2-server-uri",
    "rest.signing-name",
    "rest.signing-region",
    DELEGATION_KEY,
];
const DELEGATION_KEY: &str = "header.X-Iceberg-Access-Delegation";
const VENDED_CREDENTIALS: &str = "vended-credentials";
/// The age at which vended credentials are requested again. AWS issues them for at least 15
/// minutes.
const VENDED_AGE_MAX: Duration = Duration::from_secs(60);

/// A client for one table. Unlike `iceberg::Transaction`, it never reapplies a commit to a table
/// that has changed.
pub(crate) struct RestCatalog {
    http: Client,
    url: String,
    warehouse: Option<String>,
    table: TableIdent,
    credentials: BTreeMap<String, String>,
    token: Option<String>,
    signer: Option<RequestSigner>,
    /// The variables for the table's bucket, with the last vended credentials if the sink asks for
    /// them.
    pub(super) variables: StorageVariables,
    vended_at: Option<Instant>,
    /// The catalog's path prefix after `/v1/`. It is empty or ends in a slash.
    prefix: String,
}

struct CatalogResponse {
    status: StatusCode,
    body: Vec<u8>,
}

/// Returns a signer if a catalog secret asks for SigV4.
fn signer(
    secret: &BTreeMap<String, String>,
    variables: &StorageVariables,
) -> Result<Option<RequestSigner>> {
    match (
        secret.get("rest.signing-name"),
        secret.get("rest.signing-region"),
    ) {
        (None, None) => Ok(None),
        _ if secret.contains_key("token") || secret.contains_key("credential") => {
            Err(JobError::Invalid(
                "a catalog secret for SigV4 cannot have a token or a credential".to_owned(),
            ))
        }
        (service, region) => RequestSigner::new(service, region, variables).map(Some),
    }
}

impl RestCatalog {
    /// Checks the settings and loads the system's CA certificates.
    pub(crate) fn new(
        url: &str,
        table: &str,
        warehouse: Option<String>,
        credentials: Option<BTreeMap<String, String>>,
        variables: StorageVariables,
    ) -> Result<Self> {
        let invalid = |reason: &str| Err(JobError::Invalid(reason.to_owned()));
        if url.contains(['@', '?', '#'])
            || !Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
        {
            return invalid(
                "--iceberg must be an http:// or https:// URL without credentials or a query",
            );
        }

        let is_name =
            |part: &str| !part.is_empty() && !part.contains(|c: char| c == '/' || c.is_control());
        let has_valid_parts = table.split('.').all(is_name);
        let table = match TableIdent::from_strs(table.split('.')) {
            Ok(table) if has_valid_parts => table,
            _ => return invalid("an Iceberg sink needs --table NAMESPACE.NAME"),
        };

        let credentials = credentials.unwrap_or_default();
        if credentials
            .keys()
            .any(|key| !CREDENTIAL_KEYS.contains(&key.as_str()))
        {
            return invalid(&format!(
                "the catalog secret may only have the keys {}",
                CREDENTIAL_KEYS.join(", ")
            ));
        }
        if credentials
            .get(DELEGATION_KEY)
            .is_some_and(|value| value != VENDED_CREDENTIALS)
        {
            return invalid(&format!(
                "{DELEGATION_KEY} can only be {VENDED_CREDENTIALS}"
            ));
        }

        Ok(Self {
            signer: signer(&credentials, &variables)?,
            variables,
            vended_at: None,
            http: Client::builder()
                .timeout(REQUEST_TIMEOUT)
                .redirect(Policy::none())
                .build()
                .or_fatal("create an HTTP client")?,
            url: url.trim_end_matches('/').to_owned(),
            warehouse,
            table,
            token: credentials.get("token").cloned(),
            credentials,
            prefix: String::new(),
        })
    }

    /// Logs in and fetches the catalog's configuration.
    pub(super) async fn connect(&mut self) -> Result<()> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct CatalogConfig {
            defaults: Properties,
            overrides: Properties,
        }
        #[derive(Default, Deserialize)]
        struct Properties {
            prefix: Option<String>,
        }

        self.log_in().await?;
        let query = self
            .warehouse
            .as_ref()
            .map(|name| format!("?warehouse={}", utf8_percent_encode(name, SEGMENT_ESCAPES)));
        let response = self
            .request(&format!("config{}", query.unwrap_or_default()), None)
            .await?;
        let config: CatalogConfig = self.parse(response).await?;

        // The catalog may name a prefix for the paths of all further requests.
        let prefix = config
            .overrides
            .prefix
            .or(config.defaults.prefix)
            .filter(|prefix| !prefix.is_empty());
        self.prefix = prefix
            .map(|prefix| format!("{}/", prefix.trim_matches('/')))
            .unwrap_or_default();
        Ok(())
    }

    /// Returns the table's metadata, or `None` if it does not exist. Also stores vended
    /// credentials.
    pub(super) async fn load(&mut self) -> Result<Option<TableMetadata>> {
        let response = self.request(&self.table_path(), None).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        self.read_table(response).await.map(Some)
    }

    /// Returns the metadata in a response, and stores the vended credentials that come with it.
    async fn read_table(&mut self, response: CatalogResponse) -> Result<TableMetadata> {
        let table: LoadTableResult = self.parse(response).await?;

        if self.credentials.contains_key(DELEGATION_KEY) {
            self.variables = vended_variables(&table, &self.variables)?;
            self.vended_at = Some(Instant::now());
        }
        Ok(table.metadata)
    }

    /// Checks that the catalog accepts the credentials, and that the table's bucket accepts a file.
    /// Creates the namespace, but not the table.
    pub(crate) async fn probe(mut self) -> Result<()> {
        self.connect().await?;
        let metadata = match self.load().await? {
            Some(metadata) => Some(metadata),
            None => self.stage_trial_table().await?,
        };
        let Some(metadata) = metadata else {
            return Ok(());
        };

        // Some buckets accept only the names that a table's files can have.
        let location = Location::open(metadata.location(), &self.variables).await?;
        let name = format!("data/{}.parquet", Uuid::now_v7());
        location.put(&name, "\n".into()).await?;

        // A sink also works without the permission to delete.
        let _ = location.delete(&name).await;
        Ok(())
    }

    /// Asks the catalog where it would put a new table, with a *staged* creation that is never
    /// committed. Returns `None` if the catalog does not support that.
    async fn stage_trial_table(&mut self) -> Result<Option<TableMetadata>> {
        self.create_namespace().await?;

        // Use another name than the sink's table, in case the catalog creates the table at once.
        self.table.name = format!("tailwater_probe_{}", Uuid::now_v7().simple());
        let column = json!({"id": 1, "name": "probe", "type": "int", "required": false});
        let table = json!({
            "name": self.table.name,
            "schema": {"type": "struct", "schema-id": 0, "fields": [column]},
            "stage-create": true,
        });
        let path = format!("{}/tables", self.namespace_path());
        let response = self.request(&path, Some(&table)).await?;

        // Catalogs report an unsupported operation with any of these statuses.
        if matches!(response.status.as_u16(), 400 | 406 | 501) {
            return Ok(None);
        }
        self.read_table(response).await.map(Some)
    }

    async fn create_namespace(&mut self) -> Result<()> {
        let response = self.request(&self.namespace_path(), None).await?;
        if response.status == StatusCode::NOT_FOUND {
            let namespace = json!({"namespace": self.table.namespace, "properties": {}});
            self.post("namespaces", namespace).await?;
        }
        Ok(())
    }

    pub(super) fn has_old_credentials(&self) -> bool {
        self.vended_at
            .is_some_and(|time| time.elapsed() >= VENDED_AGE_MAX)
    }

    /// Creates the table and its namespace, unless they exist.
    pub(super) async fn create(
        &mut self,
        schema: Schema,
        partition_spec: UnboundPartitionSpec,
    ) -> Result<()> {
        self.create_namespace().await?;

        let namespace = self.namespace_path();
        let table = json!({
            "name": self.table.name,
            "schema": schema,
            "partition-spec": partition_spec,
            "stage-create": false,
            "properties": {"format-version": "2", "write.metadata.delete-after-commit.enabled": "true"},
        });
        self.post(&format!("{namespace}/tables"), table)
            .await
            .map(drop)
    }

    /// Updates the table. Returns `false` if a requirement does not hold.
    pub(super) async fn commit(
        &mut self,
        requirements: Vec<TableRequirement>,
        updates: Vec<TableUpdate>,
    ) -> Result<bool> {
        let request = CommitTableRequest {
            identifier: Some(self.table.clone()),
            requirements,
            updates,
        };
        self.post(
            &self.table_path(),
            serde_json::to_value(request).or_fatal("encode the commit")?,
        )
        .await
    }

    fn namespace_path(&self) -> String {
        format!(
            "namespaces/{}",
            utf8_percent_encode(&self.table.namespace.to_url_string(), SEGMENT_ESCAPES)
        )
    }

    fn table_path(&self) -> String {
        format!(
            "{}/tables/{}",
            self.namespace_path(),
            utf8_percent_encode(&self.table.name, SEGMENT_ESCAPES)
        )
    }

    /// Gets a token with the client credentials grant (RFC 6749, section 4.4). Returns `false`
    /// without such credentials.
    async fn log_in(&mut self) -> Result<bool> {
        #[derive(Deserialize)]
        struct TokenResponse {
            access_token: String,
        }
        let Some(credential) = self.credentials.get("credential") else {
            return Ok(false);
        };
        let (id, secret) = credential.split_once(':').unwrap_or(("", credential));
        let scope = self
            .credentials
            .get("scope")
            .map_or("catalog", String::as_str);
        let url = self
            .credentials
            .get("oauth2-server-uri")
            .cloned()
            .unwrap_or_else(|| format!("{}/v1/oauth/tokens", self.url));

        let form = [
            ("grant_type", "client_credentials"),
            ("client_id", id),
            ("client_secret", secret),
            ("scope", scope),
        ];
        let response = self.send(self.http.post(url).form(&form)).await?;
        // The body is not quoted, because it can echo the credentials.
        let token: TokenResponse = serde_json::from_slice(&response.body).map_err(|_| {
            self.unavailable(&format!("authentication failed: {}", response.status))
        })?;
        self.token = Some(token.access_token);
        Ok(true)
    }

    /// Sends a change. Returns `false` if the catalog reports a conflict.
    async fn post(&mut self, path: &str, body: Value) -> Result<bool> {
        match self.request(path, Some(&body)).await? {
            response if response.status == StatusCode::CONFLICT => Ok(false),
            response => self.check(&response).map(|()| true),
        }
    }

    /// Sends a GET, or a POST with a body. Renews an expired token.
    async fn request(&mut self, path: &str, body: Option<&Value>) -> Result<CatalogResponse> {
        let response = self.send(self.build(path, body)).await?;

        // Besides 401, the REST specification uses status 419 for an expired token.
        if matches!(response.status.as_u16(), 401 | 419) && self.log_in().await? {
            self.send(self.build(path, body)).await
        } else {
            Ok(response)
        }
    }

    fn build(&self, path: &str, body: Option<&Value>) -> RequestBuilder {
        let url = format!("{}/v1/{}{path}", self.url, self.prefix);
        let mut request = match body {
            Some(body) => self.http.post(url).json(body),
            None => self.http.get(url),
        };
        if self.credentials.contains_key(DELEGATION_KEY) {
            request = request.header("X-Iceberg-Access-Delegation", VENDED_CREDENTIALS);
        }
        match &self.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Signs and sends a request, and reads a response of limited size.
    async fn send(&self, request: RequestBuilder) -> Result<CatalogResponse> {
        let failed = |error: iceberg_reqwest::Error| {
            self.unavailable(&tailwater_cloud::describe(&error.without_url()))
        };
        let response = async {
            let mut request = request.build().map_err(failed)?;
            if let Some(signer) = &self.signer {
                signer.sign(&mut request).await?;
            }
            let mut response = self.http.execute(request).await.map_err(failed)?;
            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await.map_err(failed)? {
                if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                    return Err(self
                        .unavailable(&format!("the response exceeds {RESPONSE_BYTES_MAX} bytes")));
                }
                body.extend_from_slice(&chunk);
            }
            Ok(CatalogResponse {
                status: response.status(),
                body,
            })
        };

        // Tests inject failures here.
        #[cfg(test)]
        let response = crate::tests::with_faults(response);
        Box::pin(response).await
    }

    /// Converts an unsuccessful response to an error that reveals no credentials.
    fn check(&self, response: &CatalogResponse) -> Result<()> {
        #[derive(Deserialize)]
        struct ErrorResponse {
            error: ErrorModel,
        }
        if response.status.is_success() {
            return Ok(());
        }

        // Do not quote the response. The message about a wrong signature contains the request,
        // including its session token.
        if self.signer.is_some() && matches!(response.status.as_u16(), 401 | 403) {
            return Err(self.unavailable(&format!(
                "{}: check the AWS credentials and their permissions",
                response.status
            )));
        }

        // Quote the catalog's message, with the token removed.
        let mut message = serde_json::from_slice(&response.body)
            .map_or(String::new(), |body: ErrorResponse| {
                format!(": {}", body.error.message)
            });
        if let Some(token) = &self.token
            && !token.is_empty()
        {
            message = message.replace(token, "*");
        }
        Err(self.unavailable(&format!("{}{message}", response.status)))
    }

    async fn parse<T: DeserializeOwned + Send + 'static>(
        &self,
        response: CatalogResponse,
    ) -> Result<T> {
        self.check(&response)?;
        let parsed = blocking(move || Ok(serde_json::from_slice(&response.body))).await?;
        parsed.map_err(|error| self.unavailable(&format!("invalid response: {error}")))
    }

    fn unavailable(&self, reason: &str) -> JobError {
        JobError::Unavailable(format!(
            "request to the Iceberg catalog {} failed: {reason:.500}",
            self.url
        ))
    }
}
