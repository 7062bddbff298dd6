//! The state shared by all tasks of a run: the clients, the model and the properties.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use crate::Violation;
use crate::choices::Choices;
use crate::clients::Client;
use crate::event::Event;
use crate::facts::Facts;
use crate::groups::Told;
use crate::properties::Property;

/// The state of one run that lives outside the simulated broker and survives its restarts.
pub(crate) struct Shared {
    pub(crate) seed: u64,
    pub(crate) facts: RefCell<Facts>,
    pub(crate) clients: Vec<Rc<Client>>,
    properties: RefCell<Vec<Box<dyn Property>>>,
    events: RefCell<VecDeque<Event>>,
    pub(crate) violation: RefCell<Option<Violation>>,
    pub(crate) step: Cell<usize>,
    pub(crate) operations: Cell<u64>,
    pub(crate) next_fetch: Cell<u64>,
    /// The ID of the next record for the compacted topic.
    pub(crate) keyed_ids: Cell<u64>,
    /// The number of the next transaction. The next field is the number of the next transactional record.
    pub(crate) transactions: Cell<u64>,
    pub(crate) transaction_records: Cell<u64>,
    /// The offsets and epochs returned to group members.
    pub(crate) told: RefCell<Told>,
    pub(crate) printed: Cell<bool>,
    /// A separate generator for choices made at each startup, such as the broker's flags.
    pub(crate) flags: RefCell<Choices>,
}

impl Shared {
    pub(crate) fn new(
        seed: u64,
        facts: Facts,
        clients: Vec<Rc<Client>>,
        printed: bool,
    ) -> Rc<Shared> {
        Rc::new(Shared {
            seed,
            facts: RefCell::new(facts),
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
            told: RefCell::default(),
            printed: Cell::new(printed),
            flags: RefCell::new(Choices::new(!seed)),
        })
    }

    /// Queues an event, which is processed after the current simulator step.
    pub(crate) fn tell(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
    }

    /// Passes each queued event to the properties and then applies it to the model.
    #[allow(clippy::print_stdout, reason = "a replayed history is printed")]
    pub(crate) fn check(&self, now_ns: u64) {
        loop {
            let Some(event) = self.events.borrow_mut().pop_front() else {
                break;
            };
            let mut facts = self.facts.borrow_mut();
            facts.now_ns = now_ns;
            if self.printed.get() {
                println!(
                    "{:>12} us  {}",
                    now_ns / 1000,
                    crate::print::event(&facts, &event)
                );
            }
            for property in self.properties.borrow_mut().iter_mut() {
                if let Err(message) = property.observe(&facts, &event) {
                    self.violated(property.name(), message);
                }
            }
            facts.apply(&event);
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
