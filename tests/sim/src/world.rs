//! The state shared by all tasks of a run: the clients, the model and the properties.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use crate::choices::Rng;
use crate::clients::Client;
use crate::event::Event;
use crate::groups::GroupModel;
use crate::model::Model;
use crate::properties::Property;
use crate::{SimBucket, Violation};

/// The state of one run that lives outside the simulated broker and survives its restarts.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) model: RefCell<Model>,
    pub(crate) clients: Vec<Rc<Client>>,
    properties: RefCell<Vec<Box<dyn Property>>>,
    events: RefCell<VecDeque<Event>>,
    pub(crate) violation: RefCell<Option<Violation>>,
    pub(crate) step: Cell<usize>,
    pub(crate) operations: Cell<u64>,
    pub(crate) next_fetch: Cell<u64>,
    /// The ID of the next record for the compacted topic.
    pub(crate) keyed_ids: Cell<u64>,
    /// The number to assign to the next transaction.
    pub(crate) transactions: Cell<u64>,
    pub(crate) transaction_records: Cell<u64>,
    /// The offsets and epochs returned to group members.
    pub(crate) group_model: RefCell<GroupModel>,
    pub(crate) printed: Cell<bool>,
    /// A separate generator for choices made at each startup, such as the broker's flags.
    pub(crate) flags: RefCell<Rng>,
}

impl World {
    pub(crate) fn new(
        seed: u64,
        model: Model,
        clients: Vec<Rc<Client>>,
        printed: bool,
    ) -> Rc<World> {
        Rc::new(World {
            seed,
            model: RefCell::new(model),
            clients,
            properties: RefCell::new(crate::properties::all()),
            events: RefCell::default(),
            violation: RefCell::default(),
            step: Cell::new(0),
            operations: Cell::new(0),
            next_fetch: Cell::new(0),
            keyed_ids: Cell::new(0),
            transactions: Cell::new(0),
            transaction_records: Cell::new(0),
            group_model: RefCell::default(),
            printed: Cell::new(printed),
            flags: RefCell::new(Rng::new(!seed)),
        })
    }

    /// Returns the bucket, if the broker uses tiered storage.
    pub(crate) fn bucket(&self) -> Option<SimBucket> {
        self.model.borrow().bucket.clone()
    }

    /// Queues an event, which is processed after the current simulator step.
    pub(crate) fn report(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
    }

    /// Passes each queued event to the properties and then applies it to the model.
    #[allow(clippy::print_stdout, reason = "a replayed history is printed")]
    pub(crate) fn check(&self, now_ns: u64) {
        loop {
            let Some(event) = self.events.borrow_mut().pop_front() else {
                break;
            };
            let mut model = self.model.borrow_mut();
            model.now_ns = now_ns;
            if self.printed.get() {
                println!(
                    "{:>12} us  {}",
                    now_ns / 1000,
                    crate::print::event(&model, &event)
                );
            }
            for property in self.properties.borrow_mut().iter_mut() {
                if let Err(message) = property.observe(&model, &event) {
                    self.violated(property.name(), message);
                }
            }
            model.apply(&event);
        }
        if let Some(Err(message)) = self
            .model
            .borrow()
            .bucket
            .as_ref()
            .map(SimBucket::check_changes)
        {
            self.violated("bucket", message);
        }
    }

    pub(crate) fn violated(&self, property: &'static str, message: String) {
        self.violation.borrow_mut().get_or_insert(Violation {
            seed: self.seed,
            step: self.step.get(),
            property,
            message,
        });
    }
}
