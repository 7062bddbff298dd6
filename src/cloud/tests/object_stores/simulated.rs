//! The faults of `SimObjectStore`.

use std::time::Duration;

use tailwater_shards::object_store::ObjectErrorKind::{Denied, Full};
use tailwater_shards::object_store::ObjectStore;
use tailwater_shards::sim::{ObjectFaults, SimObjectStore, Simulation};
use tailwater_shards::sleep;

use crate::{create, kind};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn put_and_delete_take_effect_after_a_power_cut() {
    let mut sim = Simulation::new(1);
    let store = SimObjectStore::new();
    store.insert("old", "x");
    store.set_latency(MINUTE..MINUTE);
    let shared = store.clone();
    sim.boot(1, move |_| {
        let both = futures_util::future::join(create(&shared, "new", "x"), shared.delete("old"));
        async { drop(both.await) }
    });
    sim.run_until(|| store.requests().deletes == 1);
    sim.power_cut();
    assert_eq!(store.names(), ["old"]);
    sim.run_for(MINUTE);
    assert_eq!(store.names(), ["new"]);
}

#[test]
fn each_fault_has_its_effect() {
    Simulation::new(1).run(async {
        let store = SimObjectStore::new();
        let none = ObjectFaults::default();
        for (name, faults) in [
            (
                "before",
                ObjectFaults {
                    fail_before_per_1000: 1000,
                    ..none
                },
            ),
            (
                "after",
                ObjectFaults {
                    fail_after_per_1000: 1000,
                    ..none
                },
            ),
            (
                "late",
                ObjectFaults {
                    late_per_1000: 1000,
                    late_max: MINUTE,
                    ..none
                },
            ),
        ] {
            store.set_faults(faults);
            create(&store, name, "x").await.unwrap_err();
        }
        assert_eq!(store.names(), ["after"]);
        sleep(MINUTE).await;
        assert_eq!(store.names(), ["after", "late"]);

        store.set_faults(ObjectFaults {
            fail_puts: Some(Full),
            ..none
        });
        assert_eq!(kind(create(&store, "full", "x").await), Full);
        store.delete("late").await.unwrap();
        store.set_faults(ObjectFaults {
            fail_all: Some(Denied),
            ..none
        });
        assert_eq!(kind(store.get("after", 0..1).await), Denied);
        store.set_faults(ObjectFaults {
            ignores_create_only: true,
            ..none
        });
        create(&store, "after", "y").await.unwrap();
        assert_eq!(store.object("after").unwrap(), "y");
    });
}

#[test]
fn seed_determines_faults_and_latency() {
    let run = |seed| {
        let mut sim = Simulation::new(seed);
        let store = SimObjectStore::new();
        store.set_faults(ObjectFaults {
            fail_before_per_1000: 500,
            ..ObjectFaults::default()
        });
        let puts = (0..20).map(|index| create(&store, &index.to_string(), "x"));
        sim.run(futures_util::future::join_all(puts));
        (store.names(), sim.now())
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
