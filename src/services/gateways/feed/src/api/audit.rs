//! Writing the outcomes of API operations to the audit log.
//!
//! An operation passes its result through [`Audit::access`] or [`Audit::change`], which log it if
//! necessary and return it with the error converted.

use axum::http::StatusCode;
use tailwater_service::Caller;

use super::error::ApiError;

/// An operation on a resource, as the audit log names it.
pub struct Audit<'a> {
    caller: &'a Caller,
    operation: &'a str,
    resource_type: &'a str,
    resource: &'a str,
}

impl<'a> Audit<'a> {
    /// Names an operation on a topic.
    pub fn topic(caller: &'a Caller, operation: &'a str, resource: &'a str) -> Self {
        Self {
            caller,
            operation,
            resource_type: "Topic",
            resource,
        }
    }

    /// Names an operation on a group.
    pub fn group(caller: &'a Caller, operation: &'a str, resource: &'a str) -> Self {
        Self {
            resource_type: "Group",
            ..Self::topic(caller, operation, resource)
        }
    }

    /// Logs the result if it is a denial.
    pub fn access<T>(&self, result: Result<T, impl Into<ApiError>>) -> Result<T, ApiError> {
        result.map_err(Into::into).inspect_err(|error: &ApiError| {
            if error.status() == StatusCode::FORBIDDEN {
                self.caller
                    .audit_denial(self.operation, self.resource_type, self.resource);
            }
        })
    }

    /// Logs the result if it is a denial or a completed change.
    pub fn change(
        &self,
        result: Result<(), impl Into<ApiError>>,
        details: serde_json::Value,
    ) -> Result<(), ApiError> {
        self.access(result)?;
        self.caller
            .audit_change(self.operation, self.resource_type, self.resource, details);
        Ok(())
    }
}
