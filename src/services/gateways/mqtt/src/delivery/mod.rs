//! Reading of the routes' topics for all subscribers of an instance.

mod backlog;
mod filter_tree;
mod hub;
mod matcher;
mod pages;
mod share;

pub(crate) use hub::{Hubs, Listener};
pub(crate) use matcher::Suspended;
pub(crate) use pages::Page;
pub(crate) use share::{Lease, Membership, ShareWorkers, delete_share, open_share};
