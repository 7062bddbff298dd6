//! The entries of the Raft metadata log, and the state that the committed ones build.
//!
//! Raft passes each committed entry to [`CommittedMetadata`] on every node. The first entry holds
//! the cluster's initial state. Every later entry holds metadata records and their *base version*:
//! the metadata version on which the controller decided them. An entry whose base version is not
//! the current one is skipped on every node, because it comes from a controller that was deposed
//! before the entry was committed.
//!
//! The applied records are also kept as *unpublished* until [`CommittedMetadata::take_update`]
//! hands them to the broker's shards, which then need not compare whole images.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_codec::disk::{Reader, Writer};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{MetadataError, MetadataImage, MetadataRecord, MetadataState};
use tailwater_raft::{BoxError, StateMachine};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::spawn_blocking;
use tailwater_shards::sync::{Notified, Notify};

use crate::ClusterError;
use crate::error::Failure;

/// An entry with the cluster's first state, as a snapshot.
const INITIAL_STATE: u8 = 1;
/// An entry with a batch of records.
const RECORDS: u8 = 2;

/// The limit on the encoded size of the records that the shards have not seen yet. Beyond it they
/// are discarded, and the shards compare whole images instead.
const UNPUBLISHED_BYTES_MAX: usize = 4 << 20;

/// Encodes the entry that creates a cluster. Only the first such entry in the log has an effect.
pub(crate) fn initial_entry(state: &MetadataState) -> Bytes {
    [&[INITIAL_STATE], &state.snapshot()[..]].concat().into()
}

/// Encodes an entry with `records`, which were decided on the metadata at `base_version`. `id` is
/// random, and tells the proposer whether its entry had an effect.
pub(super) fn records_entry(id: u64, base_version: u64, records: &[Bytes]) -> Bytes {
    let mut out = Writer::default();
    out.u8(RECORDS);
    out.u64(id);
    out.u64(base_version);
    out.count(records.len());
    for record in records {
        out.bytes(record);
    }
    out.into_vec().into()
}

/// The committed metadata that is to be published.
pub(crate) struct UnpublishedMetadata {
    /// The current image.
    pub(crate) image: MetadataImage,
    /// The records since the previous update, or `None` if they are unknown.
    pub(crate) changes: Option<Vec<MetadataRecord>>,
}

/// This node's copy of the committed metadata.
pub(crate) struct CommittedMetadata {
    /// The static settings, on top of which dynamic ones are applied.
    settings: Arc<BrokerSettings>,
    /// `None` until the cluster's first state has been applied.
    state: RefCell<Option<MetadataState>>,
    /// The ID of the last entry with records that had an effect.
    last_entry_id: Cell<Option<u64>>,
    /// The records since the last [`Self::take_update`], or `None` if they are unknown.
    unpublished: RefCell<Option<Vec<MetadataRecord>>>,
    unpublished_bytes: Cell<usize>,
    changed: Notify,
    failure: Rc<Failure>,
}

impl CommittedMetadata {
    pub(super) fn new(settings: Arc<BrokerSettings>, failure: Rc<Failure>) -> Self {
        Self {
            settings,
            state: RefCell::default(),
            last_entry_id: Cell::default(),
            unpublished: RefCell::default(),
            unpublished_bytes: Cell::default(),
            changed: Notify::new(),
            failure,
        }
    }

    /// Returns a cheap copy of the state, or `None` before the cluster's first state.
    pub(super) fn state(&self) -> Option<MetadataState> {
        self.state.borrow().clone()
    }

    /// Returns the metadata of a broker without topics, from which a new cluster starts.
    pub(super) fn empty_state(&self) -> MetadataState {
        MetadataState::new(Arc::clone(&self.settings))
    }

    /// Returns the metadata version, or 0 before the cluster's first state.
    pub(crate) fn version(&self) -> u64 {
        let state = self.state.borrow();
        state.as_ref().map_or(0, |state| state.image().version())
    }

