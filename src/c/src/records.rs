//! Defines the structs through which C programs pass keys and values, and read fetched records.
//!
//! A fetch result points into Rust memory without copying it. [`OwnedRecords`] keeps that memory
//! alive until the program calls `tailwater_records_free`.

use tailwater::client::Record;

use crate::error::CallError;

/// A key or a value. It is null if `data` is NULL and `len` is 0, which differs from an empty one.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct TailwaterBytes {
    /// The first byte. The bytes are not NUL-terminated.
    pub data: *const u8,
    /// The number of bytes.
    pub len: usize,
}

impl TailwaterBytes {
    pub(crate) fn borrow(bytes: Option<&[u8]>) -> Self {
        Self {
            data: bytes.map_or(std::ptr::null(), <[u8]>::as_ptr),
            len: bytes.map_or(0, <[u8]>::len),
        }
    }

    /// Copies the bytes of the parameter `name`.
    ///
    /// # Safety
    /// `data` must be null, or readable for `len` bytes.
    pub(crate) unsafe fn copy(self, name: &str) -> Result<Option<Vec<u8>>, CallError> {
        let Self { data, len } = self;
        let invalid = |what| {
            Err(CallError::invalid(format!(
                "{name} has length {len}, {what}"
            )))
        };

        if data.is_null() && len == 0 {
            return Ok(None);
        }
        if data.is_null() {
            return invalid("but its data is NULL");
        }
        if i32::try_from(len).is_err() {
            return invalid("which no record can hold");
        }

        // SAFETY: guaranteed by the caller.
        let bytes = unsafe { std::slice::from_raw_parts(data, len) };
        Ok(Some(bytes.to_vec()))
    }
}

/// A fetched record.
#[repr(C)]
#[derive(Debug)]
pub struct TailwaterRecord {
    /// The record's offset in its partition.
    pub offset: i64,
    /// The timestamp in Unix milliseconds, or -1 if there is none.
    pub timestamp_ms: i64,
    /// The key.
    pub key: TailwaterBytes,
    /// The value.
    pub value: TailwaterBytes,
}

/// The result of `tailwater_fetch`.
#[repr(C)]
#[derive(Debug)]
pub struct TailwaterRecords {
    /// The records, in offset order.
    pub records: *const TailwaterRecord,
    /// The number of records.
    pub count: usize,
    /// The offset to fetch next.
    pub next_offset: i64,
}

/// A `TailwaterRecords` followed by the memory that it points to.
#[repr(C)]
pub(crate) struct OwnedRecords {
    /// The part that C sees. It must be the first field, so that a pointer to it is also a pointer
    /// to the whole struct.
    header: TailwaterRecords,
    _views: Vec<TailwaterRecord>,
    _records: Vec<Record>,
}

impl OwnedRecords {
    /// Moves `records` into an allocation that [`OwnedRecords::from_raw`] frees.
    pub(crate) fn into_raw(records: Vec<Record>, next_offset: i64) -> *mut TailwaterRecords {
        let view = |record: &Record| TailwaterRecord {
            offset: record.offset,
            timestamp_ms: record.timestamp,
            key: TailwaterBytes::borrow(record.key.as_deref()),
            value: TailwaterBytes::borrow(record.value.as_deref()),
        };
        let views: Vec<_> = records.iter().map(view).collect();

        let owned = Self {
            header: TailwaterRecords {
                records: views.as_ptr(),
                count: views.len(),
                next_offset,
            },
            _views: views,
            _records: records,
        };
        Box::into_raw(Box::new(owned)).cast()
    }

    /// Takes back the allocation.
    ///
    /// # Safety
    /// `records` must come from [`OwnedRecords::into_raw`], and must not be used again.
    pub(crate) unsafe fn from_raw(records: *mut TailwaterRecords) -> Box<Self> {
        // SAFETY: guaranteed by the caller.
        unsafe { Box::from_raw(records.cast()) }
    }
}
