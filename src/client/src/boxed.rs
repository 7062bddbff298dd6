//! Boxed futures whose code is compiled once, in this crate.
//!
//! An `async fn` is compiled in every crate that awaits it, with everything that it awaits. The usual remedy,
//! `Box<dyn Future>`, cannot be `Send` on tokio and not on a shard. [`Boxed`] keeps the future's type instead, and
//! reaches its code only through `#[inline(never)]` functions. Even in an optimized build, rustc links to a dependency's
//! instance of such a function (rust-lang/rust#123244), and `instances.rs` creates those instances.

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A future on the heap. `ManuallyDrop` keeps the future's drop glue out of the caller's crate.
pub(crate) struct Boxed<F>(ManuallyDrop<Option<Pin<Box<F>>>>);

/// Boxes the body of a call. It allocates, so it is not for code that runs for each record.
#[inline(never)]
pub(crate) fn boxed<F: Future>(future: F) -> Boxed<F> {
    Boxed(ManuallyDrop::new(Some(Box::pin(future))))
}

impl<F: Future> Future for Boxed<F> {
    type Output = F::Output;

    #[inline(never)]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let future = self
            .0
            .as_mut()
            .expect("the future is present until the drop");
        future.as_mut().poll(cx)
    }
}

impl<F> Drop for Boxed<F> {
    #[inline(never)]
    fn drop(&mut self) {
        *self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn cancelling_drops_the_future() {
        let held = Rc::new(());
        drop(boxed(std::future::ready(Rc::clone(&held))));
        assert_eq!(Rc::strong_count(&held), 1);
    }
}
