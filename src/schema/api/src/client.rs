//! A blocking client for a registry with Confluent's REST API.
//!
//! Most methods of [`RegistryClient`] send one request. The methods that are called for every
//! record (`schema`, `latest`, `has_schema` and `decode`) cache their results for a few seconds.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tailwater_client::SaslCredentials;
use tailwater_security::tls::{Keystore, Secret};
use ureq::http::Method;

use crate::cache::ExpiringCache;
use crate::rest::{RestClient, RestError, authorization, escape};
use crate::{
    CompatibilityLevel, DEPENDENCIES_MAX, DEPENDENCY_BYTES_MAX, Dependency, Reference,
    RegisteredSchema, Schema, SchemaError, SchemaPayload, SchemaSource, UnionStyle, check_limit,
    split_schema_id,
};

const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// How long a schema is cached by id. A schema never changes, but the permission to read it may.
const SCHEMA_LIFETIME: Duration = Duration::from_secs(10);
/// How long the id of a subject's latest version is cached. A failure to load a schema is cached
/// for the same time.
const LOOKUP_LIFETIME: Duration = Duration::from_secs(2);

/// A failure of a [`RegistryClient`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum RegistryError {
    /// The URL or the truststore cannot be used.
    #[error("invalid schema registry URL or truststore: {0}")]
    InvalidUrl(String),
    /// There was no response.
    #[error("cannot reach the schema registry: {0}")]
    Unreachable(String),
    /// The registry responded with an error.
    #[error("{message} (schema registry error {error_code})")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// Confluent's error code, such as 40401, or else the status.
        error_code: i32,
        /// The registry's message.
        message: String,
    },
    /// The response is not what the REST API specifies.
    #[error("invalid response from the schema registry: {0}")]
    InvalidResponse(String),
    /// A schema cannot be parsed, or a record cannot be converted.
    #[error(transparent)]
    Schema(#[from] SchemaError),
}

impl From<RestError> for RegistryError {
    fn from(error: RestError) -> Self {
        #[derive(Deserialize)]
        struct ErrorBody {
            error_code: i32,
            message: String,
        }
        match error {
            RestError::InvalidUrl(reason) => Self::InvalidUrl(reason),
            RestError::Unreachable(reason) => Self::Unreachable(reason),
            RestError::InvalidResponse(reason) => Self::InvalidResponse(reason),
            RestError::Rejected(status, body) => {
                // The body may not be Confluent's error object, for example if a proxy responded.
                let error = serde_json::from_slice(&body).unwrap_or_else(|_| ErrorBody {
                    error_code: status.as_u16().into(),
                    message: format!("HTTP status {status}"),
                });
                Self::Rejected {
                    status: status.as_u16(),
                    error_code: error.error_code,
                    message: error.message,
                }
            }
        }
    }
}

type Result<T> = std::result::Result<T, RegistryError>;

/// One version of a subject.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct SubjectVersion {
    /// The subject.
    pub subject: String,
    /// The version, from 1.
    pub version: i32,
    /// The schema's id.
    pub id: i32,
    /// The schema.
    #[serde(flatten)]
    pub source: SchemaSource,
}

/// A record's key or value, converted to JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The id of its schema.
    pub id: i32,
    /// Compact JSON text.
    pub json: String,
}

/// A schema that has just been fetched and parsed.
struct LoadedSchema {
    schema: RegisteredSchema,
    /// An estimate, which is the schema's weight in the cache.
    memory_bytes: usize,
}

/// A blocking registry client. Clones share connections and a bounded cache.
///
/// Every method that sends a request fails with [`RegistryError::Unreachable`],
/// [`RegistryError::Rejected`] or [`RegistryError::InvalidResponse`]. Redirects are not followed,
/// so credentials reach no other server.
#[derive(Debug, Clone)]
pub struct RegistryClient {
    rest: RestClient,
    by_id: Arc<ExpiringCache<i32, Result<RegisteredSchema>>>,
    latest_ids: Arc<ExpiringCache<String, i32>>,
    /// The pairs of subject and schema id that [`Self::has_schema`] has confirmed.
    uses: Arc<ExpiringCache<(String, i32), ()>>,
}

impl RegistryClient {
    /// Creates a client without connecting. HTTPS trusts the certificates in `trust`, or else the
    /// system's CAs.
    ///
    /// # Errors
    /// The URL or the truststore is invalid.
    pub fn new(url: &str, trust: Option<&Keystore>) -> Result<Self> {
        Ok(Self {
            rest: RestClient::new(url, trust, CONTENT_TYPE)?,
            by_id: Arc::default(),
            latest_ids: Arc::default(),
            uses: Arc::default(),
        })
    }

