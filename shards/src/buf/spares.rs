//! Small buffers that are filled again when their last write has ended.
//!
//! Invariant: behind what was gathered into it last, a buffer is all zeros. So little has to be cleared.

use std::rc::Rc;
use std::sync::Arc;

use super::{DmaBuf, SharedBuf};

/// So many buffers are kept, of this size at most. At the bound the oldest goes.
const COUNT_MAX: usize = 16;
const BYTES_MAX: usize = 32 << 10;

/// See the module. Stays on one shard.
#[derive(Debug, Default)]
pub struct Spares {
    /// Each with where its zeros begin.
    kept: Vec<(SharedBuf, usize)>,
    _shard: std::marker::PhantomData<Rc<()>>,
}

impl Spares {
    /// As [`DmaBuf::gathered`], and frozen after `finish` has had the head and the pieces.
    pub fn gathered<'a, T>(
        &mut self,
        len: usize,
        head: usize,
        pieces: impl Iterator<Item = &'a [u8]>,
        finish: impl FnOnce(&mut [u8]) -> T,
    ) -> (SharedBuf, T) {
        let mut filled = head;
        for (buf, zeros_from) in self.kept.iter_mut().filter(|(buf, _)| buf.len() == len) {
            let Some(frozen) = Arc::get_mut(&mut buf.inner) else {
                continue;
            };
            let Some(buffer) = frozen.buffer.as_mut().and_then(Rc::get_mut) else {
                continue;
            };
            let bytes = buffer.as_bytes_mut();
            bytes[..head].fill(0);
            for piece in pieces {
                bytes[filled..][..piece.len()].copy_from_slice(piece);
                filled += piece.len();
            }
            bytes[filled..filled.max(*zeros_from)].fill(0);
            *zeros_from = filled;
            let finished = finish(&mut bytes[..filled]);
            frozen.data = bytes.into();
            return (buf.clone(), finished);
        }
        let mut buf = DmaBuf::gathered(len, head, pieces.inspect(|piece| filled += piece.len()));
        let finished = finish(&mut buf[..filled]);
        let buf = buf.freeze();
        if len <= BYTES_MAX {
            self.kept.truncate(COUNT_MAX - 1);
            self.kept.insert(0, (buf.clone(), filled));
        }
        (buf, finished)
    }
}
