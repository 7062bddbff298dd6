//! Requests for which the client has no method of its own.

use kafka_protocol::protocol::Request;

use crate::{Client, Error, Runtime};

impl<R: Runtime> Client<R> {
    /// Sends `request` to `broker`, or to any broker, in the highest common version up to
    /// `highest`. Does not retry. The caller must check the response's error codes.
    ///
    /// # Errors
    /// Fails if the broker does not respond or does not support the request.
    pub async fn custom_request<Q: Request + Clone>(
        &mut self,
        broker: Option<i32>,
        highest: i16,
        request: &Q,
    ) -> Result<Q::Response, Error> {
        match broker {
            Some(id) => self.request_node(id, highest, |_| request.clone()).await,
            None => self.request_any(highest, |_| request.clone()).await,
        }
    }
}
