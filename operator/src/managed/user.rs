//! The `User` resource, and the Secret from which its applications take their settings.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PostParams};
use kube::{Api, CustomResource, ResourceExt as _};
use ring::rand::{SecureRandom as _, SystemRandom};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_cli::ApplyScope;

use super::{Application, ClusterReference, Managed, ManagedStatus};
use crate::cluster::Cluster;
use crate::connection::{ADMIN_USER, Connection, read_secret, secret_text, unavailable};
use crate::context::{Context, Error};
use crate::resource::{
    DeletionPolicy, any_object, is_owned_by, owner_references, server_side_apply,
};

const MECHANISM: &str = "SCRAM-SHA-512";
const PASSWORD_REFERENCE: &str = "env:PASSWORD";

/// A SCRAM user with all of its ACLs and quotas. The Secret NAME-credentials gets its password and
/// the other settings of a client.
#[derive(Debug, Clone, CustomResource, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "has(self.userName) ? has(oldSelf.userName) && self.userName == oldSelf.userName \
             : !has(oldSelf.userName)",
    "message": "userName cannot change"
}]))]
#[kube(
    group = "tailwater.dev",
    version = "v1alpha1",
    kind = "User",
    doc = "A user of a Tailwater cluster.",
    namespaced,
    status = "ManagedStatus",
    shortname = "twu",
    category = "tailwater",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster.name"),
    printcolumn(
        name = "Status",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].message"
    )
)]
pub struct UserSpec {
    /// The Cluster that has the user. It must have SASL enabled.
    cluster: ClusterReference,
    /// The user's name, if it is not that of this resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = "^[a-zA-Z0-9][-._@a-zA-Z0-9]*$"))]
    user_name: Option<String>,
    /// A Secret in this namespace that has the password. Default: a random password.
    #[serde(skip_serializing_if = "Option::is_none")]
    password_secret: Option<SecretKey>,
    /// All ACLs of the user. Others that name the user are removed.
    #[serde(default)]
    acls: Vec<AclRule>,
    /// All quotas of the user, by the names produce, fetch, request and mutations.
    #[serde(default)]
    #[schemars(schema_with = "any_object")]
    quotas: BTreeMap<String, Value>,
    /// Whether deleting this resource removes the user, its ACLs and its quotas (Delete) or not
    /// (Retain).
    #[serde(default = "delete")]
    deletion_policy: DeletionPolicy,
}

/// A user is not data, and whoever deletes one expects its access to end.
fn delete() -> DeletionPolicy {
    DeletionPolicy::Delete
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
struct SecretKey {
    /// The name of the Secret.
    #[schemars(regex(pattern = "^[a-z0-9][-.a-z0-9]*$"))]
    name: String,
    /// The key that has the password.
    key: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
struct AclRule {
    /// The resource as in `tailwater acls allow`, such as topic:orders, group:shop-* or cluster.
    resource: String,
    /// literal or prefixed, which makes a final * part of the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern: Option<String>,
    /// The only client address to which the rule applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    /// The operations to allow, such as read, write and describe.
    #[serde(default)]
    allow: Vec<String>,
    /// The operations to deny.
    #[serde(default)]
    deny: Vec<String>,
}

impl User {
    fn user_name(&self) -> &str {
        let name = self.spec.user_name.as_ref().or(self.metadata.name.as_ref());
        name.map_or("", String::as_str)
    }

    /// Returns the application that leaves only what `file` lists within this user's scope.
    fn leaving(&self, file: Value) -> Application {
        Application {
            scope: ApplyScope::User(self.user_name().to_owned()),
            file,
            secrets: BTreeMap::new(),
            prunes: true,
            allows_destructive: true,
        }
    }

    /// Writes the Secret for the user's applications, and returns the password. This comes before
    /// the cluster gets the password, so that a generated one is never lost.
    async fn write_credentials(
        &self,
        context: &Context,
        connection: &Connection,
    ) -> Result<String, Error> {
        let secrets: Api<Secret> = context.api_beside(self);
        let name = format!("{}-credentials", self.name_any());
        let stored = secrets.get_opt(&name).await?;
        if stored
            .as_ref()
            .is_some_and(|stored| !is_owned_by(stored, self))
        {
            return Err(unavailable(format!(
                "the Secret {name} belongs to something else"
            )));
        }

        let stored_password = stored
            .as_ref()
            .and_then(|stored| secret_text(stored, "password"));
        let password = match (&self.spec.password_secret, stored_password) {
            (Some(source), _) => {
                let text = read_secret(&secrets, &source.name, &source.key).await?;
                text.lines().next().unwrap_or_default().to_owned()
            }
            (None, Some(password)) => password,
            (None, None) => random_password()?,
        };

        let files = client_files(self.user_name(), &password, connection).into_iter();
        let data = files.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes())));
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                owner_references: Some(owner_references(self)),
                ..ObjectMeta::default()
            },
            data: Some(data.collect()),
            ..Secret::default()
        };
        match stored {
            None => drop(secrets.create(&PostParams::default(), &secret).await?),
            Some(stored) if stored.data == secret.data => {}
            Some(_) => drop(
                secrets
                    .patch(&name, &server_side_apply(), &Patch::Apply(secret))
                    .await?,
            ),
        }
        Ok(password)
    }
}

