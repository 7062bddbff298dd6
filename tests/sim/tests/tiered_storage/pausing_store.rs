//! An object store wrapper that holds back or denies one node's writes at a chosen point.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tailwater_shards::object_store::{
    ObjectError, ObjectErrorKind, ObjectFuture, ObjectPage, ObjectStore, PutMode,
};
use tailwater_shards::sim::SimObjectStore;
use tailwater_shards::sleep;

use crate::fixture::{Tiered, ms};

#[derive(Debug)]
struct HoldRule {
    name_part: String,
    passes_left: usize,
    is_holding: bool,
}

/// One node's connection to the bucket. A held write is sent on release, unless its process has
/// died.
#[derive(Clone, Debug)]
pub(crate) struct PausingStore {
    store: SimObjectStore,
    rule: Arc<Mutex<Option<HoldRule>>>,
    denied: Arc<Mutex<Vec<String>>>,
    denies_reads: Arc<Mutex<bool>>,
}

impl PausingStore {
    /// Routes a node's requests through a new wrapper from its next startup on.
    pub(crate) fn install(tiered: &mut Tiered, node: i32) -> Self {
        let pausing = Self {
            store: tiered.store().clone(),
            rule: Arc::default(),
            denied: Arc::default(),
            denies_reads: Arc::default(),
        };
        tiered.config_mut(node).remote.as_mut().unwrap().store = Arc::new(pausing.clone());
        pausing
    }

    /// Holds the puts and deletes whose object name contains `name_part`, except for the first
    /// `passes`.
    pub(crate) fn hold(&self, name_part: &str, passes: usize) {
        *self.rule.lock().unwrap() = Some(HoldRule {
            name_part: name_part.to_owned(),
            passes_left: passes,
            is_holding: false,
        });
    }

    /// Denies the puts and deletes whose object name contains one of `name_parts`.
    pub(crate) fn deny(&self, name_parts: Vec<String>) {
        *self.denied.lock().unwrap() = name_parts;
    }

    /// Denies all gets, or stops doing so.
    pub(crate) fn deny_reads(&self, denies: bool) {
        *self.denies_reads.lock().unwrap() = denies;
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.rule
            .lock()
            .unwrap()
            .as_ref()
            .is_some_and(|rule| rule.is_holding)
    }

    pub(crate) fn release(&self) {
        *self.rule.lock().unwrap() = None;
    }

    fn try_pass(&self, name: &str) -> bool {
        let mut rule = self.rule.lock().unwrap();
        let Some(rule) = rule.as_mut().filter(|rule| name.contains(&rule.name_part)) else {
            return true;
        };
        rule.is_holding = rule.passes_left == 0;
        rule.passes_left = rule.passes_left.saturating_sub(1);
        !rule.is_holding
    }

    fn write(&self, name: &str, request: ObjectFuture<()>) -> ObjectFuture<()> {
        let pausing = self.clone();
        let name = name.to_owned();
        Box::pin(async move {
            while !pausing.try_pass(&name) {
                sleep(ms(5)).await;
            }
            if pausing
                .denied
                .lock()
                .unwrap()
                .iter()
                .any(|part| name.contains(part))
            {
                return Err(ObjectError::new(ObjectErrorKind::Denied, name));
            }
            request.await
        })
    }
}

impl ObjectStore for PausingStore {
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()> {
        self.write(name, self.store.put(name, data, mode))
    }

    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes> {
        if *self.denies_reads.lock().unwrap() {
            let denied = ObjectError::new(ObjectErrorKind::Denied, name);
            return Box::pin(std::future::ready(Err(denied)));
        }
        self.store.get(name, range)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage> {
        self.store.list(directory, after)
    }

    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>> {
        self.store.list_directories(directory)
    }

    fn delete(&self, name: &str) -> ObjectFuture<()> {
        self.write(name, self.store.delete(name))
    }
}
