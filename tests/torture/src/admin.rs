//! Blocking wrappers for librdkafka's admin API.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::client::DefaultClientContext;

use crate::failure::{Failure, fail};
use crate::load::config;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a request that may be sent while the broker is down.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Admin(AdminClient<DefaultClientContext>);

impl Admin {
    pub(crate) fn new(bootstrap: &str) -> Result<Self, Failure> {
        Ok(Self(config(bootstrap).create()?))
    }

    pub(crate) fn create(
        &self,
        topic: &str,
        partitions: i32,
        configs: &[(&str, String)],
    ) -> Result<(), Failure> {
        let new = NewTopic::new(topic, partitions, TopicReplication::Fixed(1));
        let new = configs
            .iter()
            .fold(new, |new, (key, value)| new.set(key, value));
        for result in wait(self.0.create_topics([&new], &options()))? {
            if let Err((topic, code)) = result {
                return fail(format!("topic {topic} was not created: {code}"));
            }
        }
        Ok(())
    }

    /// Replaces a topic's configuration if the broker responds in time. Fails only if the broker
    /// rejects the request.
    pub(crate) fn try_alter(&self, topic: &str, configs: &[(&str, String)]) -> Result<(), Failure> {
        let mut change = AlterConfig::new(ResourceSpecifier::Topic(topic));
        for (key, value) in configs {
            change = change.set(key, value);
        }

        let options = AdminOptions::new().request_timeout(Some(ATTEMPT_TIMEOUT));
        let results = wait(self.0.alter_configs([&change], &options));
        for result in results.unwrap_or_default() {
            if let Err((_, code)) = result {
                return fail(format!("topic {topic} was not altered: {code}"));
            }
        }
        Ok(())
    }

    pub(crate) fn delete(&self, topic: &str) -> Result<(), Failure> {
        for result in wait(self.0.delete_topics(&[topic], &options()))? {
            if let Err((topic, code)) = result {
                return fail(format!("topic {topic} was not deleted: {code}"));
            }
        }
        Ok(())
    }

    /// Returns the sorted names of all topics except the offsets topic.
    pub(crate) fn topics(&self) -> Result<Vec<String>, Failure> {
        let metadata = self.0.inner().fetch_metadata(None, RESPONSE_TIMEOUT)?;
        let mut names: Vec<String> = metadata
            .topics()
            .iter()
            .map(|topic| topic.name().to_owned())
            .filter(|name| name != OFFSETS_TOPIC)
            .collect();
        names.sort();
        Ok(names)
    }
}

/// The internal topic that the broker creates on the first FindCoordinator request for a group.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

fn options() -> AdminOptions {
    AdminOptions::new()
        .request_timeout(Some(RESPONSE_TIMEOUT))
        .operation_timeout(Some(RESPONSE_TIMEOUT))
}

/// Blocks the current thread on a future.
fn wait<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