    /// Returns a client that sends this `Authorization` header, and has a cache of its own.
    #[must_use]
    pub fn with_authorization(&self, header: Option<Secret>) -> Self {
        let mut rest = self.rest.clone();
        rest.authorization = header;
        Self {
            rest,
            by_id: Arc::default(),
            latest_ids: Arc::default(),
            uses: Arc::default(),
        }
    }

    /// Returns a client that authenticates with Kafka credentials, and has a cache of its own.
    #[must_use]
    pub fn with_credentials(&self, credentials: Option<&SaslCredentials>) -> Self {
        self.with_authorization(credentials.and_then(authorization))
    }

    /// Returns the subjects that the user may read.
    pub fn subjects(&self) -> Result<Vec<String>> {
        self.call(Method::GET, "/subjects", String::new())
    }

    /// Returns a subject's versions.
    pub fn versions(&self, subject: &str) -> Result<Vec<i32>> {
        let path = format!("/subjects/{}/versions", escape(subject));
        self.call(Method::GET, &path, String::new())
    }

    /// Returns a version of a subject, or the latest.
    pub fn version(&self, subject: &str, version: Option<i32>) -> Result<SubjectVersion> {
        let version = version.map_or("latest".to_owned(), |version| version.to_string());
        let path = format!("/subjects/{}/versions/{version}", escape(subject));
        self.call(Method::GET, &path, String::new())
    }

    /// Registers a schema under a subject, unless it is there already. Returns its id.
    pub fn register(&self, subject: &str, source: &SchemaSource) -> Result<i32> {
        #[derive(Deserialize)]
        struct Response {
            id: i32,
        }
        let path = format!("/subjects/{}/versions", escape(subject));
        let response: Response = self.call(Method::POST, &path, json!(source).to_string())?;
        Ok(response.id)
    }

