//! One producer of the load generator, with a connection to each leader.
//!
//! A [`Request`] is queued on the `Link` to its partition's leader, written, and completed by its
//! response. After a retriable error it waits until [`Producer::retry`] queues it again.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};

use anyhow::{Context as _, anyhow, ensure};

use super::connection::Connection;
use super::frames::{PRODUCE, ProduceFrame, RequestShape, STAMP_BYTES};
use super::recorder::LoadRecorder;
use super::router::is_retriable;
use super::schedule::RecordSchedule;
use super::worker::{Context, Network, SocketId};
use super::{Batching, LoadMode, responses};
use crate::clock::{self, nanos};

/// The number of groups in which the records that were never sent are recorded.
const BACKLOG_GROUPS_MAX: u64 = 1000;

/// A produce request that has neither completed nor failed.
#[derive(Clone, Copy)]
struct Request {
    /// The scheduled send time of the first record, and of all unless the producer has a schedule.
    intended_ns: u64,
    /// The number of the first record in the producer's schedule.
    first_record: u64,
    records: u64,
    /// The partition of the first batch.
    partition: usize,
}

/// Some records of a request that have the same scheduled send time.
struct DueRecords {
    intended_ns: u64,
    records: u64,
}

impl Request {
    /// Returns each record on its own if there is a schedule, and otherwise all together.
    fn parts(self, schedule: Option<RecordSchedule>) -> impl Iterator<Item = DueRecords> {
        let count = if schedule.is_some() { self.records } else { 1 };
        (0..count).map(move |index| match schedule {
            Some(schedule) => DueRecords {
                intended_ns: schedule.due_ns(self.first_record + index),
                records: 1,
            },
            None => DueRecords {
                intended_ns: self.intended_ns,
                records: self.records,
            },
        })
    }
}

/// A producer's connection to one broker. Responses arrive in the order of the requests.
///
/// A full socket never blocks the thread, so an open loop keeps its schedule whatever the broker
/// does. The queue is bounded by the number of scheduled requests.
struct Link {
    connection: Connection,
    frame: ProduceFrame,
    /// Bytes of the frame written so far. Equals the frame length when no request is being sent.
    written: usize,
    /// The requests that have yet to be sent.
    queued: VecDeque<Request>,
    /// The requests that are being written or await a response.
    outstanding: VecDeque<Request>,
    /// The correlation ID of the latest request.
    sent: i32,
    /// The correlation ID of the latest response.
    responded: i32,
    /// The time since which the link has waited for its next response.
    waiting_since_ns: u64,
    /// Whether the last write found the socket full.
    is_blocked: bool,
}

impl Link {
    /// Writes queued requests until none is left or the socket is full. Returns whether it is full.
    fn write(
        &mut self,
        schedule: Option<RecordSchedule>,
        context: &mut Context<'_>,
    ) -> anyhow::Result<bool> {
        loop {
            // Start the next request once the previous one is completely written.
            if self.written == self.frame.bytes().len() {
                let Some(request) = self.queued.pop_front() else {
                    return Ok(!self.connection.flush()?);
                };
                self.begin(request, schedule, context);
            }

            let count = self.connection.write(&self.frame.bytes()[self.written..])?;
            self.written += count;
            if count == 0 {
                return Ok(true);
            }
        }
    }

    /// Prepares the frame for `request`.
    fn begin(
        &mut self,
        request: Request,
        schedule: Option<RecordSchedule>,
        context: &mut Context<'_>,
    ) {
        self.sent = self.sent.wrapping_add(1);
        if let Some(encoder) = &mut context.encoder {
            let parts = request.parts(schedule);
            let stamps =
                parts.flat_map(|part| std::iter::repeat_n(part.intended_ns, part.records as usize));
            let batch = encoder.encode(stamps);
            self.frame
                .replace_batch(self.sent, request.partition, &batch);
        } else {
            let partitions = context.network.load.partitions;
            self.frame.stamp(
                self.sent,
                request.partition,
                partitions,
                request.intended_ns,
            );
            context
                .recorder
                .delayed(request.intended_ns, clock::now_ns());
        }

        if self.outstanding.is_empty() {
            self.waiting_since_ns = clock::now_ns();
        }
        self.outstanding.push_back(request);
        self.written = 0;
    }

    /// Removes the oldest outstanding request if it is completely written, for acks=0.
    fn pop_written(&mut self) -> Option<Request> {
        let is_writing = self.written < self.frame.bytes().len();
        if self.outstanding.len() <= usize::from(is_writing) {
            return None;
        }
        self.waiting_since_ns = clock::now_ns();
        self.outstanding.pop_front()
    }

