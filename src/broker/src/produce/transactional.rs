//! Transactional batches of a produce: their partitions join the transaction before anything is appended. That
//! is part of the ordered stage, as what the producer sends next comes after it.

use std::collections::BTreeSet;
use std::rc::Rc;

use tailwater_shards::wall_clock_ms;
use tailwater_transaction::{Partitions, TransactionError};

use super::PartOutcome;
use super::append::{AppendPart, InTransaction};
use super::submit::Share;
use crate::broker::Inner;
use crate::transaction::{ProducerTransaction, join, not_joined};
use crate::{BrokerError, Parts};

/// Producer id and epoch of a transactional batch.
fn producer_of(part: &AppendPart) -> Option<(i64, i16)> {
    let header = &part.batch.as_ref().ok()?.header;
    let is_one = header.attributes.is_transactional();
    is_one.then_some((header.producer_id, header.producer_epoch))
}

/// Whether there are any.
pub(super) fn are_in(shares: &[Share]) -> bool {
    let mut parts = shares.iter().flat_map(|share| &share.parts);
    parts.any(|part| producer_of(part).is_some())
}

/// Has all of them join. Those that cannot get their outcome, and go no further.
pub(super) async fn join_first(
    broker: &Rc<Inner>,
    transaction: Option<&ProducerTransaction>,
    shares: &mut Parts<Share>,
    outcomes: &mut [Option<PartOutcome>],
) {
    let Some(transaction) = transaction else {
        // As Kafka does, of the whole request.
        return refuse(shares, outcomes, |_| Some(BrokerError::NoTransactionalId));
    };
    let parts = || shares.iter().flat_map(|share| &share.parts);
    let producers: BTreeSet<(i64, i16)> = parts().filter_map(producer_of).collect();
    let mut producers = producers.into_iter();
    let (Some(producer), None) = (producers.next(), producers.next()) else {
        let error = BrokerError::Transaction(TransactionError::InvalidProducerIdMapping);
        return refuse(shares, outcomes, |_| Some(error.clone()));
    };
    let image = broker.image();
    let mut partitions = Partitions::new();
    for part in parts().filter(|part| producer_of(part).is_some()) {
        if let Some(topic) = image.topic_by_id(part.tp.topic) {
            let own = partitions.entry(topic.name.clone()).or_default();
            own.insert(part.tp.partition);
        }
    }
    let is_of_one = |share: &&Share| share.parts.iter().any(|part| producer_of(part).is_some());
    let owners = shares.iter().filter(is_of_one).map(|share| share.owner);
    let owners: Parts<_> = owners.collect();
    let asked_ms = wall_clock_ms();
    let joined = join(broker, transaction, producer, partitions, &owners).await;
    let joined = match joined {
        Ok(joined) => joined,
        Err(error) => {
            let refusal = |part: &AppendPart| producer_of(part).map(|_| error.clone());
            return refuse(shares, outcomes, refusal);
        }
    };
    if !joined.missing.is_empty() {
        let is_missing = |part: &AppendPart| {
            let topic = image.topic_by_id(part.tp.topic)?;
            let missing = joined.missing.get(&topic.name)?;
            let is_missing = producer_of(part).is_some() && missing.contains(&part.tp.partition);
            is_missing.then(|| not_joined(transaction))
        };
        refuse(shares, outcomes, is_missing);
    }
    let place = InTransaction {
        token: joined.token,
        asked_ms,
        begins_at_zero: transaction.adds,
    };
    for part in shares.iter_mut().flat_map(|share| &mut share.parts) {
        part.place = producer_of(part).map(|_| place);
    }
}

/// Takes out the parts that `refusal` has an error for.
fn refuse(
    shares: &mut Parts<Share>,
    outcomes: &mut [Option<PartOutcome>],
    refusal: impl Fn(&AppendPart) -> Option<BrokerError>,
) {
    for share in shares.iter_mut() {
        let places = std::mem::take(&mut share.places);
        let parts = std::mem::take(&mut share.parts);
        for (place, part) in places.into_iter().zip(parts) {
            match refusal(&part) {
                Some(error) => outcomes[place] = Some(Err(error.into())),
                None => {
                    share.places.push(place);
                    share.parts.push(part);
                }
            }
        }
    }
    shares.retain(|share| !share.parts.is_empty());
}
