//! The version of this build, and whether it is optimized.

use std::sync::LazyLock;

/// Returns the version and, if known, the git commit: `0.1.0 (1a2b3c4d5e6f)`.
///
/// `packaging/build` passes the commit in `BUILD_COMMIT`. Reading it from git instead would relink
/// the binary after every commit during development.
pub fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let version = env!("CARGO_PKG_VERSION");
        match option_env!("BUILD_COMMIT") {
            Some(commit) if !commit.is_empty() => format!("{version} ({commit})"),
            _ => version.to_owned(),
        }
    });
    &VERSION
}

/// Whether this binary is fit for measurements. Cargo's `dev` and `test` profiles are not.
pub const IS_OPTIMIZED: bool = !cfg!(debug_assertions);

/// The description of a binary that is not optimized, with the remedy.
pub const UNOPTIMIZED: &str = "unoptimized build; for measurements, use `cargo build --release`";
