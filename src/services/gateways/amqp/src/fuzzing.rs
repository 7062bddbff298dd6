//! The entry point of the fuzz target for the AMQP gateway. [`check_decoders`] gives arbitrary
//! bytes to every decoder of untrusted input, and checks that messages survive the conversion to a
//! record and back.

use bytes::{Bytes, BytesMut};
use tailwater_client::{Header, Record};

use crate::codec::frame::{Frame, FrameType};
use crate::codec::performative::Performative;
use crate::handshake::plain_credentials;
use crate::message::{Converted, Origin, from_record, to_record};
use crate::terminus::{LinkName, address_of, parse_source, parse_target};

const MESSAGE: &[u8] = b"\0\x53\x72\xc1\x0a\x02\xa3\x01x\xe0\x04\x02\x54\x01\x02\0\x53\x73\xc0\x08\x04\x53\x07\x40\x40\xa1\x01k\
    \0\x53\x74\xc1\x06\x02\xa1\x01n\x54\xff\0\x53\x77\xc0\x03\x02\x41\x45";
const ATTACH: &[u8] = b"\0\x53\x12\xc0\x39\x06\xa1\x01l\x43\x41\x40\x40\0\x53\x28\xc0\x2c\x08\xa1\x01q\x40\x40\x40\x40\x40\x40\
    \xc1\x20\x02\xa3\x1brabbitmq:stream-offset-spec\x53\x05";
const RECORD: &[u8] = b"\0\x53\x77\x45\namqp.body-type\nsections\nn\n127\namqp.type.n\nbyte\namqp.footer\n\xc1\x03\x02\x44\x40";

/// Valid inputs, from which mutations start.
pub const FUZZ_SEEDS: &[&[u8]] = &[MESSAGE, ATTACH, RECORD];

/// Decodes `input` in four ways: as frames, as a performative, as a message, and as a record.
///
/// # Panics
/// If a decoder panics, or if a round trip gives a malformed message or changes a key or value.
pub fn check_decoders(input: &[u8]) {
    let mut frames = BytesMut::from(input);
    while let Ok(Some(frame)) = Frame::take(&mut frames, FrameType::Amqp) {
        check_body(&frame.body);
    }

    check_body(input);
    check_message(input);
    plain_credentials(input);

    // The first line is the record's value. The other lines alternate between header names and
    // header values.
    let mut lines = input
        .split(|byte| *byte == b'\n')
        .map(Bytes::copy_from_slice)
        .take(100);
    let mut record = Record {
        value: lines.next(),
        ..Record::default()
    };
    while let Some(key) = lines.next() {
        record.headers.push(Header {
            key,
            value: lines.next(),
        });
    }

    round_trip(&record);
}

fn check_body(mut body: &[u8]) {
    match Performative::read(&mut body) {
        Ok(Performative::Attach(attach)) => {
            let name = LinkName {
                container_id: attach.name,
                link: attach.name,
            };
            _ = parse_source(attach.source, name);
            _ = parse_target(attach.target);
            _ = address_of(attach.source);
        }
        _ => check_message(body),
    }
}

fn check_message(message: &[u8]) {
    if let Ok(Converted { record, .. }) = to_record(message) {
        let again = round_trip(&record);
        assert_eq!((record.key, record.value), (again.key, again.value));
    }
}

fn round_trip(record: &Record) -> Record {
    let message = from_record(record, &Origin::default());
    to_record(&message)
        .expect("every record becomes a valid message")
        .record
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    proptest! {
        #[test]
        fn mutated_input_is_decoded_or_rejected(seed in select(FUZZ_SEEDS), changes in any::<[(Index, u8); 3]>()) {
            let mut input = seed.to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut input) = byte;
                check_decoders(&input);
                check_decoders(&input[..at.index(input.len())]);
            }
        }
    }

    #[test]
    fn seeds_are_valid() {
        let record = to_record(MESSAGE).expect("a valid message").record;
        assert_eq!(round_trip(&record), record);

        let Ok(Performative::Attach(attach)) = Performative::read(&mut { ATTACH }) else {
            panic!("the seed is not an attach");
        };
        assert!(parse_source(attach.source, LinkName::default()).is_ok());
    }

    #[test]
    fn forged_property_cannot_exceed_the_nesting_limit() {
        for depth in 28..36 {
            check_decoders(
                &[
                    &b"\namqp.type.n\nencoded\nn\n"[..],
                    &b"\0\x44".repeat(depth),
                    b"\x40",
                ]
                .concat(),
            );
        }
    }
}
