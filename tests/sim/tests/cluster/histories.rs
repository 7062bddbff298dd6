//! A few random histories. `tailwater-sim --cluster` runs many more.

use tailwater_sim::Features;
use tailwater_sim::cluster::run_history;

#[test]
fn random_histories_violate_no_property() {
    for seed in 1..4 {
        run_history(seed, Features::default(), None).unwrap();
    }
}

#[test]
fn same_seed_gives_the_same_history() {
    let run = || run_history(0, Features::default(), None).unwrap();
    assert_eq!(run(), run());
}
