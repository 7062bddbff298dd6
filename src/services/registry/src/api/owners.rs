//! The endpoints with which an administrator finds out who holds the registry's memory. They are
//! not part of Confluent's API. What they list is deleted through the usual endpoints.

use std::cmp::Reverse;

use serde_json::json;
use tailwater_security::Operation;

use super::Call;
use super::response::Reply;
use crate::subject::GLOBAL;

impl Call {
    /// Serves `GET /owners`: the owners with their bytes, largest first.
    pub(super) async fn list_owners(&self) -> Reply {
        self.require(Operation::Alter, GLOBAL).await?;
        let page = self.params.page()?;
        self.registry.store.catch_up().await?;

        self.peek(|state| {
            let mut owners = Vec::from_iter(state.holdings.memory.owners());
            owners.sort_by_key(|(_, bytes)| Reverse(*bytes));
            page.of(owners
                .iter()
                .map(|(user, bytes)| json!({"user": user, "bytes": bytes})))
        })
    }

    /// Serves `GET /owners/{user}`: the user's versions, configurations and modes.
    pub(super) async fn list_owned(&self, user: &str) -> Reply {
        self.require(Operation::Alter, GLOBAL).await?;
        let page = self.params.page()?;
        self.registry.store.catch_up().await?;
        self.peek(|state| page.of(state.owned_by(user)))
    }
}
