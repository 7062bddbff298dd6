//! The entry point of a *worker*, the child process that runs a job which writes to topics.
//!
//! The main thread answers the service's messages, while a second thread runs the [`Driver`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use tailwater_service::WorkerChannel;

use super::calls::{Reply, ServiceCalls};
use super::driver::Driver;
use super::protocol::{FromWorker, ToWorker};
use super::{Processor, ProcessorContext, ProcessorSetup, RequestHandler};
use crate::{ClientSettings, JobError, SettingsLoader};

const STACK_BYTES: usize = 16 << 20;

/// What the thread that reads the service's messages shares with the driver.
#[derive(Default)]
pub(super) struct Control {
    is_stopping: AtomicBool,
    pub(super) handler: OnceLock<RequestHandler>,
}

impl Control {
    /// Handles the service's messages until the channel fails.
    fn serve(&self, channel: &WorkerChannel, replies: &SyncSender<Reply>) -> io::Result<()> {
        loop {
            match channel.receive()? {
                ToWorker::Stop => self.is_stopping.store(true, Ordering::Relaxed),
                ToWorker::Reply(reply) => {
                    replies.send(reply).map_err(|_| io::ErrorKind::BrokenPipe)?
                }
                ToWorker::Request(request) => {
                    let response = match self.handler.get() {
                        Some(handle) => handle(&request),
                        None => Err(JobError::Unavailable(
                            "the job is restoring its state; retry later".to_owned(),
                        )),
                    };
                    channel.send(&FromWorker::Response(response.map_err(Into::into)))?;
                }
            }
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}

/// Runs the job that the service sends over the socket on standard input. It takes over the whole
/// process.
///
/// # Errors
/// Standard input is not such a socket, `load` fails, or the limits cannot be applied.
pub fn run_processor(
    load: SettingsLoader,
    open: fn(&ProcessorContext) -> Result<Box<dyn Processor>, JobError>,
) -> io::Result<()> {
    let channel = Arc::new(WorkerChannel::open(c"tailwater-job")?);
    let control = Arc::new(Control::default());
    let setup: ProcessorSetup = channel.receive()?;
    channel.limit_memory(setup.memory_bytes_max())?;

    let settings = load(&setup.login.settings).map_err(io::Error::other)?;
    let ClientSettings { kafka, registry } = setup.login.apply(&settings)?;
    let (service, replies) = ServiceCalls::new(Arc::clone(&channel));
    let context = ProcessorContext {
        service,
        setup,
        kafka,
        registry,
        channel: Arc::clone(&channel),
    };

    // The producer sends on the runtime's thread while the processor computes.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(2)
        .enable_all()
        .build()?;
    let driver_control = Arc::clone(&control);
    let drive = move || {
        let outcome = runtime.block_on(Box::pin(async {
            let processor = open(&context)?;
            let driver = Box::pin(Driver::open(&context, processor)).await?;
            driver.run(&driver_control).await
        }));
        context
            .channel
            .send(&FromWorker::Done(outcome.map_err(Into::into)))
    };
    thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(drive)?;

    control.serve(&channel, &replies)
}
