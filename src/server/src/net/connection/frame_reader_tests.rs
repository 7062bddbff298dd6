//! Tests of framing at arbitrary read boundaries, and of the memory that hostile streams can take.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use tailwater_shards::sim::Simulation;
use tailwater_shards::{Instant, timeout};

use super::*;
use crate::constants::FRAME_STALL_MAX;

/// A source that returns one chunk per read, then either ends or stays pending forever.
struct Chunks {
    chunks: RefCell<VecDeque<Vec<u8>>>,
    ends: bool,
    /// The largest buffer passed to a read.
    offered_max: Rc<Cell<usize>>,
}

impl ByteSource for Chunks {
    fn poll_read(&self, _: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.offered_max.set(self.offered_max.get().max(into.len()));
        let mut chunks = self.chunks.borrow_mut();
        let Some(chunk) = chunks.front_mut() else {
            return if self.ends {
                Poll::Ready(Ok(0))
            } else {
                Poll::Pending
            };
        };
        let count = chunk.len().min(into.len());
        into[..count].copy_from_slice(&chunk[..count]);
        chunk.drain(..count);
        if chunk.is_empty() {
            chunks.pop_front();
        }
        Poll::Ready(Ok(count))
    }

    fn poll_append(
        &self,
        cx: &mut Context<'_>,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        assert!(bytes_max <= into.capacity() - into.len());
        self.offered_max
            .set(self.offered_max.get().max(into.capacity()));
        let available = self.chunks.borrow().front().map_or(1, Vec::len);
        let mut piece = vec![0; bytes_max.min(available)];
        self.poll_read(cx, &mut piece).map_ok(|count| {
            into.extend_from_slice(&piece[..count]);
            count
        })
    }
}

const MEMORY: u64 = 64 << 20;
const FRAME_MAX: usize = 32 << 20;

struct Fixture {
    frames: FrameReader<Chunks>,
    memory: RequestMemory,
    control: Rc<ConnectionControl>,
    offered_max: Rc<Cell<usize>>,
}

fn fixture(chunks: Vec<Vec<u8>>, ends: bool) -> Fixture {
    let offered_max = Rc::<Cell<usize>>::default();
    let source = Chunks {
        chunks: RefCell::new(chunks.into()),
        ends,
        offered_max: Rc::clone(&offered_max),
    };
    let memory = RequestMemory::new(MEMORY);
    let control = Rc::new(ConnectionControl::new(None));
    let frames = FrameReader::new(
        source,
        Resources {
            request_memory: memory.clone(),
            scratch: scratch(),
            request_bytes_max: FRAME_MAX,
        },
        Rc::clone(&control),
    );
    Fixture {
        frames,
        memory,
        control,
        offered_max,
    }
}

fn framed(body: &[u8]) -> Vec<u8> {
    let length = i32::try_from(body.len()).unwrap();
    [&length.to_be_bytes(), body].concat()
}

