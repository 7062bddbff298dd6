//! Measures the CPU time of a write with and without io_uring's registered files and buffers.

use std::fs::{OpenOptions, write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use io_uring::opcode::{Write, WriteFixed};
use io_uring::types::{Fd, Fixed};

use crate::{compare as compare_variants, cpu_time, ring};

const BLOCK: usize = 4096;
const WRITES: usize = 500;

#[repr(align(4096))]
struct Block([u8; BLOCK]);

pub(crate) fn compare(dir: &Path) {
    let path = dir.join("ring-bench");
    write(&path, vec![0; WRITES * BLOCK]).unwrap();
    let mut options = OpenOptions::new();
    let file = options.write(true).custom_flags(libc::O_DIRECT);
    let file = file.open(&path).unwrap();
    file.sync_all().unwrap();
    let mut ring = ring();
    let block = Box::new(Block([7; BLOCK]));
    let start = block.0.as_ptr();
    let memory = libc::iovec {
        iov_base: start.cast_mut().cast(),
        iov_len: BLOCK,
    };
    // SAFETY: the buffer outlives the ring's use of it, which ends with this function's last write.
    unsafe { ring.submitter().register_buffers(&[memory]) }.unwrap();
    ring.submitter()
        .register_files(&[file.as_raw_fd()])
        .unwrap();
    let variants = [
        ("write of 4 KiB, O_DIRECT: CPU time", false),
        ("  the same, file and buffer registered", true),
    ];
    compare_variants(&variants, |is_registered| {
        let began = cpu_time();
        for number in 0..WRITES {
            let at = (number * BLOCK) as u64;
            let entry = if is_registered {
                WriteFixed::new(Fixed(0), start, BLOCK as u32, 0)
                    .offset(at)
                    .build()
            } else {
                Write::new(Fd(file.as_raw_fd()), start, BLOCK as u32)
                    .offset(at)
                    .build()
            };
            // SAFETY: the file and the buffer stay alive until the write completes, which is
            // awaited below.
            unsafe { ring.submission().push(&entry) }.unwrap();
            ring.submit_and_wait(1).unwrap();
            let written = ring.completion().next().unwrap().result();
            assert_eq!(written, BLOCK as i32);
        }
        (cpu_time() - began).as_secs_f64() * 1e6 / WRITES as f64
    });
    std::fs::remove_file(path).unwrap();
}
