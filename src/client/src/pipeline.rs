//! Sends many requests of one type without waiting a round trip for each.
//!
//! [`Client::pipeline`] works in waves. It writes a window of requests to every broker, and then
//! reads all their responses. It needs no concurrent tasks, so it also works on a blocking runtime.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kafka_protocol::protocol::Request;

use crate::{Client, Connection, Error, Runtime};

/// The most request bytes in one wave to one broker, unless a single request is larger. A broker
/// stops reading while its responses are not read, so a wave must fit in the sockets' buffers.
const WINDOW_BYTES_MAX: usize = 64 << 10;

/// The bytes of a request's length prefix and header, without the client ID.
const HEADER_BYTES: usize = 15;

/// The broker that receives a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Recipient {
    /// The bootstrap broker.
    Any,
    /// The broker with this ID.
    Node(i32),
}

impl<R: Runtime> Client<R> {
    /// Returns the version in which [`Self::pipeline`] sends requests of type `Q` to `recipient`.
    pub(crate) async fn version_at<Q: Request>(
        &mut self,
        recipient: Recipient,
        highest: i16,
    ) -> Result<i16, Error> {
        self.idle_connection(recipient).await?.version::<Q>(highest)
    }

    /// Sends each request to its recipient, and returns the responses in the same order. Makes one
    /// attempt. The recipients must be all [`Recipient::Any`], or all [`Recipient::Node`].
    pub(crate) async fn pipeline<Q: Request>(
        &mut self,
        highest: i16,
        requests: &[(Recipient, Q)],
    ) -> Result<Vec<Q::Response>, Error> {
        let responses = Box::pin(self.send_in_waves(highest, requests)).await;
        self.invalidate_on_error(responses)
    }

    async fn send_in_waves<Q: Request>(
        &mut self,
        highest: i16,
        requests: &[(Recipient, Q)],
    ) -> Result<Vec<Q::Response>, Error> {
        let header_bytes = HEADER_BYTES + self.config.client_id.len();
        let mut unsent = BTreeMap::<Recipient, VecDeque<usize>>::new();
        for (index, (recipient, _)) in requests.iter().enumerate() {
            unsent.entry(*recipient).or_default().push_back(index);
        }

        let mut responses = BTreeMap::new();
        while !unsent.is_empty() {
            let mut in_flight = Vec::new();
            for (recipient, indexes) in &mut unsent {
                let connection = self.idle_connection(*recipient).await?;
                let version = connection.version::<Q>(highest)?;
                let mut window_bytes = 0;
                while let Some(&index) = indexes.front() {
                    // A request without a size cannot be encoded either, which `send` reports.
                    let request = &requests[index].1;
                    let bytes = header_bytes + request.compute_size(version).unwrap_or(0);
                    if window_bytes > 0 && window_bytes + bytes > WINDOW_BYTES_MAX {
                        break;
                    }
                    connection.send(version, request, Duration::ZERO).await?;
                    window_bytes += bytes;
                    in_flight.push(index);
                    indexes.pop_front();
                }
            }
            unsent.retain(|_, indexes| !indexes.is_empty());

            for index in in_flight {
                let connection = match requests[index].0 {
                    Recipient::Any => self.awaited_bootstrap_connection(),
                    Recipient::Node(id) => self.awaited_connection(id)?,
                };
                responses.insert(index, connection.receive::<Q>().await?);
            }
        }
        Ok(responses.into_values().collect())
    }

    async fn idle_connection(
        &mut self,
        recipient: Recipient,
    ) -> Result<&mut Connection<R::Stream>, Error> {
        match recipient {
            Recipient::Any => self.any_connection().await,
            Recipient::Node(id) => self.connection_to(id).await,
        }
    }
}
