//! Helpers shared by the handlers of the group APIs.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_group::{GroupError, Identity, Reply, Request};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::NONE;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator as _;
use tailwater_wire::StrBytes;
use tailwater_wire::messages::GroupId;
use uuid::Uuid;

use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer};
use crate::shard::Shard;

/// Copies a string from a request, so that group state does not keep the frame alive.
pub(super) fn owned(text: &StrBytes) -> Arc<str> {
    Arc::from(&**text)
}

/// Copies an optional string, like [`owned`].
pub(super) fn owned_option(text: Option<&StrBytes>) -> Option<Arc<str>> {
    text.map(owned)
}

/// Converts a string from group state for a response.
pub(super) fn shown(text: &Arc<str>) -> StrBytes {
    StrBytes::from(text.to_string())
}

/// Converts an optional string, like [`shown`].
pub(super) fn shown_option(text: Option<&Arc<str>>) -> Option<StrBytes> {
    text.map(shown)
}

/// Returns the Kafka error code of a result.
pub(super) fn code_of<T>(result: &Result<T, GroupError>) -> i16 {
    result.as_ref().map_or_else(GroupError::code, |_| NONE)
}

/// Returns the client ID and host, as shown in group descriptions.
pub(super) fn identity(context: &RequestContext) -> Identity {
    let host = context.session.peer().map(|peer| format!("/{}", peer.ip()));
    Identity {
        client_id: context.client_id.clone().unwrap_or_default(),
        client_host: Arc::from(host.unwrap_or_default()),
    }
}

/// Sends the same request about each group to its coordinator, and returns the groups with their replies.
pub(super) async fn request_each(
    shard: &Shard,
    context: &RequestContext,
    groups: Vec<GroupId>,
    request: fn(Arc<str>) -> Request,
) -> impl Iterator<Item = (GroupId, Result<Reply, GroupError>)> {
    let names = groups.iter().map(|group| owned(group));
    let requests = names.map(|group| (group.clone(), request(group)));
    let budget = shard.large_responses.budget(context);
    let responses = shard
        .broker
        .call_group_coordinators(requests, &budget)
        .await;
    groups.into_iter().zip(responses)
}

/// Panics on a coordinator response that does not match its request, which is a broker bug.
pub(super) fn unexpected_response(reply: &Reply) -> ! {
    unreachable!("unexpected coordinator response: {reply:?}")
}

/// Resolves topic IDs to names, skipping unknown IDs.
pub(super) fn names(
    image: &MetadataImage,
    ids: impl Iterator<Item = Uuid>,
) -> BTreeMap<Uuid, Arc<str>> {
    ids.filter_map(|id| Some((id, image.topic_by_id(id)?.name.clone())))
        .collect()
}

/// Returns the error code and the error message of a result.
pub(super) fn error_fields<T>(result: &Result<T, GroupError>) -> (i16, Option<Arc<str>>) {
    (
        code_of(result),
        result.as_ref().err().map(|error| error.to_string().into()),
    )
}

/// Checks that all nodes know a kind of group.
pub(super) fn check_feature(
    authorizer: &Authorizer<'_>,
    feature: &'static str,
) -> Result<(), GroupError> {
    authorizer
        .image()
        .has_feature(feature, 1)
        .then_some(())
        .ok_or(GroupError::FeatureDisabled(feature))
}

/// Checks a feature, and that the client may perform `operation` on a group.
pub(super) fn admit(
    authorizer: &Authorizer<'_>,
    feature: &'static str,
    operation: Operation,
    group: &str,
) -> Result<(), GroupError> {
    check_feature(authorizer, feature)?;
    authorizer
        .authorize_group(operation, group)
        .then_some(())
        .ok_or(GroupError::Denied)
}

/// Checks that the client may describe all these topics.
pub(super) fn authorize_topics<'a>(
    authorizer: &Authorizer<'_>,
    names: impl IntoIterator<Item = &'a Arc<str>>,
) -> Result<(), GroupError> {
    names
        .into_iter()
        .all(|name| authorizer.authorize_topic(Operation::Describe, name))
        .then_some(())
        .ok_or(GroupError::TopicDenied)
}

/// Asks for the descriptions of share groups or streams groups. Returns each group with its authorized operations and its reply.
pub(super) async fn describe_each(
    shard: &Shard,
    context: &RequestContext,
    feature: &'static str,
    groups: Vec<Arc<str>>,
    with_operations: bool,
    request: fn(Arc<str>) -> Request,
) -> Vec<(Arc<str>, i32, Result<Reply, GroupError>)> {
    let authorizer = context.authorizer(shard);
    let check = |id: &Arc<str>| {
        admit(&authorizer, feature, Operation::Describe, id).and(
            (!id.is_empty())
                .then_some(())
                .ok_or(GroupError::InvalidGroupId),
        )
    };
    let checks: Vec<_> = groups.iter().map(check).collect_yielding().await;
    let admitted = groups
        .iter()
        .zip(&checks)
        .filter(|it| it.1.is_ok())
        .map(|(id, _)| (id.clone(), request(id.clone())));
    let mut replies = shard
        .broker
        .call_group_coordinators(admitted, &shard.large_responses.budget(context))
        .await
        .into_iter();
    let all = groups.into_iter().zip(checks).map(|(id, check)| {
        let operations = if with_operations && check.is_ok() {
            authorizer.operations(ResourceType::Group, &id)
        } else {
            AUTHORIZED_OPERATIONS_OMITTED
        };
        (
            id,
            operations,
            check.and_then(|()| replies.next().expect("each request has a reply")),
        )
    });
    all.collect_yielding().await
}
