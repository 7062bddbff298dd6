//! The *workloads*, which are the functions of the benchmarks. Each takes one measurement of
//! running servers (a `Deployment`) and returns its named results (a `Sample`). Timings are never
//! asserted, but an incorrect response is an error.

pub(crate) mod analytics;
pub(crate) mod bulk;
pub(crate) mod cdc;
pub(crate) mod clients;
pub(crate) mod cluster;
mod consumer;
pub(crate) mod disturbance;
pub(crate) mod edge;
pub(crate) mod faults;
pub(crate) mod gateways;
pub(crate) mod groups;
pub(crate) mod host;
pub(crate) mod idle;
pub(crate) mod idle_jobs;
pub(crate) mod kafka_tools;
pub(crate) mod links;
pub(crate) mod offsets;
pub(crate) mod processing;
pub(crate) mod queues;
pub(crate) mod services;
pub(crate) mod startup;
pub(crate) mod storage;
pub(crate) mod through;
pub(crate) mod tiered;
pub(crate) mod traffic;
pub(crate) mod transactions;
