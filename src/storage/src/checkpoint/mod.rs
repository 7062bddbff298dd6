//! Checkpoints: the state that recovery needs in addition to the WAL. Each shard alternates between
//! two checkpoint files.
//!
//! A checkpoint stores each log's offsets, segments and producer state, and the position from which
//! recovery must replay the write-ahead log (WAL). The WAL files before that position can then be
//! reused. `checkpointer` decides what goes into a checkpoint, `writer` stores it, and `reader`
//! loads it at startup.
//!
//! A file consists of a header block followed by checkpoint records. A record takes effect only if
//! it is complete and its checksum matches. The first record of a file is a full checkpoint that
//! lists every partition; later records are incremental and list only changed partitions. When a
//! file grows to twice the size of its full checkpoint, the other file is rewritten. The old file
//! stays authoritative until the first record of the new one is durable.
//!
//! A changed partition's entry need not repeat its producer state. It can instead *continue* the
//! state of its previous entry in the same file, and the reader joins the two.

pub(crate) mod checkpointer;
pub(crate) mod format;
pub(crate) mod reader;
pub(crate) mod writer;
