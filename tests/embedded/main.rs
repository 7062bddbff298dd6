//! Tests of the library and of `--in-memory`.
//!
//! The cases run one after another on the main thread, because they compare the state of the whole
//! process before and after a broker. Arguments select cases by name.
//! `cargo test --release --test embedded -- --startup` measures the time to a usable broker
//! instead.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "these tests run outside the simulator and panic on failure"
)]

mod failures;
mod in_memory;
mod lifecycle;
mod process;
mod startup;
mod support;

use std::time::Instant;

use tailwater::Engine;

/// Pairs each function with its name.
macro_rules! cases {
    ($type:ty; $($case:path,)*) => { [$((stringify!($case), $case as $type)),*] };
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--list") {
        return;
    }
    if arguments.iter().any(|argument| argument == "--startup") {
        return startup::measure();
    }
    let filters: Vec<&String> = arguments
        .iter()
        .filter(|text| !text.starts_with('-'))
        .collect();
    let run = |name: &str, engine: Engine, case: &dyn Fn()| {
        if filters.is_empty() || filters.iter().any(|filter| name.contains(*filter)) {
            println!("test {name} ...");
            let before = process::Resources::now(engine);
            let began = Instant::now();
            case();
            before.wait_until_restored();
            println!("ok, {:.1?}", began.elapsed());
        }
    };
    let on_each_engine = cases![fn(Engine);
        // First, because the later cases install a log subscriber.
        lifecycle::leaves_process_state_alone,
        lifecycle::brokers_are_independent_and_keep_their_data,
        lifecycle::failed_start_leaves_nothing,
        in_memory::limit_rejects_produce_until_space_is_freed,
        failures::failed_write_stops_only_that_broker,
        failures::panic_stops_only_that_broker,
    ];
    for (name, case) in on_each_engine {
        for engine in Engine::REAL {
            run(&format!("{name} on {}", engine.name()), engine, &|| {
                case(engine)
            });
        }
    }
    let others = cases![fn();
        lifecycle::invalid_settings_are_rejected,
        lifecycle::cpus_setting_pins_shards,
        lifecycle::nodes_form_a_cluster,
        in_memory::next_start_removes_data_of_killed_broker,
    ];
    for (name, case) in others {
        run(name, Engine::DEFAULT, &case);
    }
}