    /// Returns the next response that has arrived, if any.
    fn next_response(&mut self) -> anyhow::Result<Option<Response>> {
        loop {
            if let Some(frame) = self.connection.take() {
                self.responded = self.responded.wrapping_add(1);
                let number = responses::correlation(frame)?;
                ensure!(
                    number == self.responded,
                    "response has correlation id {number}, expected {}",
                    self.responded
                );
                let request = self.outstanding.pop_front();
                return Ok(Some(Response {
                    request: request.context("a response has no request")?,
                    result: responses::produced(frame),
                    arrived_ns: self.waiting_since_ns,
                }));
            }

            if !self.connection.fill()? {
                return Ok(None);
            }
            self.waiting_since_ns = clock::now_ns();
        }
    }
}

/// The broker's response to a request.
struct Response {
    request: Request,
    result: anyhow::Result<()>,
    arrived_ns: u64,
}

/// A producer.
pub(super) struct Producer {
    /// The producer's number in the whole load.
    index: usize,
    /// The producer's number in its thread.
    number: usize,
    /// The connections, by the router's index of their broker.
    links: Vec<Option<Link>>,
    /// The requests that wait for a leader or a connection.
    waiting: Vec<Request>,
    /// The scheduled times of a closed loop's next requests.
    follow_ups: VecDeque<u64>,
    /// The number of requests in `links` and `waiting`.
    in_flight: usize,
    /// The first partition of the next request.
    partition: usize,
    /// The due times of the records, for a batching producer with a rate.
    schedule: Option<RecordSchedule>,
    /// The first record of `schedule` that is in no request yet.
    next_record: u64,
}

impl Producer {
    /// Connects the load's producer `index` to every leader.
    pub(super) fn open(
        index: usize,
        number: usize,
        network: &mut Network<'_>,
    ) -> anyhow::Result<Self> {
        let load = network.load;
        let mut producer = Self {
            index,
            number,
            links: Vec::new(),
            waiting: Vec::new(),
            follow_ups: VecDeque::new(),
            in_flight: 0,
            partition: index * load.shape.batches % load.partitions,
            schedule: None,
            next_record: 0,
        };
        for broker in network.router.leaders(&load.topic) {
            producer.connect(broker, network)?;
        }
        Ok(producer)
    }

    fn socket_id(&self, broker: usize) -> SocketId {
        SocketId {
            client: self.number,
            connection: broker,
        }
    }

    fn connect(&mut self, broker: usize, network: &mut Network<'_>) -> anyhow::Result<()> {
        let load = network.load;
        let mut shape = load.shape;
        if matches!(load.mode, LoadMode::Batching(_)) {
            // Each request replaces the batch, so the smallest one will do.
            shape = RequestShape {
                value_bytes: STAMP_BYTES,
                records: 1,
                ..shape
            };
        }
        let client_id = &load.client.client_id;
        let frame = ProduceFrame::new(client_id, &load.topic, load.acks, shape, self.index as u64)?;

        let connection = network.router.connect(broker, PRODUCE)?;
        let number = self.socket_id(broker).number();
        network.poller.add(&connection.stream, number)?;

        if self.links.len() <= broker {
            self.links.resize_with(broker + 1, || None);
        }
        self.links[broker] = Some(Link {
            connection,
            written: frame.bytes().len(),
            frame,
            queued: VecDeque::new(),
            outstanding: VecDeque::new(),
            sent: 0,
            responded: 0,
            waiting_since_ns: 0,
            is_blocked: false,
        });
        Ok(())
    }

    /// Gives a batching producer its share of `rate` records per second.
    pub(super) fn start_schedule(&mut self, start_ns: u64, rate: u64, burst: u64, producers: u64) {
        let schedule = RecordSchedule::new(start_ns, rate, burst, self.index as u64, producers);
        self.schedule = Some(schedule);
    }

    /// Sends a request of the full shape, which is scheduled for `intended_ns`.
    pub(super) fn send_full(
        &mut self,
        intended_ns: u64,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        let shape = context.network.load.shape;
        self.send(intended_ns, (shape.records * shape.batches) as u64, context)
    }

    fn send(
        &mut self,
        intended_ns: u64,
        records: u64,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        let load = context.network.load;
        let request = Request {
            intended_ns,
            first_record: self.next_record,
            records,
            partition: self.partition,
        };
        self.partition = (self.partition + load.shape.batches) % load.partitions;
        self.next_record += records;
        self.in_flight += 1;

        for part in request.parts(self.schedule) {
            context.recorder.due(part.intended_ns, part.records);
        }
        self.route(request, context)
    }

