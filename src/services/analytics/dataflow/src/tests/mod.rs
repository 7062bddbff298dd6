//! Tests of whole queries. Those of a single operator can also be beside it.

mod queries;
