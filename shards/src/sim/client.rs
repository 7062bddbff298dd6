//! *Client tasks*: the tasks of a test itself, such as its Kafka clients. They run in the
//! simulation but outside any simulated process, so they survive kills and power cuts.

use std::cell::RefCell;
use std::rc::Rc;

/// A handle to a task spawned by `Simulation::spawn`. Dropping it does not cancel the task.
#[derive(Debug)]
pub struct ClientTask<T> {
    pub(super) name: &'static str,
    pub(super) output: Rc<RefCell<Option<T>>>,
}

impl<T> ClientTask<T> {
    /// Returns whether the task has finished and its output has not been taken.
    pub fn is_done(&self) -> bool {
        self.output.borrow().is_some()
    }

    /// Takes the task's output, if it has finished.
    pub fn take(&self) -> Option<T> {
        self.output.borrow_mut().take()
    }

    /// Returns the task's name.
    pub fn name(&self) -> &'static str {
        self.name
    }
}
