//! The full-disk scenario: the disk fills up and is freed again while the broker keeps running.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rdkafka::client::ClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::Consumer;
use rdkafka::message::Message;
use rdkafka::producer::{BaseRecord, DeliveryResult, ProducerContext, ThreadedProducer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use rdkafka::types::RDKafkaErrorCode;

use crate::admin::Admin;
use crate::broker::{BrokerSetup, Flags};
use crate::disk::{Disk, Mount};
use crate::failure::{Failure, fail};
use crate::kill::sleep;
use crate::load::consumer;
use crate::record::{RecordId, identify, value};
use crate::rng::Rng;
use crate::summary::Summary;

const CAPACITY_BYTES: u64 = 512 << 20;
/// The broker rejects produce requests when free space is below this.
const RESERVE: &str = "160MiB";
const STEP: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(60);
const KEPT: &str = "kept";
const BALLAST: &str = "ballast";
const BALLAST_BYTES: usize = 100_000;
/// Maximum number of small records that may still be accepted once large ones are rejected.
const REJECTIONS_MAX: u64 = 20_000;

type DeliveryOutcome = Result<i64, RDKafkaErrorCode>;

struct DeliveryContext(Sender<DeliveryOutcome>);
impl ClientContext for DeliveryContext {}
impl ProducerContext for DeliveryContext {
    type DeliveryOpaque = ();
    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        let response = match result {
            Ok(message) => Ok(message.offset()),
            Err((error, _)) => Err(error
                .rdkafka_error_code()
                .unwrap_or(RDKafkaErrorCode::Unknown)),
        };
        // The receiver is gone if the producer is being dropped.
        let _ = self.0.send(response);
    }
}

/// A producer that sends one record at a time without retries, so that the broker's errors are
/// visible.
struct SyncProducer {
    producer: ThreadedProducer<DeliveryContext>,
    responses: Receiver<DeliveryOutcome>,
}

impl SyncProducer {
    fn new(bootstrap: &str) -> Result<Self, Failure> {
        let (sender, responses) = channel();
        let producer = ClientConfig::new()
            .set("bootstrap.servers", bootstrap)
            .set("acks", "all")
            .set("retries", "0")
            .set("linger.ms", "0")
            .create_with_context(DeliveryContext(sender))?;
        Ok(Self {
            producer,
            responses,
        })
    }

    fn send(&self, topic: &str, value: &[u8]) -> Result<DeliveryOutcome, Failure> {
        let record: BaseRecord<'_, (), [u8]> = BaseRecord::to(topic).partition(0).payload(value);
        self.producer.send(record).map_err(|(error, _)| error)?;
        match self.responses.recv_timeout(WAIT_MAX) {
            Ok(response) => Ok(response),
            Err(_) => fail(format!("no response to a record for {topic}")),
        }
    }
}

pub(crate) struct FullRun {
    pub(crate) setup: BrokerSetup,
    pub(crate) mountpoint: std::path::PathBuf,
    pub(crate) seed: u64,
    pub(crate) rounds: u64,
}

/// The acknowledged records of the topic `KEPT`, as record numbers indexed by offset.
type Kept = Vec<u64>;

impl FullRun {
    pub(crate) fn run(self, summary: &mut Summary) -> Result<(), Failure> {
        let mut disk = Disk::new();
        disk.capacity_bytes = CAPACITY_BYTES;
        let disk = Arc::new(Mutex::new(disk));
        let _mount = Mount::new(&disk, &self.mountpoint)?;
        let mut rng = Rng::new(self.seed);
        let bootstrap = self.setup.bootstrap();
        let mut flags = self.flags(&mut rng);
        let (mut broker, _) = self.setup.start(&flags)?;
        Admin::new(&bootstrap)?.create(KEPT, 1, &[])?;
        let mut kept = Kept::new();
        let mut next = 0;
        for round in 1..=self.rounds {
            let line = self.round(&disk, &mut kept, &mut next)?;
            broker.kill()?;
            flags = self.flags(&mut rng);
            let recovery;
            (broker, recovery) = self.setup.start(&flags)?;
            let read = self.read(&kept)?;
            println!("round {round}: {line}; after kill -9 all {read} records are present");
            summary.round(&recovery, 1, read);
        }
        broker.stop()
    }

