//! Tests of whole queries. Those of a single operator can also be beside it.

mod event_time;
mod expiry;
mod layouts;
mod queries;
