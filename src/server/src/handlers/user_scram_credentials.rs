//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554). Passwords are never
//! returned or received: clients send them salted and hashed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::Upsertion;
use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, DUPLICATE_RESOURCE, RESOURCE_NOT_FOUND,
};
use tailwater_metadata::security::CredentialKey;
use tailwater_security::{Operation, same_secret};
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::credential_check::{self, CredentialCheck};
use tailwater_wire::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use tailwater_wire::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use tailwater_wire::messages::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};

use super::common::{CLUSTER_DENIED, message, text};
use crate::request::RequestContext;
use crate::shard::Shard;

/// Handles DescribeUserScramCredentials: returns the mechanisms and iteration counts of the
/// requested users, or of all users.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeUserScramCredentialsRequest,
) -> Response {
    let response = DescribeUserScramCredentialsResponse::default();
    if !context
        .authorizer(shard)
        .authorize_cluster(Operation::Describe)
    {
        let denied = response
            .with_error_code(CLUSTER_AUTHORIZATION_FAILED)
            .with_error_message(Some(text(CLUSTER_DENIED)));
        return Response::DescribeUserScramCredentials(denied);
    }

    // Tailwater's client can check a password by sending a *candidate* SCRAM key in a private
    // tagged field. The response then says whether each stored key equals the candidate. That
    // allows guessing passwords, so ignore the candidate unless the client could replace the
    // passwords anyway.
    let mut candidate = credential_check::candidate(&request);
    if candidate.is_some()
        && !context
            .authorizer(shard)
            .is_allowed_on_cluster(Operation::Alter)
    {
        candidate = None;
    }

    // Describe all credentials, by user.
    let image = shard.broker.image();
    let mut known: BTreeMap<&str, Vec<CredentialInfo>> = BTreeMap::new();
    let mut work = YieldBudget::default();
    for (CredentialKey { user, mechanism }, credential) in &image.security().credentials {
        work.spend(1).await;
        let mut info = CredentialInfo::default()
            .with_mechanism(mechanism.code())
            .with_iterations(credential.iterations);
        if let Some(key) = &candidate {
            let is_match = same_secret(key, &credential.stored_key);
            let salt = &*credential.salt;
            info = CredentialCheck { is_match, salt }.add_to(info);
        }
        known.entry(user).or_default().push(info);
    }

    // A null or empty list selects all users. Count the names, because a duplicate is an error.
    let requested = request.users.filter(|users| !users.is_empty());
    let names: Vec<Arc<str>> = match &requested {
        None => known.keys().map(|name| Arc::from(*name)).collect(),
        Some(users) => users.iter().map(|user| Arc::from(&*user.name)).collect(),
    };
    let mut occurrences: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
    for name in &names {
        *occurrences.entry(name).or_default() += 1;
    }

    let results = occurrences.into_iter().map(|(name, count)| {
        let result = DescribeUserScramCredentialsResult::default().with_user(text(&**name));
        let failed = |code, error_message: String| {
            let result = DescribeUserScramCredentialsResult::default().with_user(text(&**name));
            result
                .with_error_code(code)
                .with_error_message(Some(text(error_message)))
        };
        if count > 1 {
            let error_message =
                "Cannot describe SCRAM credentials for the same user twice in a single request";
            return failed(DUPLICATE_RESOURCE, format!("{error_message}: {name}"));
        }
        match known.get(&**name) {
            Some(infos) => result.with_credential_infos(infos.clone()),
            None => failed(
                RESOURCE_NOT_FOUND,
                format!("Attempt to describe a user credential that does not exist: {name}"),
            ),
        }
    });
    Response::DescribeUserScramCredentials(response.with_results(results.collect_yielding().await))
}

/// Handles AlterUserScramCredentials. The response has one result per user.
pub(crate) async fn alter(
    shard: &Shard,
    context: &RequestContext,
    request: AlterUserScramCredentialsRequest,
) -> Response {
    let deletions = request.deletions.iter();
    let deletions = deletions.map(|entry| (Arc::from(&*entry.name), entry.mechanism));
    let upsertions = request.upsertions.iter().map(|entry| Upsertion {
        user: Arc::from(&*entry.name),
        mechanism: entry.mechanism,
        iterations: entry.iterations,
        salt: entry.salt.to_vec(),
        salted: entry.salted_password.to_vec(),
    });
    let deletions: Vec<(Arc<str>, i8)> = deletions.collect_yielding().await;
    let upsertions: Vec<_> = upsertions.collect_yielding().await;

    // Keep the users' names, for which an error of the whole request is repeated.
    let names = deletions.iter().map(|(name, _)| name);
    let names = names
        .chain(upsertions.iter().map(|entry| &entry.user))
        .cloned();
    let names: BTreeSet<Arc<str>> = names.collect_yielding().await;

    let altered = if context
        .authorizer(shard)
        .authorize_cluster(Operation::Alter)
    {
        shard.broker.alter_credentials(deletions, upsertions).await
    } else {
        Err(BrokerError::ClusterDenied)
    };

    let result = |user: Arc<str>, outcome: Result<(), BrokerError>| {
        AlterUserScramCredentialsResult::default()
            .with_user(text(&*user))
            .with_error_code(code_of(&outcome))
            .with_error_message(message(&outcome))
    };
    let results = match altered {
        Ok(altered) => {
            altered
                .into_iter()
                .map(|(user, outcome)| result(user, outcome.map_err(Into::into)))
                .collect_yielding()
                .await
        }
        Err(error) => {
            names
                .into_iter()
                .map(|user| result(user, Err(error.clone())))
                .collect_yielding()
                .await
        }
    };
    let response = AlterUserScramCredentialsResponse::default();
    Response::AlterUserScramCredentials(response.with_results(results))
}
