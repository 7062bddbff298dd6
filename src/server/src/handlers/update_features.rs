//! Handles UpdateFeatures (KIP-584, KIP-778), which changes the finalized levels of the cluster's
//! features. The handler validates the updates, forwards them to the active controller, and records
//! each feature in the audit log.

use std::collections::BTreeMap;

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::MetadataError;
use tailwater_metadata::cluster_request::UpdateFeaturesRequest as Update;
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::update_features_response::UpdatableFeatureResult;
use tailwater_wire::messages::{UpdateFeaturesRequest, UpdateFeaturesResponse};

use super::common::{authorize_cluster, message, milliseconds};
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// Kafka's upgrade types.
const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;
/// The limit on the updates in one request, which far exceeds the number of features.
const UPDATES_MAX: usize = 64;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: UpdateFeaturesRequest,
) -> Response {
    let updated = update(shard, context, &request).await;
    let response = UpdateFeaturesResponse::default()
        .with_error_code(code_of(&updated))
        .with_error_message(message(&updated));
    // As in Kafka 4, the features are listed only if all were updated.
    let updates = if updated.is_ok() {
        request.feature_updates
    } else {
        Vec::new()
    };
    let results = updates
        .into_iter()
        .map(|update| UpdatableFeatureResult::default().with_feature(update.feature));
    Response::UpdateFeatures(response.with_results(results.collect()))
}

/// Has the controller apply all updates or none, and audits each feature.
async fn update(
    shard: &Shard,
    context: &RequestContext,
    request: &UpdateFeaturesRequest,
) -> Result<(), BrokerError> {
    let authorizer = context.authorizer(shard);
    authorize_cluster(&authorizer, Operation::Alter)?;
    if request.feature_updates.len() > UPDATES_MAX {
        let message = format!("A request may update at most {UPDATES_MAX} features.");
        return Err(MetadataError::InvalidRequest(message).into());
    }

    let mut updates = BTreeMap::new();
    for update in &request.feature_updates {
        let may_downgrade = match update.upgrade_type {
            // Version 0 has only `allow_downgrade`, and its `upgrade_type` defaults to UPGRADE.
            // Later versions have only `upgrade_type`, and their `allow_downgrade` is false.
            UPGRADE => update.allow_downgrade,
            SAFE_DOWNGRADE | UNSAFE_DOWNGRADE => true,
            other => {
                let message = format!("Unknown upgrade type {other}.");
                return Err(MetadataError::InvalidFeatureUpdate(message).into());
            }
        };
        updates.insert(
            update.feature.to_string(),
            (update.max_version_level, may_downgrade),
        );
    }

    let update = Update {
        updates: updates.clone(),
        validate_only: request.validate_only,
    };
    let wait_max = milliseconds(request.timeout_ms);
    let updated = match shard.broker.call_controller(update, wait_max).await {
        Ok(outcome) => outcome.map_err(BrokerError::from),
        Err(error) => Err(error),
    };

    if !request.validate_only {
        for (name, (level, _)) in updates {
            authorizer.audit_change(code_of(&updated), || {
                Change::SetFeatureLevel(name.into(), level)
            });
        }
    }
    updated
}
