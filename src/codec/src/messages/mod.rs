//! The messages that `kafka-protocol` lacks or has only in older versions, mostly those of share
//! groups and streams groups. The group coordinator stores parts of them, so they are here and not
//! in `wire`.

mod quorum;
mod share;
mod share_state;
mod streams;

pub use quorum::*;
pub use share::*;
pub use share_state::*;
pub use streams::*;
