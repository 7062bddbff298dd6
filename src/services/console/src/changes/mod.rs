//! Everything that a console user can modify in the cluster. Each *change* takes two steps, so that
//! the user sees what will happen before it does.
//!
//! [`plan`] validates a submitted form, stores the resulting [`Change`] in the session, and renders
//! a confirmation page. [`confirm`] applies exactly that change, at most once and only to the same
//! objects, and logs it. The browser is then redirected to a page with a *notice*, a one-line
//! report of what was done.

mod apply;
mod config;
mod connector;
mod job;
mod parse;
mod produce;
mod purge;
mod reset;
mod schema;
mod site;
mod target;

use std::sync::Arc;

use maud::html;
use tailwater_client::{NewTopic, QuotaEntity, Topic};
use tailwater_security::tls::Secret;
use tailwater_security::{Acl, Scram, escape};
use tailwater_service::Peer;

use self::config::ConfigEdit;
use self::connector::ConnectorChange;
use self::job::JobChange;
use self::produce::ProduceChange;
use self::purge::Purge;
use self::reset::OffsetReset;
use self::schema::SchemaChange;
use self::site::SiteChange;
use self::target::{Target, Targets};
use crate::context::{Console, Context};
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::session::Session;
use crate::view::layout::Page;
use crate::view::{form, format, prose};

/// The most lines of detail that a confirmation lists.
const DETAILS_MAX: usize = 100;

/// A validated change.
#[derive(Clone)]
pub(crate) enum Change {
    CreateTopic(NewTopic),
    DeleteTopic(Arc<Topic>),
    Purge(Purge),
    AddPartitions {
        topic: String,
        total: i32,
    },
    Config(ConfigEdit),
    Schema(SchemaChange),
    Produce(ProduceChange),
    ResetOffsets(OffsetReset),
    DeleteGroup(String),
    SetPassword {
        user: String,
        password: Secret,
    },
    DeleteUser {
        user: String,
        mechanisms: Vec<Scram>,
    },
    CreateAcl(Acl),
    DeleteAcl(Acl),
    /// A change to a background job of the analytics service, such as a sink.
    Job(JobChange),
    Connector(ConnectorChange),
    /// A change to edge sites, which are remote brokers that forward records to this cluster.
    Site(Box<SiteChange>),
    SetQuota {
        entity: QuotaEntity,
        key: String,
        value: Option<f64>,
    },
}

/// A change that awaits its confirmation.
#[derive(Clone)]
pub(crate) struct PlannedChange {
    change: Change,
    targets: Targets,
}

/// The words for a change in the confirmation, the notice and the log. They contain no passwords or
/// record contents.
struct Description {
    /// The imperative, such as `Delete`.
    verb: &'static str,
    /// The verb's past tense, such as `Deleted`.
    past_tense: &'static str,
    /// What the verb applies to, with names in backticks.
    object: String,
}

impl Description {
    fn new(verb: &'static str, past_tense: &'static str, object: String) -> Self {
        Self {
            verb,
            past_tense,
            object,
        }
    }
}

/// Formats a quota entity, such as `user=alice, client-id=(default)`.
pub(crate) fn entity_text(entity: &QuotaEntity) -> String {
    format::list(
        entity
            .iter()
            .map(|(kind, name)| format!("{kind}={}", name.as_deref().unwrap_or("(default)"))),
    )
}

fn acl_text(acl: &Acl) -> String {
    let permission = acl.permission.name();
    let operation = acl.operation.name();
    let pattern = acl.pattern.name();
    let resource = acl.resource.name();
    format!(
        "{permission} `{}` from host `{}` to {operation} {pattern} {resource} `{}`",
        acl.principal, acl.host, acl.name
    )
}

impl Change {
    fn describe(&self) -> Description {
        match self {
            Self::Produce(produce) => produce.describe(),
            Self::Purge(purge) => purge.describe(),
            Self::Job(job) => job.describe(),
            Self::Connector(connector) => connector.describe(),
            Self::Site(site) => site.describe(),
            Self::Config(config) => config.describe(),
            Self::Schema(schema) => schema.describe(),
            Self::CreateTopic(topic) => {
                Description::new("Create", "Created", format!("topic `{}`", topic.name))
            }
            Self::DeleteTopic(topic) => {
                Description::new("Delete", "Deleted", format!("topic `{}`", topic.name))
            }
            Self::AddPartitions { topic, total } => {
                let object = format!("the partition count of `{topic}` to {total}");
                Description::new("Increase", "Increased", object)
            }
            Self::ResetOffsets(reset) => reset.describe(),
            Self::DeleteGroup(group) => {
                Description::new("Delete", "Deleted", format!("group `{group}`"))
            }
            Self::SetPassword { user, .. } => {
                Description::new("Set", "Set", format!("the password of user `{user}`"))
            }
            Self::DeleteUser { user, .. } => {
                Description::new("Delete", "Deleted", format!("user `{user}`"))
            }
            Self::CreateAcl(acl) => {
                Description::new("Create", "Created", format!("the ACL {}", acl_text(acl)))
            }
            Self::DeleteAcl(acl) => {
                Description::new("Delete", "Deleted", format!("the ACL {}", acl_text(acl)))
            }
            Self::SetQuota { entity, key, value } => {
                let entity = entity_text(entity);
                match value {
                    Some(value) => Description::new(
                        "Set",
                        "Set",
                        format!("the quota `{key}={value}` for `{entity}`"),
                    ),
                    None => Description::new(
                        "Remove",
                        "Removed",
                        format!("the quota `{key}` of `{entity}`"),
                    ),
                }
            }
        }
    }

