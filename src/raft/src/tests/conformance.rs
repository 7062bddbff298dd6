//! openraft's test suites for runtimes and for storage.

use std::path::PathBuf;
use std::rc::Rc;

use openraft::StorageError;
use openraft::testing::log::StoreBuilder;
use tailwater_shards::random_u64;

use super::harness::{Entries, run};
use crate::MemberId;
use crate::machine::Machine;
use crate::runtime::ShardRuntime;
use crate::storage::{self, LogStore};
use crate::types::Types;

/// The suite's own entry point blocks on a future, which a shard cannot do.
#[test]
fn runtime_passes_the_suite() {
    type Suite = openraft::testing::runtime::Suite<ShardRuntime>;
    run(1, async |_| {
        Suite::test_spawn_join_handle().await;
        Suite::test_thread_rng().await;
        Suite::test_sleep().await;
        Suite::test_instant().await;
        Suite::test_instant_arithmetic().await;
        Suite::test_instant_sub_instant().await;
        Suite::test_instant_saturating_duration_since().await;
        Suite::test_instant_ord().await;
        Suite::test_sleep_until().await;
        Suite::test_timeout().await;
        Suite::test_timeout_at().await;
        Suite::test_mpsc_recv_empty().await;
        Suite::test_mpsc_recv_channel_closed().await;
        Suite::test_mpsc_weak_sender_wont_prevent_channel_close().await;
        Suite::test_mpsc_weak_sender_upgrade().await;
        Suite::test_mpsc_send().await;
        Suite::test_mpsc_send_to_closed_channel().await;
        Suite::test_mpsc_backpressure().await;
        Suite::test_watch_init_value().await;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_wait_until_ge().await;
        Suite::test_watch_wait_until().await;
        Suite::test_watch_changed_marks_as_seen().await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::test_watch_multiple_borrow_then_changed().await;
        Suite::test_watch_wait_loop_pattern().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
        Suite::test_watch_send_if_different().await;
        Suite::test_watch_send_if_greater().await;
        Suite::test_oneshot_drop_tx().await;
        Suite::test_oneshot().await;
        Suite::test_oneshot_send_from_another_task().await;
        Suite::test_oneshot_send_to_dropped_rx().await;
        Suite::test_mutex().await;
        Suite::test_mutex_contention().await;
        Suite::test_mutex_lock_owned().await;
    });
}

impl From<u64> for MemberId {
    fn from(node_id: u64) -> Self {
        MemberId {
            node_id: node_id as i32,
            ..MemberId::default()
        }
    }
}

struct EmptyStores;

impl StoreBuilder<Types, LogStore, Machine> for EmptyStores {
    async fn build(&self) -> Result<((), LogStore, Machine), StorageError<Types>> {
        let path = PathBuf::from(format!("/{}", random_u64()));
        let (log, snapshots) = storage::open(&path, 1).await.unwrap();
        let machine = Machine::open(Rc::<Entries>::default(), snapshots).await;
        Ok(((), log, machine.unwrap()))
    }
}

#[test]
fn storage_passes_the_suite() {
    run(1, async |_| {
        let suite = openraft::testing::log::Suite::test_all(EmptyStores);
        Box::pin(suite).await.unwrap();
    });
}
