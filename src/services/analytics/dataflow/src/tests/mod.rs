//! Tests of whole queries. Those of a single operator can also be beside it.

mod layouts;
mod queries;
