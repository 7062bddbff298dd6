//! Turns a form that a console user has submitted into a [`Change`], which the user must then
//! confirm. Nothing is modified here.
//!
//! If Kafka can validate the request without applying it (`validate_only`), the broker is asked to
//! do so, and the user sees its errors before the confirmation. That is the argument `true` in the
//! calls of [`change`].

use tailwater_client::{NewTopic, QuotaEntity};
use tailwater_security::tls::Secret;
use tailwater_security::{Acl, NamePattern, Operation, Permission, ResourceType};

use super::{
    Change, ConfigEdit, ConnectorChange, JobChange, OffsetReset, ProduceChange, Purge,
    SchemaChange, SiteChange,
};
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Kafka};
use crate::location::Location;

/// The forms that could have records copied to a place where no mask applies.
const COPYING_FORMS: [&str; 4] = [
    "create-job",
    "set-job-policy",
    "create-connector",
    "edit-connector",
];

/// Parses and validates the form named `kind`.
pub(super) async fn change(cx: &mut Context, kind: &str, fields: &Location) -> Result<Change> {
    if COPYING_FORMS.contains(&kind) && !cx.console.config.masks.is_empty() {
        return Err(ConsoleError::Disabled(
            "This console masks fields, so it does not create or edit jobs and connectors, which \
             could copy those fields elsewhere. Use the command line.",
        ));
    }

    let text = |name: &str| fields.required(name).map(str::to_owned);
    let client = &mut cx.client;
    Ok(match kind {
        "create-topic" => {
            let topic = NewTopic {
                name: text("topic")?.trim().to_owned(),
                partitions: fields.number("partitions")?,
                replicas: fields.number("replicas")?,
                configs: pairs(fields, "configs")?,
            };
            client.create_topic(&topic, true).await?;
            Change::CreateTopic(topic)
        }
        "delete-topic" => Change::DeleteTopic(kafka::topic(client, &text("topic")?).await?),
        "purge-topic" => Change::Purge(Box::pin(Purge::plan(client, &text("topic")?)).await?),
        "add-partitions" => {
            let topic = text("topic")?;
            let total = fields.required_number("total")?;
            client.add_partitions(&topic, total, true).await?;
            Change::AddPartitions { topic, total }
        }
        "set-config" | "reset-config" => {
            let edit = Box::pin(ConfigEdit::parse(client, kind, fields)).await?;
            edit.send(client, true).await?;
            Change::Config(edit)
        }
        "produce" => Change::Produce(ProduceChange::parse_new(cx, fields).await?),
        "resend" | "edit-message" => {
            let is_edited = kind == "edit-message";
            Change::Produce(ProduceChange::parse_resend(cx, fields, is_edited).await?)
        }
        "reset-offsets" => Change::ResetOffsets(Box::pin(OffsetReset::plan(client, fields)).await?),
        "delete-group" => Change::DeleteGroup(text("group")?),
        "set-password" => Change::SetPassword {
            user: text("user")?,
            password: Secret(text("password")?),
        },
        "delete-user" => delete_user(client, text("user")?).await?,
        "create-acl" => Change::CreateAcl(new_acl(fields)?),
        "delete-acl" => Change::DeleteAcl(acl(fields)?),
        "set-quota" => Change::SetQuota {
            entity: entity(fields)?,
            key: text("key")?,
            value: Some(fields.required_number("value")?),
        },
        "remove-quota" => Change::SetQuota {
            entity: entity(fields)?,
            key: text("key")?,
            value: None,
        },
        _ if kind.ends_with("-connector") => {
            Change::Connector(ConnectorChange::parse(cx, kind, fields).await?)
        }
        _ if SiteChange::FORMS.contains(&kind) => {
            Change::Site(Box::new(SiteChange::parse(cx, kind, fields).await?))
        }
        _ if SchemaChange::FORMS.contains(&kind) => {
            Change::Schema(SchemaChange::parse(cx, kind, fields).await?)
        }
        _ if JobChange::FORMS.contains(&kind) => Change::Job(JobChange::parse(kind, fields)?),
        _ => {
            return Err(ConsoleError::NotFound(format!(
                "There is no change `{kind}`."
            )));
        }
    })
}

/// Parses a field with one `key=value` per line.
pub(super) fn pairs(fields: &Location, name: &str) -> Result<Vec<(String, String)>> {
    let lines = fields
        .get(name)
        .unwrap_or_default()
        .lines()
        .filter(|line| !line.trim().is_empty());
    let pair = |line: &str| match line.split_once('=') {
        Some((key, value)) => Ok((key.trim().to_owned(), value.trim().to_owned())),
        None => Err(ConsoleError::Invalid(format!(
            "Write `{line}` as `key=value`."
        ))),
    };
    lines.map(pair).collect()
}

/// Finds the credentials that a user has.
async fn delete_user(client: &mut Kafka, user: String) -> Result<Change> {
    let all = client.credentials().await?;
    let mechanisms: Vec<_> = all
        .iter()
        .filter(|credential| credential.user == user)
        .filter_map(|credential| credential.mechanism)
        .collect();
    if mechanisms.is_empty() {
        return Err(ConsoleError::NotFound(format!(
            "There is no user `{user}`."
        )));
    }
    Ok(Change::DeleteUser { user, mechanisms })
}

/// Parses an ACL that is to be created. One that is to be deleted is not checked, because other
/// tools may have stored it.
fn new_acl(fields: &Location) -> Result<Acl> {
    let acl = acl(fields)?;
    acl.check_input()
        .map_err(|error| ConsoleError::Invalid(format!("The ACL is invalid: {error}.")))?;
    Ok(acl)
}

fn acl(fields: &Location) -> Result<Acl> {
    /// Parses a required field as the value in `all` that has this name.
    fn choice<T: Copy>(
        fields: &Location,
        field: &str,
        all: &[T],
        name: fn(T) -> &'static str,
    ) -> Result<T> {
        let text = fields.required(field)?;
        let found = all.iter().copied().find(|value| name(*value) == text);
        found.ok_or_else(|| ConsoleError::Invalid(format!("`{text}` is not a valid {field}.")))
    }

    let resource = choice(fields, "resource", ResourceType::ALL, ResourceType::name)?;
    let name = match resource {
        ResourceType::Cluster => fields.get("name").unwrap_or("kafka-cluster"),
        _ => fields.required("name")?,
    };
    let principal = fields.required("principal")?;
    Ok(Acl {
        resource,
        pattern: choice(fields, "pattern", NamePattern::ALL, NamePattern::name)?,
        name: name.into(),
        // A principal without a type is a user.
        principal: if principal.contains(':') {
            principal.into()
        } else {
            format!("User:{principal}").into()
        },
        host: fields.get("host").unwrap_or("*").into(),
        operation: choice(fields, "operation", Operation::ALL, Operation::name)?,
        permission: choice(fields, "permission", Permission::ALL, Permission::name)?,
    })
}

/// Parses a quota entity, in which the name `(default)` stands for the default entity.
fn entity(fields: &Location) -> Result<QuotaEntity> {
    let mut entity = Vec::new();
    for kind in ["user", "client-id", "ip"] {
        match fields.get(kind) {
            Some("(default)") => entity.push((kind.to_owned(), None)),
            Some(name) => entity.push((kind.to_owned(), Some(name.to_owned()))),
            None => {}
        }
    }

    if entity.is_empty() {
        return Err(ConsoleError::Invalid(
            "Name a user, a client ID or an IP address.".to_owned(),
        ));
    }
    Ok(QuotaEntity::from_iter(entity))
}
