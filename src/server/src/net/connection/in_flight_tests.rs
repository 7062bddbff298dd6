//! Tests of request admission and response order.

use super::*;
use crate::net::connection::RequestOrdering::{self, Exclusive, Pipelined};
use crate::observability::request_stages::Stages;

fn pending(number: usize, ordering: RequestOrdering, bytes: usize) -> Box<InFlightRequest<usize>> {
    Box::new(InFlightRequest::new(
        number,
        ordering,
        bytes,
        Stages::default(),
    ))
}

/// Returns the requests whose responses are sent when those in `durable` are complete.
fn responded(in_flight: &mut InFlight<usize>, durable: &[usize]) -> Vec<usize> {
    let polled = in_flight.poll_ready(|pending| {
        if durable.contains(&pending.request) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    });
    let is_ready = polled.is_ready();
    let left: Vec<_> = std::iter::from_fn(|| Some(in_flight.pop_sent()?.request)).collect();
    assert_eq!(is_ready, !left.is_empty());
    left
}

#[test]
fn response_waits_for_earlier_responses() {
    let mut in_flight = InFlight::default();
    (1..=3).for_each(|number| in_flight.push(pending(number, Pipelined, 10)));
    assert!(responded(&mut in_flight, &[2, 3]).is_empty());
    assert_eq!(responded(&mut in_flight, &[1, 2, 3]), [1, 2, 3]);
    assert!(in_flight.is_empty());
}

#[test]
fn only_pipelined_requests_start_while_others_are_in_flight() {
    let mut in_flight = InFlight::default();
    let alone = pending(2, Exclusive, 10);
    in_flight.push(pending(1, Exclusive, 10));
    assert!(in_flight.admits(&pending(2, Pipelined, 10)) && !in_flight.admits(&alone));
    // A ready response stays in flight until it is sent.
    assert!(in_flight.poll_ready(|_| Poll::Ready(())).is_ready());
    assert!(!in_flight.admits(&alone));
    in_flight.pop_sent();
    assert!(in_flight.admits(&alone));
}

#[test]
fn the_number_in_flight_is_bounded() {
    let mut in_flight = InFlight::default();
    let one_more = pending(0, Pipelined, 1);
    (0..IN_FLIGHT_COUNT_MAX).for_each(|number| in_flight.push(pending(number, Pipelined, 1)));
    assert!(!in_flight.admits(&one_more));
    assert_eq!(responded(&mut in_flight, &[0]), [0]);
    assert!(in_flight.admits(&one_more));
}

#[test]
fn the_bytes_in_flight_are_bounded_but_one_request_always_fits() {
    let mut in_flight = InFlight::default();
    let of = |bytes| pending(1, Pipelined, bytes);
    assert!(in_flight.admits(&of(10 * IN_FLIGHT_BYTES_MAX)));
    in_flight.push(of(IN_FLIGHT_BYTES_MAX - 10));
    assert!(in_flight.admits(&of(10)) && !in_flight.admits(&of(11)));
    in_flight.push(pending(2, Pipelined, 10));
    assert_eq!(responded(&mut in_flight, &[1]), [1]);
    assert!(in_flight.admits(&of(11)));
}