fn random_password() -> Result<String, Error> {
    let mut bytes = [0; 24];
    SystemRandom::new().fill(&mut bytes).map_err(unavailable)?;
    Ok(hex::encode(bytes))
}

/// Returns the keys of a user's Secret. `client.properties` is for Kafka's Java clients and tools,
/// and for `tailwater -F`.
fn client_files(
    user: &str,
    password: &str,
    connection: &Connection,
) -> BTreeMap<&'static str, String> {
    let endpoints = &connection.endpoints;
    let quoted = password.replace('\\', r"\\").replace('"', "\\\"");
    let login = format!(
        "org.apache.kafka.common.security.scram.ScramLoginModule required username=\"{user}\" \
         password=\"{quoted}\";"
    );
    let mut files = BTreeMap::from([
        ("bootstrap.servers", endpoints.bootstrap_servers.clone()),
        ("security.protocol", endpoints.security_protocol.clone()),
        ("sasl.mechanism", MECHANISM.to_owned()),
        ("sasl.jaas.config", login),
    ]);

    let mut properties = String::new();
    for (key, value) in &files {
        properties += &property(key, value);
    }
    if let Some(ca) = &connection.ca {
        properties += &property("ssl.truststore.type", "PEM");
        properties += &property("ssl.truststore.certificates", ca);
        files.insert("ca.crt", ca.clone());
    }

    files.insert("client.properties", properties);
    files.insert("username", user.to_owned());
    files.insert("password", password.to_owned());
    files
}

/// Formats a line of a Java properties file.
fn property(key: &str, value: &str) -> String {
    let mut line = format!("{key}=");
    for unit in value.encode_utf16() {
        match u8::try_from(unit) {
            Ok(b'\\') => line += r"\\",
            Ok(b'\n') => line += r"\n",
            Ok(byte @ b' '..=b'~') => line.push(byte.into()),
            _ => line += &format!(r"\u{unit:04x}"),
        }
    }
    line + "\n"
}

impl Managed for User {
    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster
    }

    fn status(&self) -> Option<&ManagedStatus> {
        self.status.as_ref()
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.user_name() == other.user_name()
    }

    async fn application(
        &self,
        context: &Context,
        cluster: &Cluster,
        connection: &Connection,
    ) -> Result<Application, Error> {
        let name = self.user_name();
        if [ADMIN_USER, "tailwater-services"].contains(&name) {
            let message = format!("the cluster itself needs the user {name}: choose another name");
            return Err(Error::Rejected(message));
        }
        if connection.endpoints.admin_secret.is_none() {
            let cluster = cluster.name_any();
            return Err(unavailable(format!(
                "the Cluster {cluster} does not have sasl.enabled"
            )));
        }

        let mut acls = Vec::new();
        for rule in &self.spec.acls {
            let mut entry = json!(rule);
            entry["principal"] = json!(format!("User:{name}"));
            acls.push(entry);
        }
        let mut application = self.leaving(json!({
            "users": {name: {"password": PASSWORD_REFERENCE}},
            "acls": acls,
            // The `=` keeps a user called `default` from being the default of all users.
            "quotas": [{"user": format!("={name}"), "limits": self.spec.quotas}],
        }));

        let password = self.write_credentials(context, connection).await?;
        application
            .secrets
            .insert(PASSWORD_REFERENCE.to_owned(), password);
        Ok(application)
    }

    fn deletion(&self) -> Option<Application> {
        let deletes = self.spec.deletion_policy == DeletionPolicy::Delete;
        deletes.then(|| self.leaving(json!({"users": {}, "acls": [], "quotas": []})))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_are_escaped_to_one_line_of_ascii() {
        assert_eq!(
            property("key", "a\\b\né\r"),
            "key=a\\\\b\\n\\u00e9\\u000d\n"
        );
    }
}