    /// Returns what the user should know before confirming a destructive change.
    fn warning(&self) -> Option<&'static str> {
        Some(match self {
            Self::DeleteTopic(_) => {
                "All its messages are deleted. This cannot be undone, except that messages which \
                 were uploaded to a bucket can be restored for a grace period, a day by default."
            }
            Self::AddPartitions { .. } => {
                "Keys will map to other partitions, and the count cannot be reduced again."
            }
            Self::Purge(purge) => purge.warning(),
            Self::Config(config) => config.warning()?,
            Self::Schema(schema) => schema.warning()?,
            Self::ResetOffsets(_) => "The group's consumers will skip messages or read them again.",
            Self::DeleteGroup(_) => "Its committed offsets are deleted. This cannot be undone.",
            Self::DeleteUser { .. } => {
                "The user can no longer authenticate. Their ACLs and quotas remain."
            }
            Self::DeleteAcl(_) => "This changes the access of connected clients at once.",
            Self::Job(job) => job.warning()?,
            Self::Connector(connector) => connector.warning()?,
            Self::Site(site) => site.warning()?,
            _ => return None,
        })
    }

    /// Returns the labels and values that the confirmation lists.
    fn details(&self) -> Vec<(String, String)> {
        let line = |label: &str, value: Option<String>, otherwise: &str| {
            (
                label.to_owned(),
                value.unwrap_or_else(|| otherwise.to_owned()),
            )
        };

        match self {
            Self::CreateTopic(topic) => {
                let partitions = line(
                    "Partitions",
                    topic.partitions.map(|count| count.to_string()),
                    "broker default",
                );
                let replicas = line(
                    "Replication factor",
                    topic.replicas.map(|count| count.to_string()),
                    "broker default",
                );
                let mut lines = vec![partitions, replicas];
                lines.extend_from_slice(&topic.configs);
                lines
            }
            Self::Produce(produce) => produce.details(),
            Self::Purge(purge) => purge.details(),
            Self::ResetOffsets(reset) => reset.details(),
            Self::Config(config) => config.details.clone(),
            Self::Job(job) => job.details(),
            Self::Connector(connector) => connector.details.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns the objects that must not be replaced before the change is confirmed. `fields` is
    /// the form that the change was parsed from.
    fn targets(&self, fields: &Location) -> Vec<Target> {
        let topic = |name: &str| Target::Topic(name.to_owned());
        let target = match self {
            Self::ResetOffsets(reset) => return reset.targets(),
            Self::DeleteTopic(deleted) => Some(topic(&deleted.name)),
            Self::Purge(purge) => Some(topic(purge.topic())),
            Self::AddPartitions { topic: name, .. } => Some(topic(name)),
            Self::Config(_) => fields.get("topic").map(topic),
            Self::DeleteGroup(group) => Some(Target::Group(group.clone())),
            Self::Job(job) => job.target(),
            Self::Connector(connector) => connector.target(),
            Self::Schema(schema) => schema.target(),
            Self::Site(site) => site.target(),
            // These add something, or their object is only its name or its value.
            Self::CreateTopic(_)
            | Self::Produce(_)
            | Self::SetPassword { .. }
            | Self::DeleteUser { .. }
            | Self::CreateAcl(_)
            | Self::DeleteAcl(_)
            | Self::SetQuota { .. } => None,
        };
        Vec::from_iter(target)
    }

    /// Returns the text that the user must type to confirm.
    fn challenge(&self) -> Option<&str> {
        match self {
            Self::DeleteTopic(topic) => Some(&*topic.name),
            Self::Purge(purge) => Some(purge.topic()),
            _ => None,
        }
    }

    /// Returns the page that shows the change's effect.
    fn destination(&self) -> Location {
        let security = |tab| Location::new("/security").with("tab", tab);
        match self {
            Self::CreateTopic(_) | Self::DeleteTopic(_) => Location::new("/topics"),
            Self::AddPartitions { topic, .. } => Location::topic(topic),
            Self::Config(config) => config.destination.clone(),
            Self::Schema(schema) => schema.destination(),
            Self::Produce(produce) => produce.destination(),
            Self::Purge(purge) => Location::topic(purge.topic()),
            Self::ResetOffsets(reset) => Location::group(&reset.group),
            Self::DeleteGroup(_) => Location::new("/groups"),
            Self::SetPassword { .. } | Self::DeleteUser { .. } => security("users"),
            Self::CreateAcl(_) | Self::DeleteAcl(_) => security("acls"),
            Self::SetQuota { .. } => security("quotas"),
            Self::Job(job) => job.destination(),
            Self::Connector(connector) => connector.destination(),
            Self::Site(_) => Location::new("/fleet"),
        }
    }
}

/// Validates a form, and returns the page that asks for confirmation.
pub(crate) async fn plan(
    console: &Arc<Console>,
    session: &Arc<Session>,
    kind: &str,
    fields: &Location,
) -> Result<Page> {
    // Only a planned change can be confirmed, so this check covers every change.
    console.check_allows_changes()?;

    let mut cx = Context::open(console, session, fields).await?;
    let mut change = parse::change(&mut cx, kind, fields).await?;

    // Take the preview (extra HTML for the confirmation page) out of the change, so that the
    // session does not store it.
    let preview = match &mut change {
        Change::Site(site) => Some(site.preview()),
        Change::Schema(schema) => schema.preview.take(),
        _ => None,
    };
    let Description { verb, object, .. } = change.describe();
    let targets =
        Targets::identify(console, session, &mut cx.client, change.targets(fields)).await?;
    let ids = targets.details();
    let details = change.details();
    let id = session.planned.insert(PlannedChange {
        change: change.clone(),
        targets,
    });

    let body = html! {
        form.card.confirm #result method="post" action="./confirm" data-change {
            h2 { (verb) " " (prose(&object)) "?" }
            @if let Some(warning) = change.warning() { p.banner.warning { (warning) } }
            @if let Some(preview) = preview { (preview) }
            @if !details.is_empty() || !ids.is_empty() {
                dl tabindex="0" { @for (label, value) in ids.iter().take(DETAILS_MAX).chain(details.iter().take(DETAILS_MAX)) { dt { (label) } dd { (value) } } }
                @if details.len() > DETAILS_MAX { p.muted { "And " (details.len() - DETAILS_MAX) " more." } }
            }
            @if let Some(text) = change.challenge() { (form::required("Type the name to confirm", "challenge", text)) }
            (form::hidden("csrf", &session.csrf_token))
            (form::hidden("id", &id))
            footer {
                a.button href=(change.destination()) data-close { "Cancel" }
                button.primary.danger[change.warning().is_some()] { (verb) }
            }
        }
    };
    Ok(Page::new("Confirm", body).without_refresh())
}

