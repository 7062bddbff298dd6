//! Tests of all three object stores. `conformance` has the behaviour that they share.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod cloud;
mod conformance;
mod directory;
mod fake_s3;
mod renewal;
mod simulated;

use std::sync::Arc;

use tailwater_shards::object_store::{
    ObjectError, ObjectErrorKind, ObjectFuture, ObjectStore, PutMode,
};
use tailwater_shards::{Engine, RunConfig, usable_cpus};

/// Runs `test` on one real shard. `None` selects the default engine.
fn on_shard(
    engine: Option<Engine>,
    store: impl ObjectStore + 'static,
    test: impl AsyncFn(&dyn ObjectStore) + Send + Sync + 'static,
) {
    let mut config = RunConfig::new(usable_cpus().unwrap()[..1].to_vec());
    config.engine = engine;
    let shared = Arc::new((store, test));
    let main = move |_| {
        let shared = Arc::clone(&shared);
        async move { shared.1(&shared.0).await }
    };
    tailwater_shards::run(config, main).unwrap().join().unwrap();
}

fn create(store: &dyn ObjectStore, name: &str, data: &str) -> ObjectFuture<()> {
    store.put(name, vec![data.to_owned().into()], PutMode::Create)
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: Result<T, ObjectError>) -> ObjectErrorKind {
    result.unwrap_err().kind
}
