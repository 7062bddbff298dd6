//! Defines the messages of UnregisterController, which removes the registration of a controller
//! that has left the quorum.

use crate::kafka::flexible::Text;

crate::flexible_structs! {
    /// The request of UnregisterController.
    pub struct UnregisterControllerRequest {
        controller_id: i32,
    }

    /// The response of UnregisterController.
    pub struct UnregisterControllerResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
    }
}
