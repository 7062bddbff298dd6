//! Output for people: messages, tables and progress bars, with untrusted text escaped. The broker's
//! commands and the client commands both use it. [`Encoding`] decides how the commands and the
//! console show binary keys and values.
//!
//! ```
//! use tailwater_terminal::{counted, notice};
//!
//! assert_eq!(counted(2, "batch"), "2 batches");
//! notice!("deleted {}", counted(1, "topic"));
//! ```
#![allow(
    clippy::disallowed_methods,
    reason = "this crate runs outside the shards"
)]

mod banner;
mod color;
mod encoding;
mod escape;
mod plural;
mod progress;
mod safe_output;
pub mod table;
mod version;

pub use banner::{ServiceLink, build_line, print_banner, service_lines};
pub use color::{disable_color, is_color_allowed};
pub use encoding::{Encoding, EncodingError};
pub use escape::{one_line, print_notice};
pub use plural::counted;
pub use progress::Progress;
pub use safe_output::{TerminalSafe, is_shell_word, shell_word};
pub use version::{IS_OPTIMIZED, UNOPTIMIZED, version};

/// A usage error: invalid arguments or settings.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Usage(pub String);
