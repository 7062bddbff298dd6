//! Handles UnregisterBroker (KIP-631), which removes a broker's registration from the cluster. The
//! handler forwards the request to the active controller, and records the outcome in the audit log.

use tailwater_broker::code_of;
use tailwater_metadata::cluster_request::UnregisterBrokerRequest as Unregister;
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::{UnregisterBrokerRequest, UnregisterBrokerResponse};

use super::common::{CONTROLLER_WAIT_MAX, authorize_cluster, message};
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: UnregisterBrokerRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let broker_id = request.broker_id.0;
    let unregistered = async {
        authorize_cluster(&authorizer, Operation::Alter)?;

        // The outer error means that the controller did not respond, and the inner error is the
        // controller's rejection.
        Ok(shard
            .broker
            .call_controller(Unregister { broker_id }, CONTROLLER_WAIT_MAX)
            .await??)
    };
    let unregistered = unregistered.await;

    authorizer.audit_change(code_of(&unregistered), || {
        Change::UnregisterBroker(broker_id)
    });
    let response = UnregisterBrokerResponse::default().with_error_code(code_of(&unregistered));
    Response::UnregisterBroker(response.with_error_message(message(&unregistered)))
}
