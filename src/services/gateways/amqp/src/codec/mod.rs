//! The wire format. Input is read in place, and `fe2o3-amqp-types` encodes the performatives that
//! are sent.

pub(crate) mod frame;
pub(crate) mod performative;
pub(crate) mod value;