    pub(super) fn last_entry_id(&self) -> Option<u64> {
        self.last_entry_id.get()
    }

    /// Waits for the next change.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Returns the current image, and the records since the previous call if they are known.
    pub(crate) fn take_update(&self) -> Option<UnpublishedMetadata> {
        let image = self.state.borrow().as_ref()?.image().clone();
        self.unpublished_bytes.set(0);
        Some(UnpublishedMetadata {
            image,
            changes: self.unpublished.replace(Some(Vec::new())),
        })
    }

    fn replace(&self, state: Option<MetadataState>) {
        self.state.replace(state);
        self.unpublished.take();
        self.changed.notify_all();
    }

    fn try_apply(&self, entry: &[u8]) -> Result<(), MetadataError> {
        match entry.split_first() {
            Some((&INITIAL_STATE, _)) if self.state.borrow().is_some() => Ok(()),
            Some((&INITIAL_STATE, snapshot)) => {
                self.replace(Some(decode_snapshot(Arc::clone(&self.settings), snapshot)?));
                Ok(())
            }
            Some((&RECORDS, body)) => self.apply_records(body),
            _ => Err(MetadataError::StoredMetadata(
                "unknown type of metadata log entry".to_owned(),
            )),
        }
    }

    /// Applies all records of an entry or none.
    fn apply_records(&self, body: &[u8]) -> Result<(), MetadataError> {
        let mut from = Reader::new(body);
        let id = from.u64()?;
        let base_version = from.u64()?;

        // Skip an entry that was decided on an outdated state. `is_injected` is true only when the
        // simulator's self-test enables this deliberate bug.
        let is_current = |state: &MetadataState| {
            state.image().version() == base_version
                || mutant::is_injected(Mutant::StaleDecisionApplied)
        };
        let Some(mut state) = self.state().filter(is_current) else {
            return Ok(());
        };

        // Apply the records to a copy, so that an error leaves the state unchanged. The count is
        // checked against the entry's size, at four bytes or more for each record.
        let records = (0..from.count(4)?).map(|_| MetadataRecord::decode(from.bytes()?));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        from.finish()?;
        state.apply_batch(&records)?;
        self.state.replace(Some(state));
        self.last_entry_id.set(Some(id));

        // Keep the records for the next publication, unless too many have accumulated.
        self.unpublished_bytes
            .update(|bytes| bytes.saturating_add(body.len()));
        if self.unpublished_bytes.get() > UNPUBLISHED_BYTES_MAX {
            self.unpublished.take();
        } else if let Some(known) = self.unpublished.borrow_mut().as_mut() {
            known.extend(records);
        }
        self.changed.notify_all();
        Ok(())
    }
}

impl StateMachine for CommittedMetadata {
    fn apply(&self, entry: Bytes) {
        // Skipping an entry that other nodes apply would make this copy diverge, so the node stops
        // instead.
        if let Err(error) = self.try_apply(&entry) {
            self.failure.report(ClusterError::UnreadableMetadata(error));
        }
    }

    fn snapshot(&self) -> LocalBoxFuture<'static, Bytes> {
        if self.failure.is_reported() {
            // Never complete. The state may lack an entry, which the snapshot would delete from the
            // log.
            return std::future::pending().boxed_local();
        }
        let state = self.state();
        spawn_blocking(move || state.map_or_else(Bytes::new, |state| state.snapshot()))
            .boxed_local()
    }

    fn restore(&self, snapshot: Bytes) -> LocalBoxFuture<'_, Result<(), BoxError>> {
        let settings = Arc::clone(&self.settings);

        // An empty snapshot stands for the time before the cluster's first state.
        let decode = move || (!snapshot.is_empty()).then(|| decode_snapshot(settings, &snapshot));
        Box::pin(async move {
            let state = spawn_blocking(decode).await.transpose();
            self.replace(state?);
            Ok(())
        })
    }
}

