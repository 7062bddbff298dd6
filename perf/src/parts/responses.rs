//! Minimal response parsing for the component benchmarks.

/// A cursor over the bytes of a response. Reads panic if the response is truncated.
pub struct ResponseReader<'a>(&'a [u8]);

impl<'a> ResponseReader<'a> {
    /// Creates a reader positioned after the correlation id.
    pub fn new(frame: &'a [u8]) -> Self {
        Self(frame).skip(4)
    }

    /// Creates a reader over bytes that have no response header.
    pub fn bare(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn skip(mut self, count: usize) -> Self {
        self.take(count);
        self
    }

    pub fn take(&mut self, count: usize) -> &'a [u8] {
        let (taken, rest) = self
            .0
            .split_at_checked(count)
            .expect("the response is not truncated");
        self.0 = rest;
        taken
    }

    pub fn i16(&mut self) -> i16 {
        i16::from_be_bytes(self.take(2).try_into().expect("two bytes"))
    }

    pub fn i32(&mut self) -> i32 {
        i32::from_be_bytes(self.take(4).try_into().expect("four bytes"))
    }

    pub fn i64(&mut self) -> i64 {
        i64::from_be_bytes(self.take(8).try_into().expect("eight bytes"))
    }

    /// Reads a count or length. It must not exceed the remaining bytes, because callers use it to size allocations.
    pub fn count(&mut self) -> usize {
        let count = usize::try_from(self.i32()).unwrap_or(0);
        assert!(count <= self.0.len(), "count {count} exceeds the response");
        count
    }

    pub fn bytes(&mut self) -> &'a [u8] {
        let length = self.count();
        self.take(length)
    }

    /// Reads an unsigned varint. In flexible versions, nullable lengths are encoded as the length plus one.
    pub fn varint(&mut self) -> usize {
        let (mut value, mut shift) = (0, 0);
        loop {
            let byte = self.take(1)[0];
            value |= usize::from(byte & 0x7F) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                return value;
            }
        }
    }

    pub fn compact(&mut self) -> String {
        let length = self.varint().saturating_sub(1);
        String::from_utf8_lossy(self.take(length)).into_owned()
    }

    pub fn text(&mut self) -> String {
        let length = usize::try_from(self.i16()).unwrap_or(0);
        String::from_utf8_lossy(self.take(length)).into_owned()
    }
}

/// Asserts that a Produce response has no errors and returns its smallest base offset.
pub fn produced(frame: &[u8]) -> i64 {
    let mut response = ResponseReader::new(frame);
    let mut least = i64::MAX;
    for _ in 0..response.count() {
        let topic = response.text();
        for _ in 0..response.count() {
            let (index, error) = (response.i32(), response.i16());
            assert_eq!(
                error, 0,
                "produce to {topic}-{index} failed with error code {error}"
            );
            least = least.min(response.i64());
            response.take(16);
        }
    }
    least
}
