//! The broker's connection to its controller.

mod local;

pub(crate) use local::{ControllerService, MetadataDelta, change_metadata, new_topic_id};