/// Applies a planned change, and returns the page to go to.
pub(crate) async fn confirm(
    console: &Arc<Console>,
    session: &Arc<Session>,
    peer: Peer,
    fields: &Location,
) -> Result<Location> {
    let expired = || {
        ConsoleError::NotFound(
            "This change has expired or was already submitted. Check the current state, and start \
             again."
                .to_owned(),
        )
    };

    // Taking the change out of the session ensures that it is applied at most once.
    let planned = session
        .planned
        .take(fields.required("id")?)
        .ok_or_else(expired)?;

    // For the most destructive changes, the user must have typed the resource's name.
    if planned
        .change
        .challenge()
        .is_some_and(|text| fields.get("challenge") != Some(text))
    {
        return Err(ConsoleError::Invalid(
            "The name does not match, so nothing was changed.".to_owned(),
        ));
    }

    // Apply the change in its own task, so that it is completed and logged even if the browser
    // disconnects.
    let task = tokio::spawn(apply_and_log(
        Arc::clone(console),
        Arc::clone(session),
        peer,
        planned,
    ));
    task.await
        .map_err(|error| ConsoleError::Incomplete(error.to_string()))?
}

/// Applies a change, logs the outcome, and returns the page to go to, with a notice.
async fn apply_and_log(
    console: Arc<Console>,
    session: Arc<Session>,
    Peer(client): Peer,
    PlannedChange { change, targets }: PlannedChange,
) -> Result<Location> {
    let result = console.limited(
        &session,
        Box::pin(async {
            let mut connected = console.connect(&session).await?;
            targets.check(&console, &session, &mut connected).await?;
            apply::apply(&console, &session, connected, &change)
                .await
                .map_err(|error| {
                    if error.is_outcome_unknown() {
                        ConsoleError::Incomplete(error.to_string())
                    } else {
                        error
                    }
                })
        }),
    );

    // A change that timed out may still have been applied.
    let result = result.await.map_err(|error| match error {
        ConsoleError::TimedOut => ConsoleError::Incomplete(error.to_string()),
        error => error,
    });

    let Description {
        verb,
        past_tense,
        object,
    } = change.describe();
    let user = session.user.as_deref().unwrap_or("ANONYMOUS");
    let action = escape::one_line(&format!("{verb} {object}"));
    match &result {
        Ok(_) => tracing::info!(user, %client, action, "console change applied"),
        Err(error) => {
            tracing::warn!(
                user,
                %client,
                action,
                error = escape::one_line(&error.to_string()),
                "console change failed"
            )
        }
    }

    // A successful result is text that completes the notice, such as " at offset 7 of partition 0".
    // It is usually empty.
    let notice = format!("{past_tense} {object}{}.", result?);
    Ok(change
        .destination()
        .with("notice", session.notices.insert(notice)))
}
