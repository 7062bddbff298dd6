//! Hand-written Produce request decoder and response encoder. Record bytes remain slices of the
//! request frame.

mod request;
mod response;

#[cfg(test)]
mod tests;

pub(crate) use request::PartitionCost;
pub use request::{ProducePartition, ProduceRequest, ProduceTopic};
pub use response::{
    CurrentLeader, ProducePartitionResponse, ProduceResponse, ProduceResponseWriter,
    ProduceTopicResponse, RecordError,
};
