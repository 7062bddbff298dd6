//! Helpers for batch targets: validation rules derived from a flags byte, and checksum repair.

use tailwater_record::{
    BatchHeader, Codec, Compression, HEADER_BYTES, LENGTH_PREFIX_BYTES, Limits, MAGIC,
    TimestampType, ValidationMode, ValidationRules, computed_crc,
};

/// Decompression limits, small enough for the fuzzer to reach.
pub const LIMITS: Limits = Limits {
    decompressed_bytes_max: 1 << 20,
    record_bytes_max: 256 << 10,
    zstd_window_log_max: 21,
};

/// The most memory that a decompression workspace needs under [`LIMITS`]: a 4 MiB lz4 block and its
/// input, the snappy and gzip buffers, and one assembled record.
pub const WORKSPACE_BYTES_MAX: usize = 12 << 20;

/// Derives validation rules from `flags`. The lowest bit is reserved for selecting checksum repair.
pub fn rules(flags: u8) -> ValidationRules {
    let codec = usize::from(flags >> 4 & 7).checked_sub(1);
    ValidationRules {
        walk: if flags & 0x80 == 0 {
            ValidationMode::Records
        } else {
            ValidationMode::HeaderOnly
        },
        timestamp_type: if flags & 2 == 0 {
            TimestampType::CreateTime
        } else {
            TimestampType::LogAppendTime
        },
        key_required: flags & 4 != 0,
        zstd_allowed: flags & 8 == 0,
        compression: codec
            .and_then(|index| Codec::ALL.get(index))
            .map(|codec| Compression::of(*codec)),
        limits: LIMITS,
        ..ValidationRules::default()
    }
}

/// Sets the base offset, length, magic and checksum so that `batch` is framed as one valid batch.
pub fn repair(batch: &mut [u8]) {
    if batch.len() < HEADER_BYTES {
        return;
    }
    let length = u32::try_from(batch.len() - LENGTH_PREFIX_BYTES).unwrap_or(u32::MAX);
    batch[..8].fill(0);
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[16] = MAGIC.cast_unsigned();
    if let Some(crc) = computed_crc(batch) {
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Recomputes the checksum of each batch in a sequence of batches.
pub fn repair_all(mut run: &mut [u8]) {
    while let Ok(header) = BatchHeader::parse(run) {
        let Some((batch, rest)) = run.split_at_mut_checked(header.total_bytes()) else {
            break;
        };
        if let Some(crc) = computed_crc(batch) {
            batch[17..21].copy_from_slice(&crc.to_be_bytes());
        }
        run = rest;
    }
}
