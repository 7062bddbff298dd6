//! DeleteTopics.

use super::{Controller, Decision, sort_out};
use crate::BrokerError;
use crate::coordinator::Hosted;
use crate::metadata::change::Change;
use crate::metadata::{DeletedTopic, TopicKey};
use std::collections::BTreeSet;
use tailwater_transaction::Transactions;

impl Controller {
    /// Deletes topics. As in Kafka, a name or ID that is repeated in the request gets one result.
    pub(crate) fn delete_topics(&mut self, keys: &[TopicKey]) -> Decision<Vec<DeletedTopic>> {
        let (unique, doubled) = sort_out(keys, |key| key);
        let mut outcomes: Vec<DeletedTopic> = doubled.into_iter().map(refused_double).collect();
        // Process IDs first, so that a name that refers to the same topic is the one reported as a duplicate.
        let (by_id, by_name): (Vec<_>, Vec<_>) = unique
            .into_iter()
            .partition(|key| matches!(key, TopicKey::Id(_)));
        let mut ids = BTreeSet::new();
        for key in by_id.into_iter().chain(by_name) {
            if let Some(topic) = self.state.image().topic_by_key(key)
                && !ids.insert(topic.id)
            {
                let sentence = "The provided topic name maps to an ID that was already supplied.";
                let error = BrokerError::InvalidRequest(sentence.to_owned());
                outcomes.push(DeletedTopic::as_asked(key.clone(), Err(error)));
            }
        }
        let (mut deleted, mut changes) = (BTreeSet::new(), Vec::new());
        let refused: BTreeSet<TopicKey> =
            outcomes.iter().map(|outcome| outcome.key.clone()).collect();
        for key in keys.iter().filter(|key| !refused.contains(key)) {
            let outcome = self.delete_topic(key, &mut deleted, &mut changes);
            outcomes.push(outcome);
        }
        Decision { outcomes, changes }
    }

    fn delete_topic(
        &mut self,
        key: &TopicKey,
        deleted: &mut BTreeSet<uuid::Uuid>,
        changes: &mut Vec<Change>,
    ) -> DeletedTopic {
        let image = self.state.image();
        let Some(topic) = image.topic_by_key(key).cloned() else {
            let error = match key {
                TopicKey::Name(_) => BrokerError::UnknownTopicOrPartition,
                TopicKey::Id(_) => BrokerError::UnknownTopicId,
            };
            return DeletedTopic::as_asked(key.clone(), Err(error));
        };
        let result = if !image.settings().delete_topics {
            Err(BrokerError::TopicDeletionDisabled)
        } else if &*topic.name == Transactions::TOPIC.name {
            // Kafka allows this, but open transactions would then block `read_committed` consumers forever.
            let sentence = "The transaction state topic cannot be deleted: open transactions could never complete.".to_owned();
            Err(BrokerError::InvalidTopic(sentence))
        } else {
            assert!(deleted.insert(topic.id), "topic is deleted twice in one request");
            let change = Change::DeleteTopic { id: topic.id };
            self.take(&change);
            changes.push(change);
            Ok(())
        };
        DeletedTopic {
            key: key.clone(),
            name: Some(topic.name.clone()),
            id: Some(topic.id),
            result,
        }
    }
}

fn refused_double(key: &TopicKey) -> DeletedTopic {
    let sentence = match key {
        TopicKey::Name(_) => "Duplicate topic name.",
        TopicKey::Id(_) => "Duplicate topic id.",
    };
    let error = BrokerError::InvalidRequest(sentence.to_owned());
    DeletedTopic::as_asked(key.clone(), Err(error))
}
