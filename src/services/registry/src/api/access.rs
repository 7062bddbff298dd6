//! Authorizes the registry's requests, each of which is a [`Call`].
//!
//! The registry has no ACLs of its own. Each subject maps to a topic, such as `orders-value` to
//! `orders`, and the broker is asked which operations the caller may perform on that topic. Reading
//! a subject needs Describe. The global configuration and mode, whose scope is [`GLOBAL`], use the
//! ACLs of the cluster instead.

use tailwater_security::Operation;

use super::Call;
use crate::error::ApiError;
use crate::subject::{GLOBAL, acl_topic};

/// The number of subjects whose permissions are requested at once.
pub(super) const SUBJECTS_PER_CHECK: usize = 500;

impl Call {
    /// Returns for each subject whether the caller may perform the operation on it.
    async fn permissions(
        &self,
        operation: Operation,
        subjects: &[&str],
    ) -> Result<Vec<bool>, ApiError> {
        let mut allowed = Vec::with_capacity(subjects.len());
        for chunk in subjects.chunks(SUBJECTS_PER_CHECK) {
            let topics: Vec<String> = chunk.iter().map(|subject| acl_topic(subject)).collect();
            let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
            let operations = Box::pin(self.caller.topic_operations(&topics)).await?;
            allowed.extend(operations.iter().map(|all| all.contains(&operation)));
        }
        Ok(allowed)
    }

    /// Keeps the items whose subject the caller may read.
    pub(super) async fn readable<T>(
        &self,
        items: Vec<T>,
        subject: fn(&T) -> &str,
    ) -> Result<Vec<T>, ApiError> {
        let subjects: Vec<&str> = items.iter().map(subject).collect();
        let allowed = self.permissions(Operation::Describe, &subjects).await?;
        let mut readable = Vec::new();
        for (item, is_allowed) in items.into_iter().zip(allowed) {
            if is_allowed {
                readable.push(item);
            }
        }
        Ok(readable)
    }

    /// Returns whether the caller may read all of the subjects.
    pub(super) async fn may_read_all(&self, subjects: &[&str]) -> Result<bool, ApiError> {
        let allowed = self.permissions(Operation::Describe, subjects).await?;
        Ok(!allowed.contains(&false))
    }

    /// Fails unless the caller may perform the operation on a subject, or on the cluster for
    /// [`GLOBAL`].
    pub(super) async fn require(&self, operation: Operation, scope: &str) -> Result<(), ApiError> {
        if scope == GLOBAL {
            let operations = Box::pin(self.caller.cluster_operations()).await?;
            if operations.contains(&operation) {
                return Ok(());
            }
            // Name Describe in the message too. Without Describe on the cluster, the broker reports
            // no operations at all, even if the caller has the requested one.
            let reason = match operation {
                Operation::Describe => "this request needs Describe on the cluster".to_owned(),
                _ => format!("this request needs Describe and {operation:?} on the cluster"),
            };
            return Err(self.deny(operation, "cluster", "kafka-cluster", reason));
        }

        if self.permissions(operation, &[scope]).await? == [true] {
            return Ok(());
        }
        let topic = acl_topic(scope);
        let reason = format!("subject '{scope}' needs {operation:?} on topic {topic}");
        Err(self.deny(operation, "subject", scope, reason))
    }

    /// Records a denial in the audit log, and returns its error.
    pub(super) fn deny(
        &self,
        operation: Operation,
        resource_type: &str,
        resource: &str,
        reason: String,
    ) -> ApiError {
        let operation = format!("{operation:?}");
        self.caller
            .audit_denial(&operation, resource_type, resource);
        ApiError::Forbidden(reason)
    }
}
