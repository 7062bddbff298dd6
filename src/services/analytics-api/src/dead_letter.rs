//! The headers that a job (a background task of the analytics service) appends to a record that it
//! cannot process, when it copies that record to its dead-letter topic. All values are UTF-8 text.

/// The prefix of all these headers.
pub const PREFIX: &str = "tailwater.dlq.";
/// The job's name.
pub const JOB: &str = "tailwater.dlq.job";
/// The job's ID.
pub const JOB_ID: &str = "tailwater.dlq.job.id";
/// The original topic.
pub const TOPIC: &str = "tailwater.dlq.topic";
/// The original topic's ID.
pub const TOPIC_ID: &str = "tailwater.dlq.topic.id";
/// The original partition.
pub const PARTITION: &str = "tailwater.dlq.partition";
/// The original offset.
pub const OFFSET: &str = "tailwater.dlq.offset";
/// The original timestamp, in Unix milliseconds.
pub const TIMESTAMP: &str = "tailwater.dlq.timestamp";
/// Why the record could not be processed.
pub const ERROR: &str = "tailwater.dlq.error";
/// Present if the original key, value and headers are left out, because they do not fit the
/// dead-letter topic.
pub const OMITTED: &str = "tailwater.dlq.omitted";
