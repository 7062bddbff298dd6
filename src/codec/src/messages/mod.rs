//! The messages of share groups and streams groups, which `kafka-protocol` lacks or has only in
//! older versions. The group coordinator stores parts of them, so they are here and not in `wire`.

mod share;
mod share_state;
mod streams;

pub use share::*;
pub use share_state::*;
pub use streams::*;
