use proptest::prelude::*;

use super::*;
use crate::messages::{Header, ProduceRequest, Record};

proptest! {
    #[test]
    fn damaged_streams_do_not_panic(damage: Vec<(usize, u8)>, count in 1..5_usize) {
        let record = Record { headers: vec![Header::default()], ..Record::default() };
        let request = ProduceRequest { topic: "t".into(), records: vec![record; 3] };
        let mut bytes = frame(&vec![request; count]);
        prop_assert_eq!(fuzz(&bytes), 3 * count);
        for (index, byte) in damage.into_iter().take(4) {
            let index = index % bytes.len();
            bytes[index] = byte;
            fuzz(&bytes);
        }
    }
}
