//! Helpers shared by the handlers of the group APIs.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_group::{GroupError, Identity, Reply, Request};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::NONE;
use tailwater_wire::StrBytes;
use tailwater_wire::messages::GroupId;
use uuid::Uuid;

use crate::request::RequestContext;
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