    /// Returns when a batching producer can send its next batch, or `None` if it has to wait for a
    /// response or has no more records.
    pub(super) fn batch_ready_ns(
        &self,
        batching: &Batching,
        now_ns: u64,
        context: &Context<'_>,
    ) -> Option<u64> {
        let end_ns = context.recorder.window.end_ns;
        if self.in_flight >= batching.in_flight_max {
            return None;
        }
        let Some(schedule) = self.schedule else {
            return (now_ns < end_ns).then_some(now_ns);
        };

        let first_ns = schedule.due_ns(self.next_record);
        let records_max = context.network.load.shape.records as u64;
        let full_ns = schedule.due_ns(self.next_record + records_max - 1);
        (first_ns < end_ns).then_some(full_ns.min(first_ns + batching.linger_ns))
    }

    /// Sends a batch with the records that are due at `now_ns`, of which there must be one.
    pub(super) fn send_batch(
        &mut self,
        now_ns: u64,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        let Some(schedule) = self.schedule else {
            return self.send_full(now_ns, context);
        };
        let before_ns = context.recorder.window.end_ns.min(now_ns + 1);
        let due = schedule.count_before(before_ns) - self.next_record;
        let records = due.min(context.network.load.shape.records as u64);
        self.send(schedule.due_ns(self.next_record), records, context)
    }

    /// Queues a request on the link to its leader, or lets it wait if there is no such link.
    fn route(&mut self, request: Request, context: &mut Context<'_>) -> anyhow::Result<()> {
        let Network { load, router, .. } = &context.network;
        if let Some(broker) = router.leader(&load.topic, request.partition)
            && let Some(Some(link)) = self.links.get_mut(broker)
        {
            link.queued.push_back(request);
            return self.pump(broker, context);
        }
        self.waiting.push(request);
        Ok(())
    }

    /// Writes a link's queued requests, and polls for writability while its socket is full.
    fn pump(&mut self, broker: usize, context: &mut Context<'_>) -> anyhow::Result<()> {
        let number = self.socket_id(broker).number();
        let Some(Some(link)) = self.links.get_mut(broker) else {
            return Ok(());
        };
        let is_blocked = match link.write(self.schedule, context) {
            Ok(is_blocked) => is_blocked,
            Err(error) => return self.disconnect(broker, error, context),
        };
        if is_blocked != link.is_blocked {
            link.is_blocked = is_blocked;
            let poller = &context.network.poller;
            poller.blocked(&link.connection.stream, number, is_blocked)?;
        }

        // With acks=0, a request is complete once it is written. Only a batching producer reports
        // that as a latency.
        while context.network.load.acks == 0
            && let Some(request) = link.pop_written()
        {
            self.in_flight -= 1;
            if context.encoder.is_some() {
                acknowledge(
                    request,
                    self.schedule,
                    clock::now_ns(),
                    &mut context.recorder,
                );
            } else {
                context.recorder.written(request.records);
            }
        }
        Ok(())
    }

    /// Processes the responses on a link, and resumes a blocked write.
    pub(super) fn poll(&mut self, broker: usize, context: &mut Context<'_>) -> anyhow::Result<()> {
        while let Some(Some(link)) = self.links.get_mut(broker) {
            match link.next_response() {
                Ok(Some(response)) => self.complete(response, context)?,
                Ok(None) => break,
                Err(error) => self.disconnect(broker, error, context)?,
            }
        }

        // Send only after reading, so that a fast broker cannot keep the thread on this socket.
        while let Some(intended_ns) = self.follow_ups.pop_front() {
            self.send_full(intended_ns, context)?;
        }
        self.pump(broker, context)
    }

    fn complete(&mut self, response: Response, context: &mut Context<'_>) -> anyhow::Result<()> {
        let Response {
            request,
            result,
            arrived_ns,
        } = response;
        match result {
            Ok(()) => {
                self.in_flight -= 1;
                acknowledge(request, self.schedule, arrived_ns, &mut context.recorder);
            }
            Err(error) if is_retriable(&error) => {
                context.recorder.error(&error);
                self.waiting.push(request);
                return Ok(());
            }
            // A rejection before any success is a mistake in the setup, such as a missing ACL.
            Err(error) if context.recorder.progress().handled == 0 => {
                return Err(error.context("cannot start the load"));
            }
            Err(error) => self.fail(request, &error, &mut context.recorder),
        }

        // In a closed loop, each response schedules a request.
        let is_closed = matches!(context.network.load.mode, LoadMode::Closed { .. });
        if is_closed && arrived_ns < context.recorder.window.end_ns {
            self.follow_ups.push_back(arrived_ns);
        }
        Ok(())
    }

