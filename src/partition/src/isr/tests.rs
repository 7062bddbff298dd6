//! Tests of the ISR state machine.
