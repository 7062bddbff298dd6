//! The checked properties, one per file. Each property sees an event before the model applies it.

mod acknowledged;
mod compacted;
mod corruption;
mod divergence;
mod duplicates;
mod durable;
mod epochs;
mod fetch_wakeup;
mod group_epochs;
mod group_offsets;
mod group_owners;
mod indexes;
mod intact;
mod liveness;
mod log_start;
mod memory;
mod metadata;
mod nothing_missed;
mod once_in_order;
mod one_value;
mod producer_ids;
mod read_your_writes;
mod sessions;
mod startup;
mod timestamps;
mod transactions;
mod verified;
mod watermarks;

use crate::event::Event;
use crate::model::Model;

/// A condition that must hold in every history.
pub(crate) trait Property {
    /// Returns the name shown in violations.
    fn name(&self) -> &'static str;

    /// Checks one event. The error describes the violation.
    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String>;
}

/// Returns all properties.
pub(crate) fn all() -> Vec<Box<dyn Property>> {
    vec![
        Box::<acknowledged::Acknowledged>::default(),
        Box::<liveness::Liveness>::default(),
        Box::<compacted::Compacted>::default(),
        Box::<duplicates::Duplicates>::default(),
        Box::<durable::Durable>::default(),
        Box::<epochs::Epochs>::default(),
        Box::<group_epochs::GroupEpochs>::default(),
        Box::<group_offsets::GroupOffsets>::default(),
        Box::<group_owners::GroupOwners>::default(),
        Box::<indexes::Indexes>::default(),
        Box::<intact::Intact>::default(),
        Box::<log_start::LogStart>::default(),
        Box::<memory::Memory>::default(),
        Box::<metadata::Metadata>::default(),
        Box::<nothing_missed::NothingMissed>::default(),
        Box::<once_in_order::OnceInOrder>::default(),
        Box::<one_value::OneValue>::default(),
        Box::<producer_ids::ProducerIds>::default(),
        Box::<corruption::Corruption>::default(),
        Box::<divergence::Divergence>::default(),
        Box::<sessions::Sessions>::default(),
        Box::<startup::Startup>::default(),
        Box::<timestamps::Timestamps>::default(),
        Box::<transactions::Transactions>::default(),
        Box::<verified::Verified>::default(),
        Box::<watermarks::Watermarks>::default(),
        Box::<read_your_writes::ReadYourWrites>::default(),
        Box::<fetch_wakeup::FetchWakeup>::default(),
    ]
}
