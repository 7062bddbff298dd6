//! The Redis gateway's configuration keys. `src/main.rs` also compiles this file, so it may use
//! only `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[Key {
    name: "redis",
    shape: "HOST:PORT",
    default: Some("127.0.0.1:6379"),
    doc: "Address of the Redis gateway, which `--services redis` enables.",
}];