    fn flags(&self, rng: &mut Rng) -> Flags {
        self.setup.flags(rng).with("--disk-reserve", RESERVE)
    }

    fn keep(
        &self,
        sending: &SyncProducer,
        kept: &mut Kept,
        next: &mut u64,
    ) -> Result<bool, Failure> {
        let id = RecordId {
            writer: 1,
            number: *next,
        };
        *next += 1;
        match sending.send(KEPT, &value(self.seed, id))? {
            Ok(offset) if usize::try_from(offset) == Ok(kept.len()) => {
                kept.push(id.number);
                Ok(true)
            }
            Ok(offset) => fail(format!(
                "acknowledged at offset {offset}, expected {}",
                kept.len()
            )),
            Err(RDKafkaErrorCode::KafkaStorageError) => Ok(false),
            Err(error) => fail(format!("unexpected error on a full disk: {error}")),
        }
    }

    /// Fills the disk until produce is rejected, checks that reads work, deletes the filler topic
    /// and produces again.
    fn round(
        &self,
        disk: &Mutex<Disk>,
        kept: &mut Kept,
        next: &mut u64,
    ) -> Result<String, Failure> {
        let bootstrap = self.setup.bootstrap();
        let admin = Admin::new(&bootstrap)?;
        let sending = SyncProducer::new(&bootstrap)?;
        admin.create(BALLAST, 1, &[("segment.bytes", "16777216".to_owned())])?;
        let free = || disk.lock().expect("the lock is not poisoned").free_bytes() >> 20;
        let ballast = vec![7; BALLAST_BYTES];
        let mut sent = 0u64;
        let mut rejections = 0u64;
        // As the disk fills, the filler topic's large records are rejected slightly earlier than
        // the small records sent to `KEPT`.
        while self.keep(&sending, kept, next)? {
            match sending.send(BALLAST, &ballast)? {
                Ok(_) => sent += 1,
                Err(RDKafkaErrorCode::KafkaStorageError) => rejections += 1,
                Err(error) => return fail(format!("unexpected error on a full disk: {error}")),
            }
            if rejections == 0 && sent * BALLAST_BYTES as u64 > 2 * CAPACITY_BYTES {
                return fail("more data was acknowledged than the disk holds, with no rejection");
            }
            if rejections > REJECTIONS_MAX {
                return fail(format!(
                    "small records are still acknowledged after {rejections} rejections"
                ));
            }
        }
        let full = free();
        let read = self.read(kept)?;
        admin.delete(BALLAST)?;
        let deleted = Instant::now();
        while !self.keep(&sending, kept, next)? {
            if deleted.elapsed() > WAIT_MAX {
                return fail(format!(
                    "produce is still rejected {WAIT_MAX:?} after the topic deletion"
                ));
            }
            sleep(STEP);
        }
        let rejected = disk.lock().expect("the lock is not poisoned").rejected;
        if rejected > 0 {
            return fail(format!("{rejected} writes failed with ENOSPC"));
        }
        Ok(format!(
            "rejected with KAFKA_STORAGE_ERROR after {sent} records of {BALLAST_BYTES} bytes, {full} MiB free; \
             {read} other records read meanwhile; produce resumed {ms} ms after the deletion, {now} MiB free",
            ms = deleted.elapsed().as_millis(),
            now = free(),
        ))
    }

    /// Checks that `KEPT` holds exactly the acknowledged records, in order.
    fn read(&self, kept: &Kept) -> Result<u64, Failure> {
        let consumer = consumer(&self.setup.bootstrap())?;
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(KEPT, 0, Offset::Offset(0))?;
        consumer.assign(&list)?;
        let (start, end) = consumer.fetch_watermarks(KEPT, 0, WAIT_MAX)?;
        if start != 0 || usize::try_from(end) != Ok(kept.len()) {
            return fail(format!(
                "the log has offsets {start}..{end}, expected 0..{}",
                kept.len()
            ));
        }
        for number in kept {
            let Some(message) = consumer.poll(WAIT_MAX) else {
                return fail(format!("timed out waiting for record {number}"));
            };
            let id = identify(self.seed, message?.payload().unwrap_or_default());
            if id.map(|id| id.number) != Some(*number) {
                return fail(format!("found {id:?} at the offset of record {number}"));
            }
        }
        Ok(kept.len() as u64)
    }
}
