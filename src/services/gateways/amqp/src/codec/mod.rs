//! The wire format. Input is read in place, and `fe2o3-amqp-types` encodes the performatives that
//! are sent.
//!
//! That crate's decoder recurses without a limit, and a check in front of it would have to agree
//! with it on every malformed input.

pub(crate) mod frame;
pub(crate) mod performative;
pub(crate) mod value;
