//! Applies a change that a console user has confirmed, with that user's credentials. Most changes
//! are Kafka requests, and the others go to the schema registry or the analytics service.

use std::slice::from_ref;

use tailwater_security::{ITERATIONS_DEFAULT, Scram};

use super::Change;
use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::kafka::Kafka;
use crate::session::Session;

/// Applies a change. Returns text to append to the report that the user sees, such as the offset of
/// a produced record. It is empty for all other changes.
pub(super) async fn apply(
    console: &Console,
    session: &Session,
    mut client: Kafka,
    change: &Change,
) -> Result<String> {
    // The argument `false` in the first arms is `only_validate`.
    match change {
        Change::CreateTopic(topic) => client.create_topic(topic, false).await?,
        Change::DeleteTopic(topic) => client.delete_topic_by_id(&topic.name, topic.id).await?,
        Change::AddPartitions { topic, total } => {
            client.add_partitions(topic, *total, false).await?
        }
        Change::Config(config) => config.send(&mut client, false).await?,
        Change::Schema(schema) => {
            let schema = schema.clone();
            console
                .call_registry(session, |registry| schema.apply(registry))
                .await?;
        }
        Change::Produce(produce) => return Box::pin(produce.apply(client)).await,
        Change::Purge(purge) => Box::pin(purge.apply(&mut client)).await?,
        Change::ResetOffsets(reset) => Box::pin(reset.apply(&mut client)).await?,
        Change::DeleteGroup(group) => client.delete_group(group).await?,
        Change::SetPassword { user, password } => {
            for (index, mechanism) in [Scram::Sha256, Scram::Sha512].into_iter().enumerate() {
                let set = client
                    .set_password(user, password, &[mechanism], ITERATIONS_DEFAULT)
                    .await;
                set.map_err(|error| {
                    partial(
                        index > 0,
                        "The password was set only for SCRAM-SHA-256",
                        error,
                    )
                })?;
            }
        }
        Change::DeleteUser { user, mechanisms } => {
            for (index, mechanism) in mechanisms.iter().enumerate() {
                let deleted = client.delete_credentials(user, from_ref(mechanism)).await;
                deleted.map_err(|error| {
                    partial(
                        index > 0,
                        "Only one of the user's credentials was deleted",
                        error,
                    )
                })?;
            }
        }
        Change::Connector(change) => {
            let change = change.clone();
            console
                .analytics(session, move |service| {
                    service.change_connector(&change.name, &change.request)
                })
                .await?;
        }
        Change::Job(job) => {
            let job = job.clone();
            console
                .analytics(session, |service| job.apply(service))
                .await?;
        }
        Change::Site(site) => Box::pin(site.apply(client)).await?,
        Change::CreateAcl(acl) => client.add_acls(from_ref(acl)).await?,
        Change::DeleteAcl(acl) => client.remove_acls(from_ref(acl)).await?,
        Change::SetQuota { entity, key, value } => {
            client.set_quotas(entity, &[(key.clone(), *value)]).await?
        }
    }
    Ok(String::new())
}

/// Converts the error of a change that has several steps. If earlier steps took effect, the message
/// starts with `state`, which says what was done.
pub(super) fn partial(
    is_partial: bool,
    state: &str,
    error: tailwater_client::Error,
) -> ConsoleError {
    if is_partial {
        ConsoleError::Incomplete(format!("{state}: {error}"))
    } else {
        error.into()
    }
}