fn body(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

#[test]
fn read_ahead_is_charged_and_shrinks_under_memory_pressure() {
    Simulation::new(1).run(async {
        let small = framed(&body(100));
        let many = small.repeat(8 * READ_STEP_BYTES / small.len());
        let mut fixture = fixture(vec![many], false);
        let mut frames = Vec::new();
        frames.push(fixture.frames.next().await.unwrap().unwrap());
        let held = MEMORY - fixture.memory.available();
        assert_eq!(
            held,
            (READ_STEP_BYTES - LENGTH_BYTES) as u64,
            "the frame and the read-ahead bytes are charged"
        );
        // Once other connections hold half the memory, read-ahead is small and uncharged.
        let others = fixture
            .memory
            .charge(MEMORY as usize / 2 + 1, &Rc::default())
            .await;
        let ahead = |fixture: &Fixture| fixture.frames.ahead.bytes.capacity();
        while ahead(&fixture) > READ_STEP_UNCHARGED_BYTES {
            frames.push(fixture.frames.next().await.unwrap().unwrap());
        }
        for _ in 0..500 {
            frames.push(fixture.frames.next().await.unwrap().unwrap());
            assert!(ahead(&fixture) <= READ_STEP_UNCHARGED_BYTES + LENGTH_BYTES);
        }
        let held = MEMORY - fixture.memory.available() - others.bytes();
        assert_eq!(
            held,
            100 * frames.len() as u64,
            "the frames and nothing else"
        );
        assert!(frames.iter().all(|frame| *frame.bytes == body(100)));
    });
}

#[test]
fn frames_do_not_depend_on_read_boundaries() {
    let bodies = [
        body(1),
        body(100),
        body(5_000),
        body(9),
        body(70_000),
        body(300_000),
    ];
    let stream: Vec<u8> = bodies.iter().flat_map(|body| framed(body)).collect();
    for chunk_bytes in [1, 3, 4, 5, 1_000, 4_096, 65_536, usize::MAX] {
        let chunks = stream
            .chunks(chunk_bytes.min(stream.len()))
            .map(<[u8]>::to_vec)
            .collect();
        let bodies = bodies.clone();
        Simulation::new(1).run(async move {
            let Fixture {
                mut frames, memory, ..
            } = fixture(chunks, true);
            for body in &bodies {
                let frame = frames.next().await.unwrap().unwrap();
                assert_eq!(&frame.bytes[..], body);
                let ahead = frames.ahead.charge.as_ref().map_or(0, Charge::bytes);
                let left = frames.ahead.bytes.len() - frames.ahead.used;
                assert!(ahead >= left as u64 || left <= 4_096);
                assert_eq!(
                    MEMORY - memory.available(),
                    body.len() as u64 + ahead,
                    "charged exactly"
                );
            }
            assert!(frames.next().await.unwrap().is_none());
            assert_eq!(memory.available(), MEMORY);
        });
    }
}

#[test]
fn invalid_length_ends_stream() {
    for length in [
        i32::MIN,
        -1,
        0,
        i32::try_from(FRAME_MAX).unwrap() + 1,
        i32::MAX,
    ] {
        Simulation::new(1).run(async move {
            let mut stream = length.to_be_bytes().to_vec();
            stream.extend_from_slice(&body(100));
            let Fixture {
                mut frames, memory, ..
            } = fixture(vec![stream], false);
            let rejected = frames.next().await.unwrap_err();
            assert!(
                matches!(rejected, FrameError::Length(_)),
                "{length}: {rejected}"
            );
            assert_eq!(memory.available(), MEMORY);
        });
    }
}

#[test]
fn eof_inside_frame_is_an_error() {
    for cut in 1..14 {
        Simulation::new(1).run(async move {
            let stream = framed(&body(10))[..cut].to_vec();
            let Fixture {
                mut frames, memory, ..
            } = fixture(vec![stream], true);
            let ended = frames.next().await.unwrap_err();
            assert!(
                matches!(ended, FrameError::EndedInside { .. }),
                "{cut}: {ended}"
            );
            assert_eq!(memory.available(), MEMORY);
        });
    }
}

#[test]
fn declared_length_allocates_nothing_until_frame_is_charged() {
    Simulation::new(1).run(async move {
        for arrived in [0, 10, 5_000, LARGE_FRAME_HEAD_BYTES - 1] {
            let length = i32::try_from(FRAME_MAX).unwrap();
            let stream = [&length.to_be_bytes()[..], &body(arrived)].concat();
            let Fixture {
                mut frames,
                memory,
                offered_max,
                ..
            } = fixture(vec![stream], false);
            let pending = futures_util::poll!(Box::pin(frames.next()).as_mut());
            assert!(pending.is_pending());
            assert!(offered_max.get() <= SMALL_FRAME_BYTES_MAX);
            let held = frames.arriving.as_ref().unwrap().body.capacity();
            let bound = FRAME_FIRST_STEP_BYTES.max(FRAME_GROWTH_FACTOR * arrived);
            assert!(held <= bound, "{held} for {arrived}");
            frames.forget();
            assert_eq!(memory.available(), MEMORY, "memory is released");
        }
    });
}

#[test]
fn frame_is_charged_in_full_and_small_frame_only_when_complete() {
    Simulation::new(1).run(async move {
        for (length, arrived, charged) in [
            (SMALL_FRAME_BYTES_MAX, SMALL_FRAME_BYTES_MAX - 1, 0),
            (FRAME_MAX, LARGE_FRAME_HEAD_BYTES - 1, 0),
            (FRAME_MAX, LARGE_FRAME_HEAD_BYTES, FRAME_MAX),
            (FRAME_MAX, 100_000, FRAME_MAX),
        ] {
            let prefix = i32::try_from(length).unwrap().to_be_bytes();
            let stream = [&prefix[..], &body(arrived)].concat();
            let Fixture {
                mut frames, memory, ..
            } = fixture(vec![stream], false);
            let mut next = Box::pin(frames.next());
            assert!(futures_util::poll!(next.as_mut()).is_pending());
            let held = MEMORY - memory.available();
            assert_eq!(held, charged as u64, "{arrived} of {length}");
        }
    });
}

#[test]
fn large_frame_is_received_in_place_and_in_bounded_steps() {
    Simulation::new(1).run(async move {
        let body = body(3 * FRAME_POLL_BYTES_MAX);
        let mut frames = fixture(vec![framed(&body)], false).frames;
        let mut addresses = Vec::new();
        for step in 1..=2 {
            assert!(futures_util::poll!(Box::pin(frames.next())).is_pending());
            let received = &frames.arriving.as_ref().unwrap().body;
            let expected = LARGE_FRAME_HEAD_BYTES + step * FRAME_POLL_BYTES_MAX;
            assert_eq!(
                (received.len(), received.capacity()),
                (expected, body.len())
            );
            addresses.push(received.as_ptr());
        }
        let frame = frames.next().await.unwrap().unwrap();
        assert_eq!(addresses, [frame.bytes.as_ptr(); 2]);
        assert!(frame.bytes == body);
    });
}

#[test]
fn frame_waiting_for_memory_stays_unread_and_is_not_stalled() {
    Simulation::new(1).run(async move {
        let length = 1_000_000;
        let stream = framed(&body(length));
        let Fixture {
            mut frames,
            memory,
            control,
            offered_max,
        } = fixture(vec![stream], false);
        // Other connections hold all the memory.
        let others = (MEMORY / length as u64).try_into().unwrap();
        let mut held = Vec::new();
        let other_usage = Rc::default();
        for _ in 0..others {
            let charge = memory.charge(length, &other_usage);
            held.push(timeout(Duration::from_secs(1), charge).await);
        }
        held.retain(Result::is_ok);
        let mut next = Box::pin(frames.next());
        // Wait much longer than any stall timeout.
        assert!(timeout(FRAME_STALL_MAX * 10, next.as_mut()).await.is_err());
        assert_eq!(
            control.usage.reading.stalled_for(Instant::from_nanos(0)),
            None
        );
        assert!(offered_max.get() <= SMALL_FRAME_BYTES_MAX);
        held.clear();
        let frame = next.await.unwrap().unwrap();
        assert_eq!(frame.bytes.len(), length);
    });
}

#[test]
fn stall_tracking_spans_first_to_last_byte_of_frame() {
    Simulation::new(1).run(async move {
        let whole = framed(&body(100_000));
        for arrived in [1, 4, 5, 50_000, whole.len()] {
            let stream = [&framed(&body(10)), &whole[..arrived]].concat();
            let Fixture {
                mut frames,
                control,
                ..
            } = fixture(vec![stream], false);
            let waits = || {
                control
                    .usage
                    .reading
                    .stalled_for(Instant::from_nanos(0))
                    .is_some()
            };
            frames.next().await.unwrap().unwrap();
            assert!(!waits(), "between frames");
            let mut next = Box::pin(frames.next());
            let done = futures_util::poll!(next.as_mut()).is_ready();
            assert_eq!(done, arrived == whole.len());
            assert_eq!(waits(), !done, "{arrived} bytes");
        }
    });
}

#[test]
fn read_ahead_charges_never_block_frames() {
    Simulation::new(1).run(async move {
        // Two connections each read a small frame followed by one that needs the whole pool for
        // large frames.
        let large = crate::memory::request_memory::large_frames_bytes(1 << 20) as usize;
        let stream = [framed(&body(100)), framed(&body(large))].concat();
        let memory = RequestMemory::new(1 << 20);
        let connection = |memory: RequestMemory| {
            let chunks = RefCell::new([stream.clone()].into());
            let source = Chunks {
                chunks,
                ends: true,
                offered_max: Rc::default(),
            };
            let control = Rc::new(ConnectionControl::new(None));
            let resources = Resources {
                request_memory: memory,
                scratch: scratch(),
                request_bytes_max: large,
            };
            let mut frames = FrameReader::new(source, resources, control);
            async move {
                let mut bytes = 0;
                while let Some(frame) = frames.next().await.unwrap() {
                    bytes += frame.bytes.len();
                }
                bytes
            }
        };
        let both = futures_util::future::join(connection(memory.clone()), connection(memory));
        let both = timeout(Duration::from_secs(60), both).await.unwrap();
        assert_eq!(both, (large + 100, large + 100));
    });
}
