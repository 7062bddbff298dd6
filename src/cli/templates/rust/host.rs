//! Bindings for version 2 of the `redpanda_transform` ABI. There is no need to change them.
//!
//! The *host* is the service that runs this WebAssembly module. It calls `_start` once, which then
//! reads records from the host forever and passes each to `transform` in `lib.rs`. Keys, values and
//! headers cross the boundary as in a Kafka record: a zigzag varint length, then the bytes.

use std::sync::LazyLock;

/// A Kafka record.
#[derive(Debug, Clone, Default)]
pub struct Record {
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The offset and the timestamp are ignored when writing: a result has the timestamp of its
    /// input.
    pub offset: i64,
    pub timestamp_ms: i64,
}

/// An output parameter, which the host fills in.
type Out<'a> = &'a mut i64;

#[link(wasm_import_module = "redpanda_transform")]
unsafe extern "C" {
    safe fn check_abi_version_2();
    safe fn read_batch_header(
        _: Out,
        count: &mut i32,
        _: Out,
        _: Out,
        _: Out,
        _: Out,
        _: Out,
        _: Out,
        _: Out,
        _: Out,
    ) -> usize;
    fn read_next_record(
        attributes: &mut u8,
        timestamp: Out,
        offset: Out,
        buffer: *mut u8,
        capacity: usize,
    ) -> i32;
    // The host only reads through these pointers, and checks their bounds.
    safe fn write_record_with_options(
        record: *const u8,
        length: usize,
        options: *const u8,
        options_length: usize,
    ) -> i32;
}

#[link(wasm_import_module = "wasi_snapshot_preview1")]
unsafe extern "C" {
    safe fn fd_write(
        descriptor: i32,
        buffer: &[usize; 2],
        count: usize,
        written: &mut usize,
    ) -> i32;
    safe fn environ_sizes_get(count: &mut usize, bytes: &mut usize) -> i32;
    fn environ_get(pointers: *mut usize, buffer: *mut u8) -> i32;
}

/// Sends a record to the first output topic.
pub fn write(record: &Record) {
    write_with(record, &[]);
}

/// Sends a record to one of the output topics.
pub fn write_to(topic: &str, record: &Record) {
    // Option 1 names the output topic.
    let mut options = vec![1];
    put_bytes(&mut options, Some(topic.as_bytes()));
    write_with(record, &options);
}

/// Adds a line to `tailwater transforms logs`. On this target, `println!` does nothing.
pub fn log(line: impl std::fmt::Display) {
    let line = format!("{line}\n");
    fd_write(2, &[line.as_ptr() as usize, line.len()], 1, &mut 0);
}

/// Returns a value that was set with `--env`.
pub fn variable(name: &str) -> Option<&'static str> {
    static ALL: LazyLock<String> = LazyLock::new(|| {
        let mut count = 0;
        let mut size = 0;
        environ_sizes_get(&mut count, &mut size);
        let mut pointers = vec![0; count];
        let mut bytes = vec![0; size];
        // SAFETY: both buffers have the sizes that the host has named.
        unsafe { environ_get(pointers.as_mut_ptr(), bytes.as_mut_ptr()) };
        String::from_utf8_lossy(&bytes).into_owned()
    });
    ALL.split('\0')
        .find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='))
}

#[unsafe(no_mangle)]
extern "C" fn _start() {
    check_abi_version_2();
    std::panic::set_hook(Box::new(|panic| log(panic.to_string().replace('\n', " "))));
    let mut count = 0;
    let mut buffer = Vec::new();

    // Read one batch at a time. The batch header gives the buffer size and the number of records.
    loop {
        buffer.resize(
            read_batch_header(
                &mut 0, &mut count, &mut 0, &mut 0, &mut 0, &mut 0, &mut 0, &mut 0, &mut 0, &mut 0,
            ),
            0,
        );
        for _ in 0..count {
            let mut record = Record::default();
            // SAFETY: the host writes at most `buffer.len()` bytes.
            unsafe {
                read_next_record(
                    &mut 0,
                    &mut record.timestamp_ms,
                    &mut record.offset,
                    buffer.as_mut_ptr(),
                    buffer.len(),
                )
            };

            // Decode the key, the value and the headers.
            let input = &mut &buffer[..];
            record.key = take_bytes(input);
            record.value = take_bytes(input);
            for _ in 0..take_length(input).unwrap_or(0) {
                record
                    .headers
                    .push((take_bytes(input).unwrap_or_default(), take_bytes(input)));
            }
            if let Err(error) = crate::transform(record) {
                log(error);
                std::process::abort();
            }
        }
    }
}

fn write_with(record: &Record, options: &[u8]) {
    let mut out = Vec::with_capacity(256);
    put_bytes(&mut out, record.key.as_deref());
    put_bytes(&mut out, record.value.as_deref());
    put_length(&mut out, Some(record.headers.len()));
    for (key, value) in &record.headers {
        put_bytes(&mut out, Some(key));
        put_bytes(&mut out, value.as_deref());
    }
    write_record_with_options(out.as_ptr(), out.len(), options.as_ptr(), options.len());
}

/// Appends a zigzag varint, which is -1 for null.
fn put_length(out: &mut Vec<u8>, length: Option<usize>) {
    let mut rest = length.map_or(1, |length| length << 1);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_length(out, bytes.map(<[u8]>::len));
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// Takes a zigzag varint from the start of `input`. Returns `None` for a negative length, which
/// means null.
fn take_length(input: &mut &[u8]) -> Option<usize> {
    let last = input.iter().position(|byte| *byte < 0x80)?;
    let zigzag = input
        .split_off(..=last)?
        .iter()
        .rfold(0, |high, byte| high << 7 | usize::from(byte & 0x7f));
    (zigzag & 1 == 0).then_some(zigzag >> 1)
}

fn take_bytes(input: &mut &[u8]) -> Option<Vec<u8>> {
    let length = take_length(input)?;
    input.split_off(..length).map(<[u8]>::to_vec)
}
