//! Hand-written Fetch request decoder and response encoder. Record bytes are sent without copying.

mod request;
mod response;

#[cfg(test)]
mod tests;

pub use request::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};
pub use response::{
    AbortedTransaction, DivergingEpoch, FetchPartitionResponse, FetchResponse, FetchResponseWriter,
    FetchTopicResponse, RECORD_BYTES_MAX,
};
