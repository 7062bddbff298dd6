//! The Redis commands `EXISTS` and `DEL`. A key exists if its topic does.

use tailwater_security::Operation;

use super::StreamName;
use crate::error::{RedisError, Result};
use crate::gateway::User;

async fn exists(user: &User, operation: &'static str, name: &StreamName) -> Result<bool> {
    let Some(topic) = user.find_topic(operation, &name.topic).await? else {
        return Ok(false);
    };
    name.check(topic.partitions.len())?;
    Ok(true)
}

/// Returns the number of streams that exist.
pub(crate) async fn count_existing(user: &User, names: &[StreamName]) -> Result<i64> {
    let mut count = 0;
    for name in names {
        count += i64::from(exists(user, "Describe", name).await?);
    }
    Ok(count)
}

/// Deletes the topics of streams and of their groups. Returns the number of streams that existed.
pub(crate) async fn delete_streams(user: &User, names: &[StreamName]) -> Result<i64> {
    // Check all names before deleting any.
    let mut existing = Vec::new();
    for name in names {
        if !name.is_whole_topic() {
            return Err(RedisError::Invalid(
                "a partition cannot be deleted: empty it with XTRIM",
            ));
        }
        if user.gateway.routes.topics().contains(&name.topic) {
            return Err(RedisError::Invalid(
                "this key is the topic of channels and MQTT messages, and not only a stream: delete \
                 it with `tailwater topics delete`",
            ));
        }
        user.require(Operation::Delete, &name.topic).await?;
        if !exists(user, "Delete", name).await? {
            continue;
        }

        // The broker would reject the deletion too, but only after the groups are gone.
        if user.is_protected(&name.topic).await? {
            return Err(RedisError::Invalid(
                "this key is protected: first set deletion.protection=false on its topic",
            ));
        }
        existing.push(name);
    }

    let mut deleted = 0;
    for name in existing {
        // Delete the groups' topic first, or a new stream's groups could still be written to it.
        // Groups belong to their stream's topic ID, so they are gone even if their topic remains.
        let groups = name.groups_topic();
        if user.may(Operation::Delete, &groups).await? {
            user.delete_groups_topic(&groups).await?;
        }
        deleted += i64::from(user.delete_topic(&name.topic).await?);
    }
    Ok(deleted)
}
