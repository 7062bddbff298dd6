//! Minimal parsers for Produce and Fetch responses. An error code becomes a
//! [`tailwater_client::Error`], which says whether the request can be retried.

use anyhow::Context;
use tailwater_client::Error;

/// A cursor over the bytes of a response.
struct ResponseReader<'a>(&'a [u8]);

impl<'a> ResponseReader<'a> {
    fn take(&mut self, count: usize) -> anyhow::Result<&'a [u8]> {
        let (taken, rest) = self
            .0
            .split_at_checked(count)
            .context("truncated response")?;
        self.0 = rest;
        Ok(taken)
    }

    fn i16(&mut self) -> anyhow::Result<i16> {
        Ok(i16::from_be_bytes(self.take(2)?.try_into()?))
    }

    fn i32(&mut self) -> anyhow::Result<i32> {
        Ok(i32::from_be_bytes(self.take(4)?.try_into()?))
    }

    fn i64(&mut self) -> anyhow::Result<i64> {
        Ok(i64::from_be_bytes(self.take(8)?.try_into()?))
    }

    /// Reads an array or byte length. Null (-1) reads as 0.
    fn count(&mut self) -> anyhow::Result<usize> {
        Ok(usize::try_from(self.i32()?).unwrap_or(0))
    }

    fn text(&mut self) -> anyhow::Result<&'a [u8]> {
        let length = usize::try_from(self.i16()?).unwrap_or(0);
        self.take(length)
    }
}

/// Returns the correlation id of a response.
pub fn correlation(frame: &[u8]) -> anyhow::Result<i32> {
    ResponseReader(frame).i32()
}

/// Checks that a Produce v7 response reports no error for any partition.
pub fn produced(frame: &[u8]) -> anyhow::Result<()> {
    let mut response = ResponseReader(frame);
    response.i32()?; // correlation ID
    for _ in 0..response.count()? {
        response.text()?; // topic name
        for _ in 0..response.count()? {
            let index = response.i32()?;
            let error = response.i16()?;
            Error::check(error, None, || format!("writing to partition {index}"))?;
            response.take(24)?; // base offset, log append time, log start offset
        }
    }
    Ok(())
}

/// One partition of a Fetch v11 response.
pub struct Fetched<'a> {
    /// The partition index.
    pub partition: usize,
    /// The offset after the last committed record.
    pub high_watermark: i64,
    /// The batches, of which the last may be truncated.
    pub records: &'a [u8],
}

/// Parses a Fetch v11 response and calls `each` for every partition.
pub fn fetched<'a>(
    frame: &'a [u8],
    mut each: impl FnMut(Fetched<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut response = ResponseReader(frame);
    response.take(8)?; // correlation ID, throttle time
    let error = response.i16()?;
    Error::check(error, None, || "fetching".to_owned())?;
    response.i32()?; // session ID

    for _ in 0..response.count()? {
        response.text()?; // topic name
        for _ in 0..response.count()? {
            let index = response.i32()?;
            let error = response.i16()?;
            Error::check(error, None, || format!("reading partition {index}"))?;

            let high_watermark = response.i64()?;
            response.take(16)?; // last stable offset, log start offset
            let aborted = response.count()?;
            response.take(16 * aborted + 4)?; // aborted transactions, preferred read replica
            let length = response.count()?;
            let records = response.take(length)?;

            let partition =
                usize::try_from(index).context("negative partition index in fetch response")?;
            each(Fetched {
                partition,
                high_watermark,
                records,
            })?;
        }
    }
    Ok(())
}
