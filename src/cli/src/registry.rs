//! Selects the schema registry that a command uses, and encodes the records of `produce --schema`.
//!
//! [`RegistryArgs`] is the `--registry-url` flag, from which a command gets its client.
//! [`EncodeArgs::encoder`] fetches the selected schemas once. The resulting [`RecordEncoder`]
//! converts each JSON key or value to its schema's wire format.

use anyhow::Context as _;
use clap::Args;
use tailwater_client::Record;
use tailwater_schema::{
    EncodeOptions, RegisteredSchema, RegistryClient, RegistryError, subject_name,
};
use tailwater_settings::client::{REGISTRY_URL_KEY, Target};
use tailwater_terminal::Usage;

use crate::service_url::ServiceUrl;

/// The argument that selects a schema registry.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RegistryArgs {
    /// Schema registry URL. Your Kafka credentials are sent only to a URL from this flag or the client
    /// settings [default: schema.registry.url in -F or the profile, $TAILWATER_REGISTRY_URL, or port 8081 if the broker is localhost:9092]
    #[arg(long, global = true, value_name = "URL")]
    registry_url: Option<String>,
}

impl RegistryArgs {
    pub(crate) fn url(&self) -> ServiceUrl<'_> {
        ServiceUrl {
            flag: self.registry_url.as_deref(),
            property: REGISTRY_URL_KEY,
            variable: "TAILWATER_REGISTRY_URL",
            local: "http://127.0.0.1:8081",
        }
    }

    /// Returns a client, or `None` if no registry is named and the broker is not at the default
    /// address. Does not connect.
    pub(crate) fn client_if_known(
        &self,
        target: &Target,
    ) -> anyhow::Result<Option<RegistryClient>> {
        let Some(endpoint) = self.url().resolve(target)? else {
            return Ok(None);
        };
        let client = RegistryClient::new(&endpoint.url, endpoint.trust.as_ref());
        let client = client.map_err(|error| Usage(error.to_string()))?;
        Ok(Some(client.with_authorization(endpoint.authorization)))
    }

    /// Returns a client. Does not connect.
    pub(crate) fn client(&self, target: &Target) -> anyhow::Result<RegistryClient> {
        let message = "no schema registry is configured: pass --registry-url URL, such as \
                       http://127.0.0.1:8081";
        let missing = || Usage(message.to_owned());
        Ok(self.client_if_known(target)?.ok_or_else(missing)?)
    }
}

/// Returns a hint on how to fix a registry error, if one is known.
pub(crate) fn hint(error: &RegistryError) -> Option<&'static str> {
    match error {
        RegistryError::Unreachable(_) => Some(
            "start it with `tailwater serve --services registry`, or select another one with \
             --registry-url URL",
        ),
        RegistryError::Rejected { status: 401, .. } => Some(
            "check your Kafka credentials, and that you name the registry with --registry-url URL \
             or the client property schema.registry.url, because they are sent only then",
        ),
        // 40401 is the registry API's code for a subject that does not exist.
        RegistryError::Rejected {
            error_code: 40401, ..
        } => Some("list the existing subjects with `tailwater schemas list`"),
        _ => None,
    }
}

/// The arguments with which `produce` encodes records.
#[derive(Debug, Args)]
pub(crate) struct EncodeArgs {
    /// Encode JSON values with the latest schema of the subject TOPIC-value, or with
    /// --schema=SUBJECT or --schema=ID
    #[arg(long, value_name = "SUBJECT|ID", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    schema: Option<String>,
    /// Encode JSON keys in the same way, by default with the subject TOPIC-key
    #[arg(long, value_name = "SUBJECT|ID", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    key_schema: Option<String>,
    /// Protobuf message of the values [default: the first one in the schema]
    #[arg(long, value_name = "NAME", requires = "schema")]
    message: Option<String>,
    #[command(flatten)]
    registry: RegistryArgs,
}

/// Converts JSON keys and values to the wire format of their schemas.
pub(crate) struct RecordEncoder {
    key: Option<RegisteredSchema>,
    value: Option<RegisteredSchema>,
    value_options: EncodeOptions,
}

impl EncodeArgs {
    /// Fetches the selected schemas.
    pub(crate) fn encoder(&self, topic: &str, target: &Target) -> anyhow::Result<RecordEncoder> {
        let fetch = |selected: &Option<String>, is_key| {
            let Some(selected) = selected else {
                return anyhow::Ok(None);
            };

            // A number is a schema ID, and any other text is a subject. The bare flag selects the
            // topic's own subject.
            let registry = self.registry.client(target)?;
            Ok(Some(match selected.parse() {
                Ok(id) => registry.schema(id)?,
                Err(_) if selected.is_empty() => registry.latest(&subject_name(topic, is_key))?,
                Err(_) => registry.latest(selected)?,
            }))
        };

        Ok(RecordEncoder {
            key: fetch(&self.key_schema, true)?,
            value: fetch(&self.schema, false)?,
            value_options: EncodeOptions {
                message: self.message.clone(),
                ..EncodeOptions::default()
            },
        })
    }
}

impl RecordEncoder {
    /// Encodes a record's key and value. Null stays null.
    pub(crate) fn encode(&self, mut record: Record) -> anyhow::Result<Record> {
        let key_options = EncodeOptions::default();
        for (name, part, schema, options) in [
            ("key", &mut record.key, &self.key, &key_options),
            ("value", &mut record.value, &self.value, &self.value_options),
        ] {
            if let (Some(bytes), Some(schema)) = (part, schema) {
                let context = || {
                    format!(
                        "cannot encode the {name} with schema {} (to select another, write \
                         --schema=SUBJECT with the `=`)",
                        schema.id
                    )
                };
                let json = std::str::from_utf8(bytes).with_context(context)?;
                *bytes = schema.encode(json, options).with_context(context)?.into();
            }
        }
        Ok(record)
    }
}
