//! Fuzzes recovery with arbitrary WAL files and an arbitrary `root` file. Offline verification and
//! two consecutive startups must finish within the memory limit, and the second startup must find
//! the partition logs that the first left. The harness is in the `directory` module.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::directory::{Kind, Template};

static TEMPLATE: LazyLock<Template> = LazyLock::new(Template::make);

fuzz_target!(init: {
    TEMPLATE.offer(Kind::Wal);
}, |input: &[u8]| {
    TEMPLATE.run(Kind::Wal, input);
});