fn decode_snapshot(
    settings: Arc<BrokerSettings>,
    snapshot: &[u8],
) -> Result<MetadataState, MetadataError> {
    let state = MetadataState::replay(settings, Some(snapshot), std::iter::empty::<Bytes>())?;
    match state.image().cluster() {
        Some(_) => Ok(state),
        None => Err(MetadataError::StoredMetadata(
            "the snapshot is not that of a cluster".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn new_cluster(id: u128) -> Bytes {
        let state = MetadataState::new(Arc::default()).into_cluster(Uuid::from_u128(id), 1, 1);
        initial_entry(&state.unwrap())
    }

    fn formed() -> CommittedMetadata {
        let metadata = CommittedMetadata::new(Arc::default(), Rc::default());
        metadata.apply(new_cluster(1));
        metadata
    }

    fn set_feature(level: i16) -> Bytes {
        let name = "test".to_owned();
        MetadataRecord::SetFeatureLevel { name, level }.encode()
    }

    fn feature(metadata: &CommittedMetadata) -> Option<i16> {
        let state = metadata.state()?;
        state.image().cluster()?.features().get("test").copied()
    }

    #[test]
    fn only_the_first_initial_state_has_an_effect() {
        let metadata = formed();
        metadata.apply(new_cluster(2));
        let state = metadata.state().unwrap();
        assert_eq!(state.image().cluster().unwrap().id(), Uuid::from_u128(1));
    }

    #[test]
    fn entry_decided_on_older_metadata_is_skipped() {
        let metadata = formed();
        let base = metadata.version();
        metadata.apply(records_entry(1, base, &[set_feature(1)]));
        metadata.apply(records_entry(2, base, &[set_feature(2)]));
        assert_eq!(
            (feature(&metadata), metadata.last_entry_id()),
            (Some(1), Some(1))
        );
        assert!(!metadata.failure.is_reported());
    }

    #[test]
    #[should_panic(expected = "left: (Some(2), Some(2))")]
    fn mutant_that_applies_a_stale_decision_is_caught() {
        mutant::set(Some(Mutant::StaleDecisionApplied));
        entry_decided_on_older_metadata_is_skipped();
    }

    #[test]
    fn entry_with_an_unreadable_record_changes_nothing_and_stops_the_node() {
        let metadata = formed();
        let records = [set_feature(1), Bytes::from_static(&[1, 200])];
        metadata.apply(records_entry(1, metadata.version(), &records));
        assert_eq!(feature(&metadata), None);
        assert!(metadata.failure.is_reported());
    }

    #[test]
    fn forged_records_stop_the_node_instead_of_panicking() {
        let values = |key: &str| [(key.to_owned(), "x".to_owned())].into();
        let topic = |partitions, overrides| MetadataRecord::CreateTopic {
            id: Uuid::from_u128(9),
            name: "t".into(),
            partitions,
            created_generation: 0,
            overrides,
        };
        let broker = MetadataRecord::SetBrokerValues {
            scope: tailwater_metadata::config::BrokerScope::AllBrokers,
            values: values("log.retention.ms"),
        };
        for record in [
            topic(1, values("retention.ms")),
            topic(i32::MAX, Default::default()),
            broker,
        ] {
            let metadata = formed();
            metadata.apply(records_entry(1, metadata.version(), &[record.encode()]));
            assert!(metadata.failure.is_reported(), "{record:?}");
        }
    }

    #[test]
    fn unpublished_records_are_limited() {
        let metadata = formed();
        assert_eq!(metadata.take_update().unwrap().changes, None);
        metadata.apply(records_entry(1, metadata.version(), &[set_feature(1)]));
        assert_eq!(metadata.take_update().unwrap().changes.unwrap().len(), 1);
        let name = "x".repeat(UNPUBLISHED_BYTES_MAX);
        let large = MetadataRecord::SetFeatureLevel { name, level: 1 }.encode();
        metadata.apply(records_entry(2, metadata.version(), &[large]));
        assert_eq!(metadata.take_update().unwrap().changes, None);
    }
}