    fn fail(&mut self, request: Request, error: &anyhow::Error, recorder: &mut LoadRecorder) {
        self.in_flight -= 1;
        recorder.error(error);
        for part in request.parts(self.schedule) {
            recorder.failed(part.intended_ns, part.records);
        }
    }

    /// Closes a link after an error, and lets its requests wait. Fails if the error is permanent.
    fn disconnect(
        &mut self,
        broker: usize,
        error: anyhow::Error,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        if !is_retriable(&error) {
            return Err(error);
        }
        context.recorder.error(&error);
        if let Some(link) = self.links[broker].take() {
            self.waiting.extend(link.outstanding);
            self.waiting.extend(link.queued);
        }
        Ok(())
    }

    /// Closes the links that have waited for a response for longer than `request.timeout.ms`.
    pub(super) fn close_stalled_links(
        &mut self,
        now_ns: u64,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        let timeout_ns = nanos(context.network.load.client.request_timeout);
        for broker in 0..self.links.len() {
            if let Some(link) = &self.links[broker]
                && !link.outstanding.is_empty()
                && now_ns.saturating_sub(link.waiting_since_ns) > timeout_ns
            {
                let error = io::Error::new(ErrorKind::TimedOut, "a produce request timed out");
                self.disconnect(broker, error.into(), context)?;
            }
        }
        Ok(())
    }

    /// Returns whether a request waits for [`Producer::retry`].
    pub(super) fn needs_retry(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends the waiting requests to their current leaders, unless they have been due for longer
    /// than `delivery.timeout.ms`.
    pub(super) fn retry(&mut self, now_ns: u64, context: &mut Context<'_>) -> anyhow::Result<()> {
        let load = context.network.load;
        for request in std::mem::take(&mut self.waiting) {
            if now_ns.saturating_sub(request.intended_ns) > nanos(load.client.timeout) {
                let error = anyhow!("gave up retrying after {:?}", load.client.timeout);
                self.fail(request, &error, &mut context.recorder);
                continue;
            }

            let router = &context.network.router;
            if let Some(broker) = router.leader(&load.topic, request.partition)
                && self.links.get(broker).is_none_or(Option::is_none)
                && router.may_be_reachable(broker)
                && let Err(error) = self.connect(broker, &mut context.network)
            {
                context.recorder.error(&error);
            }
            self.route(request, context)?;
        }
        Ok(())
    }

    /// Returns whether every record that is due before `end_ns` has completed or failed.
    pub(super) fn is_idle(&self, end_ns: u64) -> bool {
        let has_unsent = |schedule: RecordSchedule| schedule.due_ns(self.next_record) < end_ns;
        self.in_flight == 0 && !self.schedule.is_some_and(has_unsent)
    }

    /// Records every record without a response, sent or not, with its current age as a lower bound
    /// on its latency.
    pub(super) fn give_up(&self, recorder: &mut LoadRecorder) {
        let now_ns = clock::now_ns();
        let links = self.links.iter().flatten();
        let requests = links.flat_map(|link| link.outstanding.iter().chain(&link.queued));
        for request in requests.chain(&self.waiting) {
            for part in request.parts(self.schedule) {
                recorder.gave_up(part.intended_ns, now_ns, part.records, 1);
            }
        }

        // An overloaded producer may be billions of records behind, so record its backlog in groups
        // that have the age of their newest record.
        let Some(schedule) = self.schedule else {
            return;
        };
        let window = recorder.window;
        let first = schedule.count_before(window.begin_ns).max(self.next_record);
        let end = schedule.count_before(window.end_ns);
        let group = end
            .saturating_sub(first)
            .div_ceil(BACKLOG_GROUPS_MAX)
            .max(1);
        for start in (first..end).step_by(group as usize) {
            let records = group.min(end - start);
            let intended_ns = schedule.due_ns(start + records - 1);
            recorder.due(intended_ns, records);
            recorder.gave_up(intended_ns, now_ns, records, records);
        }
    }
}

/// Records the latencies of a request that has completed.
fn acknowledge(
    request: Request,
    schedule: Option<RecordSchedule>,
    now_ns: u64,
    recorder: &mut LoadRecorder,
) {
    for part in request.parts(schedule) {
        recorder.responded(part.intended_ns, now_ns, part.records);
    }
}
