//! Finds out, without any permission, whether a cluster has lost its controller.
//!
//! Only the controller removes failed brokers from the metadata. Without it, the metadata shows
//! every partition with a leader and a full ISR, although writes fail.

use std::sync::Once;

use tailwater_client::block_on;
use tailwater_client::kafka_protocol::messages::DescribeClusterRequest;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

/// What the lack of a controller means for the user of any command.
pub(crate) const NO_CONTROLLER: &str = "no active controller: writes fail wherever an in-sync \
    replica is down, and the leaders, replicas and lag that brokers report may be stale";

/// Returns whether the broker says that it has no active controller. Apache Kafka with KRaft never
/// does. An error is ignored, because the command's next request reports it.
pub(crate) fn lacks_controller(client: &mut BlockingClient) -> bool {
    let request = DescribeClusterRequest::default();
    let response = block_on(client.custom_request(None, 0, &request));
    response.is_ok_and(|response| response.error_code == 0 && response.controller_id.0 < 0)
}

/// Prints a warning, once for each command, if the broker has no active controller.
pub(crate) fn warn_without_controller(client: &mut BlockingClient) {
    static WARNING: Once = Once::new();
    if lacks_controller(client) {
        WARNING.call_once(|| {
            notice!("warning: {NO_CONTROLLER}; see `tailwater cluster status`");
        });
    }
}
