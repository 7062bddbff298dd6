//! Deletes topics by ID, and lists and purges the deleted topics that Tailwater's bucket keeps for
//! a grace period.

use kafka_protocol::messages::DeleteTopicsRequest;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use serde::{Deserialize, Serialize};
use tailwater_security::Operation;
use tailwater_wire::purge::as_purge;
use uuid::Uuid;

use crate::client::topic_name;
use crate::{Client, Error, Runtime};

/// The first version of DeleteTopics that can identify topics by ID.
const TOPIC_IDS_FROM: i16 = 6;

/// A deleted topic that can still be restored from the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedTopicListing {
    /// The ID that the topic had.
    pub id: Uuid,
    /// The name that the topic had. Other topics, live or deleted, may have it too.
    pub name: String,
    /// The partition count.
    pub partitions: i32,
    /// How the records were uploaded: `tiered`, `diskless` or `snapshot`.
    pub source: String,
    /// The Unix time of the deletion.
    pub deleted_ms: i64,
    /// The earliest Unix time at which the grace period ends.
    pub kept_until_ms: i64,
}

/// One page of the deleted topics.
///
/// DescribeConfigs returns it as JSON for the key [`Self::CONFIG`] of the resource type
/// [`Self::RESOURCE_TYPE`]. The resource's name is the ID at which the page starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedTopicsPage {
    /// The topics that the client may describe.
    pub topics: Vec<DeletedTopicListing>,
    /// The start of the next page, if there is one.
    pub next: Option<Uuid>,
}

impl DeletedTopicsPage {
    /// The resource type, which Kafka does not have.
    pub const RESOURCE_TYPE: i8 = 67;
    /// The configuration key.
    pub const CONFIG: &str = "deleted.topics";
}

impl<R: Runtime> Client<R> {
    /// Deletes the topic with this [ID](crate::Topic::id), and never a later topic with the same
    /// `name`. Only a broker without topic IDs gets the name instead.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_ID` if the topic has been deleted. Also fails if the deletion is not allowed.
    pub async fn delete_topic_by_id(&mut self, name: &str, id: Uuid) -> Result<(), Error> {
        if id.is_nil() {
            return self.delete_topic(name).await;
        }

        let by_id = self.deletion_by_id(id);
        let request = |version| {
            if version >= TOPIC_IDS_FROM {
                return by_id.clone();
            }
            DeleteTopicsRequest::default()
                .with_topic_names(vec![topic_name(name)])
                .with_timeout_ms(by_id.timeout_ms)
        };
        self.send_deletion("deleting", name, request).await
    }

    /// Ends the grace period of a deleted topic, so that its objects are removed from the bucket.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_ID` if the grace period is over. Also fails without Delete on the topic's name.
    pub async fn purge_topic(&mut self, topic: &DeletedTopicListing) -> Result<(), Error> {
        let request = as_purge(self.deletion_by_id(topic.id));
        self.send_deletion("purging", &topic.name, |_| request.clone())
            .await
    }

    /// Returns the restorable topics that the user may describe, by name and then by time of
    /// deletion.
    ///
    /// # Errors
    /// Fails if the cluster is not Tailwater.
    pub async fn deleted_topics(&mut self) -> Result<Vec<DeletedTopicListing>, Error> {
        let mut topics = Vec::new();
        let mut position = Some(Uuid::nil());
        while let Some(first) = position {
            let kind = DeletedTopicsPage::RESOURCE_TYPE;
            let key = DeletedTopicsPage::CONFIG;
            let json = self.config_value(kind, &first.to_string(), key).await?;
            let page: DeletedTopicsPage = json
                .and_then(|json| serde_json::from_str(&json).ok())
                .ok_or_else(|| self.missing_from_response("deleted topics"))?;

            topics.extend(page.topics);
            // Ignore a position that does not advance, so that a faulty broker causes no endless
            // loop.
            position = page.next.filter(|next| *next > first);
        }

        topics.sort_by(|a, b| (&a.name, a.deleted_ms).cmp(&(&b.name, b.deleted_ms)));
        Ok(topics)
    }

    fn deletion_by_id(&self, id: Uuid) -> DeleteTopicsRequest {
        let topic = DeleteTopicState::default()
            .with_name(None)
            .with_topic_id(id);
        DeleteTopicsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(self.timeout_ms())
    }

    /// Sends a request about the topic `name`, and returns its error. `action` begins the error's
    /// message.
    async fn send_deletion(
        &mut self,
        action: &str,
        name: &str,
        request: impl Fn(i16) -> DeleteTopicsRequest,
    ) -> Result<(), Error> {
        let response = self.request_controller(TOPIC_IDS_FROM, request).await?;
        for result in &response.responses {
            Error::check(result.error_code, result.error_message.as_deref(), || {
                format!("{action} topic {name}")
            })
            .map_err(|error| error.on_topic(Operation::Delete, name))?;
        }
        Ok(())
    }
}
