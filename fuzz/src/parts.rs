//! The input format of targets that need several byte strings: each is a two-byte little-endian
//! length and its bytes.

/// Splits an input into its parts. The last may be shorter than its declared length.
pub fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length));
        let (part, rest) = rest.split_at(length.min(rest.len()));
        parts.push(part);
        input = rest;
    }
    parts
}

/// Encodes parts for [`split`].
pub fn join(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut input = Vec::new();
    for part in parts {
        let length = u16::try_from(part.as_ref().len()).expect("seeds are small");
        input.extend(length.to_le_bytes());
        input.extend(part.as_ref());
    }
    input
}
