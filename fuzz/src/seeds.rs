//! Builds seed corpora from the output of `fuzz/record`, and stores the seeds that targets
//! generate.
#![allow(
    clippy::disallowed_methods,
    reason = "a tool for the developer, on real files"
)]

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tailwater_record::{BatchHeader, HEADER_BYTES, batches};
use tailwater_wire::{Request, RequestFrame};

use crate::image;

/// Writes seed inputs into the directory named by `SEEDS_INTO`, if it is set. They are generated at
/// run time because stored copies would go stale when a format changes.
pub fn offer(generate: impl FnOnce() -> Vec<Vec<u8>>) {
    let Some(folder) = std::env::var_os("SEEDS_INTO") else {
        return;
    };
    for (index, seed) in generate().iter().enumerate() {
        let path = Path::new(&folder).join(format!("own-{index:02}"));
        fs::write(path, seed).expect("the caller made the directory");
    }
}

struct Corpora(PathBuf);

impl Corpora {
    fn put(&self, target: &str, name: &str, seed: &[u8]) -> Result<(), Box<dyn Error>> {
        let folder = self.0.join(target);
        fs::create_dir_all(&folder)?;
        Ok(fs::write(folder.join(name), seed)?)
    }

    /// Adds one request frame to the corpus of each target that can use it.
    fn frame(&self, name: &str, frame: &[u8]) -> Result<(), Box<dyn Error>> {
        self.put("request", name, frame)?;
        if frame.len() < 300 {
            let length = u32::try_from(frame.len())?.to_be_bytes();
            self.put("frame", name, &[b"\0\x05", &length[..], frame].concat())?;
        }
        let whole = Bytes::copy_from_slice(frame);
        let Ok(read) = RequestFrame::decode(&whole) else {
            return Ok(());
        };
        let body = whole.slice(read.body_offset..);
        self.put("prevalidate", name, &[&frame[..4], &body].concat())?;
        if let Ok(Request::Produce(request)) = Request::decode(&read.header, body) {
            let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
            for (index, records) in partitions.filter_map(|p| p.records.as_ref()).enumerate() {
                self.records(&format!("{name}-{index}"), records)?;
            }
        }
        Ok(())
    }

    fn records(&self, name: &str, records: &Bytes) -> Result<(), Box<dyn Error>> {
        for flags in [0_u8, 0x23] {
            let seed = [&[flags], &records[..]].concat();
            self.put("batch", &format!("{name}-{flags}"), &seed)?;
        }
        for batch in batches(records).map_while(Result::ok) {
            let codec = records_codec(&batch.header);
            let payload = &records[batch.range.start + HEADER_BYTES..batch.range.end];
            self.put("decompress", name, &[&[codec], payload].concat())?;
        }
        Ok(())
    }

    /// Adds the first blocks of a data directory's files as seed inputs, with the input flags set
    /// that repair checksums and chains.
    fn data(&self, data: &Path) -> Result<(), Box<dyn Error>> {
        self.files("wal", 0x80, &files_in(&data.join("wal"))?)?;
        self.files("checkpoint", 0x80, &files_in(&data.join("checkpoint"))?)?;
        let mut segments = Vec::new();
        for topic in folders_in(data)? {
            for partition in folders_in(&topic)? {
                segments.extend(files_in(&partition)?);
            }
        }
        segments.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
        segments.truncate(SEGMENTS_MAX);
        // In the fuzz harness's base directory, file selector 1 is a segment and selector 0 is that
        // segment's index.
        self.files("segment", 1, &segments)
    }

    fn files(&self, target: &str, name: u8, files: &[PathBuf]) -> Result<(), Box<dyn Error>> {
        for (index, file) in files.iter().enumerate() {
            let bytes = fs::read(file)?;
            for blocks in [5, 20] {
                let part = &bytes[..bytes.len().min(blocks * 4096)];
                let mut seed = vec![7];
                image::encode(name, part, &mut seed);
                if seed.len() > 100 && seed.len() < 48 << 10 {
                    self.put(target, &format!("real-{index}-{blocks}"), &seed)?;
                }
            }
        }
        Ok(())
    }
}

/// The maximum number of segments to use; they differ in little but their records.
const SEGMENTS_MAX: usize = 8;

fn files_in(folder: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    entries(folder, false)
}

fn folders_in(folder: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    entries(folder, true)
}

fn entries(folder: &Path, folders: bool) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() == folders {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn records_codec(header: &BatchHeader) -> u8 {
    header.codec().id()
}

/// Writes seed inputs for each target to `from/corpus/TARGET`, from where `fuzz/pack` adds them to
/// the corpus.
///
/// # Errors
/// The recording cannot be read or a seed cannot be written.
pub fn make(from: &Path) -> Result<(), Box<dyn Error>> {
    let corpora = Corpora(from.join("corpus"));
    for entry in fs::read_dir(from.join("frames"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        corpora.frame(&name, &fs::read(entry.path())?)?;
    }
    corpora.data(&from.join("data"))?;
    for pick in 0..40_u8 {
        let said: Vec<u8> = (0..200_u8)
            .map(|at| at.wrapping_mul(pick | 1) % 7)
            .collect();
        corpora.put(
            "response",
            &format!("made-{pick:02}"),
            &[&[pick], &said[..]].concat(),
        )?;
    }
    Ok(())
}