    /// Returns the version of a subject that has this schema.
    pub fn lookup(&self, subject: &str, source: &SchemaSource) -> Result<Option<SubjectVersion>> {
        let path = format!("/subjects/{}", escape(subject));
        match self.call(Method::POST, &path, json!(source).to_string()) {
            Err(RegistryError::Rejected { status: 404, .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns why a schema could not be registered under the subject's compatibility level, or
    /// nothing if it could.
    pub fn check(&self, subject: &str, source: &SchemaSource) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Response {
            is_compatible: bool,
            #[serde(default)]
            messages: Vec<String>,
        }
        let subject = escape(subject);
        let path = format!("/compatibility/subjects/{subject}/versions?verbose=true");
        let response: Response = self.call(Method::POST, &path, json!(source).to_string())?;

        if response.is_compatible {
            return Ok(Vec::new());
        }
        if response.messages.is_empty() {
            return Ok(vec!["no reason was given".to_owned()]);
        }
        Ok(response.messages)
    }

    /// Deletes one version or a whole subject, and returns the deleted versions. A permanent
    /// deletion must follow a soft one.
    pub fn delete(&self, subject: &str, version: Option<i32>, permanent: bool) -> Result<Vec<i32>> {
        let subject = escape(subject);
        let Some(version) = version else {
            let path = format!("/subjects/{subject}?permanent={permanent}");
            return self.call(Method::DELETE, &path, String::new());
        };
        let path = format!("/subjects/{subject}/versions/{version}?permanent={permanent}");
        Ok(vec![self.call(Method::DELETE, &path, String::new())?])
    }

    /// Returns the compatibility level in effect for a subject, or the global one.
    pub fn compatibility(&self, subject: Option<&str>) -> Result<CompatibilityLevel> {
        #[derive(Deserialize)]
        struct Response {
            #[serde(default, rename = "compatibilityLevel")]
            level: CompatibilityLevel,
        }
        let path = format!("{}?defaultToGlobal=true", config_path(subject));
        let response: Response = self.call(Method::GET, &path, String::new())?;
        Ok(response.level)
    }

    /// Sets the compatibility level of a subject, or the global one.
    pub fn set_compatibility(
        &self,
        subject: Option<&str>,
        level: CompatibilityLevel,
    ) -> Result<()> {
        let body = json!({ "compatibility": level }).to_string();
        self.call::<serde::de::IgnoredAny>(Method::PUT, &config_path(subject), body)?;
        Ok(())
    }

    /// Returns the text and the references of the schema with this id.
    pub fn source(&self, id: i32) -> Result<SchemaSource> {
        self.call(Method::GET, &format!("/schemas/ids/{id}"), String::new())
    }

    /// Returns the parsed schema with this id.
    ///
    /// Failures are cached too. Any value that starts with a zero byte looks as if it had a schema
    /// id, and such records would otherwise cause one request each.
    pub fn schema(&self, id: i32) -> Result<RegisteredSchema> {
        if let Some(cached) = self.by_id.get(&id, Instant::now()) {
            return cached;
        }

        let (loaded, weight, lifetime) = match self.load(id) {
            Ok(loaded) => (Ok(loaded.schema), loaded.memory_bytes, SCHEMA_LIFETIME),
            Err(error) => (Err(error.clone()), error.to_string().len(), LOOKUP_LIFETIME),
        };
        let now = Instant::now();
        self.by_id.insert(id, loaded.clone(), weight, now, lifetime);
        loaded
    }

    /// Returns whether a version of the subject has the schema with this id. A deletion may go
    /// unnoticed for ten seconds.
    pub fn has_schema(&self, subject: &str, id: i32) -> Result<bool> {
        let key = (subject.to_owned(), id);
        if self.uses.get(&key, Instant::now()).is_some() {
            return Ok(true);
        }

        // Cache only a positive result, so that a new registration is seen at once.
        let path = format!("/schemas/ids/{id}/subjects");
        let subjects: Vec<String> = self.call(Method::GET, &path, String::new())?;
        let has_schema = subjects.contains(&key.0);
        if has_schema {
            self.uses
                .insert(key, (), subject.len(), Instant::now(), SCHEMA_LIFETIME);
        }
        Ok(has_schema)
    }

    /// Returns the parsed latest version of a subject, which may be two seconds out of date.
    pub fn latest(&self, subject: &str) -> Result<RegisteredSchema> {
        let key = subject.to_owned();
        if let Some(id) = self.latest_ids.get(&key, Instant::now()) {
            return self.schema(id);
        }

        let id = self.version(subject, None)?.id;
        let weight = subject.len();
        let now = Instant::now();
        self.latest_ids
            .insert(key, id, weight, now, LOOKUP_LIFETIME);
        self.schema(id)
    }

    /// Converts a key or value to JSON, given its [`schema_id_header`](crate::schema_id_header) if
    /// it has one. Returns `None` if it has no schema id.
    pub fn decode(&self, bytes: &[u8], header: Option<&[u8]>) -> Result<Option<Decoded>> {
        let Some(SchemaPayload { id, payload }) = split_schema_id(bytes, header) else {
            return Ok(None);
        };
        let json = self
            .schema(id)?
            .schema
            .decode(&payload, UnionStyle::Plain)?;
        Ok(Some(Decoded { id, json }))
    }

    /// Fetches and parses a schema.
    fn load(&self, id: i32) -> Result<LoadedSchema> {
        let source = self.source(id)?;
        let mut closure = ReferenceClosure::default();
        self.resolve(&source.references, &mut closure)?;
        let texts = closure.texts.iter();
        let dependencies: Vec<_> = texts
            .map(|(name, text)| Dependency { name, text })
            .collect();

        let schema = Schema::parse(source.schema_type, &source.schema, &dependencies)?;
        let memory_bytes = schema.memory_bytes(source.schema.len() + closure.bytes);
        let schema = Arc::new(schema);
        Ok(LoadedSchema {
            schema: RegisteredSchema { id, schema },
            memory_bytes,
        })
    }

    /// Fetches referenced schemas depth first. [`DEPENDENCIES_MAX`] also limits the recursion.
    fn resolve(&self, references: &[Reference], closure: &mut ReferenceClosure) -> Result<()> {
        for reference in references {
            if !closure.names.insert(reference.name.clone()) {
                continue;
            }
            let count = closure.names.len();
            check_limit("the number of referenced schemas", count, DEPENDENCIES_MAX)?;

            // Include deleted versions: a soft-deleted schema may reference a schema that was
            // deleted later.
            let subject = escape(&reference.subject);
            let version = reference.version;
            let path = format!("/subjects/{subject}/versions/{version}?deleted=true");
            let source: SchemaSource = self.call(Method::GET, &path, String::new())?;

            closure.bytes += source.schema.len();
            let what = "the size of the referenced schemas in bytes";
            check_limit(what, closure.bytes, DEPENDENCY_BYTES_MAX)?;

            // Add a schema after its own references, which is the order that parsing needs.
            self.resolve(&source.references, closure)?;
            closure.texts.push((reference.name.clone(), source.schema));
        }
        Ok(())
    }

    fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: String) -> Result<T> {
        Ok(self.rest.call(method, path, body)?)
    }
}

/// The schemas that one schema references, directly or indirectly.
#[derive(Default)]
struct ReferenceClosure {
    /// The names of the references visited so far.
    names: HashSet<String>,
    /// The name and text of each schema, listed after the schemas that it references.
    texts: Vec<(String, String)>,
    /// The total size of the texts.
    bytes: usize,
}

fn config_path(subject: Option<&str>) -> String {
    subject.map_or("/config".to_owned(), |name| {
        format!("/config/{}", escape(name))
    })
}
