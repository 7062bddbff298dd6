//! Changes to ACLs, credentials, quotas and delegation tokens, which are forwarded to the
//! controller.

use std::sync::Arc;

use tailwater_metadata::request::{
    AlterCredentialsRequest, AlterQuotasRequest, CreateAclsRequest, CreateTokenRequest,
    DeleteAclsRequest, RemoveExpiredTokensRequest, SetTokenExpiryRequest,
};
use tailwater_metadata::{
    AlteredCredentials, QuotaAlteration, Requester, SecurityResult, Upsertion,
};
use tailwater_security::{Acl, AclFilter, Token};

use crate::{Broker, BrokerError};

/// Security changes. Each method returns once its change is durable and applied on every shard.
impl Broker {
    /// Creates the ACLs, either all or none.
    pub async fn create_acls(&self, acls: Vec<Acl>) -> Result<(), BrokerError> {
        Ok(self
            .inner
            .send_to_controller(CreateAclsRequest { acls })
            .await??)
    }

    /// Deletes the ACLs that match each filter and returns them per filter.
    pub async fn delete_acls(&self, filters: Vec<AclFilter>) -> Result<Vec<Vec<Acl>>, BrokerError> {
        Ok(self
            .inner
            .send_to_controller(DeleteAclsRequest { filters })
            .await??)
    }

    /// Deletes and upserts SCRAM credentials. Each deletion is a user name and Kafka's number of a
    /// SCRAM mechanism.
    pub async fn alter_credentials(
        &self,
        deletions: Vec<(Arc<str>, i8)>,
        upsertions: Vec<Upsertion>,
    ) -> Result<AlteredCredentials, BrokerError> {
        let request = AlterCredentialsRequest {
            deletions,
            upsertions,
        };
        self.inner.send_to_controller(request).await
    }

    /// Changes quotas. Returns one result per entity, in order.
    pub async fn alter_quotas(
        &self,
        requester: Requester,
        alterations: Vec<QuotaAlteration>,
        validate_only: bool,
    ) -> Result<Vec<SecurityResult<()>>, BrokerError> {
        let request = AlterQuotasRequest {
            alterations,
            validate_only,
            requester,
        };
        self.inner.send_to_controller(request).await
    }

    /// Stores a new delegation token.
    pub async fn create_token(
        &self,
        requester: Requester,
        token: Token,
    ) -> Result<(), BrokerError> {
        Ok(self
            .inner
            .send_to_controller(CreateTokenRequest { token, requester })
            .await??)
    }

    /// Sets a token's expiry to `period_ms` after `now_ms`, if `principal` is allowed to. A
    /// negative period expires the token immediately. Returns the new expiry as Unix time in ms.
    pub async fn set_token_expiry(
        &self,
        token_id: Arc<str>,
        principal: Arc<str>,
        period_ms: i64,
        now_ms: i64,
    ) -> Result<i64, BrokerError> {
        let request = SetTokenExpiryRequest {
            token_id,
            principal,
            period_ms,
            now_ms,
        };
        Ok(self.inner.send_to_controller(request).await??)
    }

    /// Removes the tokens that have expired at `now_ms` (Unix time).
    pub async fn sweep_tokens(&self, now_ms: i64) -> Result<(), BrokerError> {
        self.inner
            .send_to_controller(RemoveExpiredTokensRequest { now_ms })
            .await
    }
}
