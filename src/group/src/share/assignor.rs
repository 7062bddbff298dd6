//! The sticky assignor of share groups, which divides one topic among its subscribers.
//!
//! With at least as many partitions as subscribers, each partition gets one subscriber. Otherwise
//! each subscriber gets one partition. Either way there are `max(partitions, subscribers)` pairs of
//! a subscriber and a partition, which are spread evenly over both. For example, if a third
//! subscriber joins {0, 1, 2} and {3, 4, 5}, the result is {0, 1}, {3, 4} and {2, 5}.

/// An even division of pairs among the subscribers, or among the partitions.
struct EvenSplit {
    /// The pairs that each of them has so far.
    counts: Vec<usize>,
    /// The pairs that each of them must get.
    base: usize,
    /// How many more of them must get one pair above `base`.
    extras: usize,
}

impl EvenSplit {
    fn new(pairs: usize, among: usize) -> Self {
        Self {
            counts: vec![0; among],
            base: pairs / among,
            extras: pairs % among,
        }
    }

    fn has_room(&self, index: usize) -> bool {
        let count = self.counts[index];
        count < self.base || (count == self.base && self.extras > 0)
    }

    fn take(&mut self, index: usize) {
        if self.counts[index] == self.base {
            self.extras -= 1;
        }
        self.counts[index] += 1;
    }

    /// Takes all remaining room, and returns an index for each pair that was missing.
    fn fill(mut self) -> Vec<usize> {
        let mut missing = Vec::new();
        for index in 0..self.counts.len() {
            while self.has_room(index) {
                self.take(index);
                missing.push(index);
            }
        }
        missing
    }
}

/// Balances `targets`, the sorted partitions of each subscriber of a topic, with as few moves as
/// possible. The time is linear in the number of pairs, apart from sorting.
pub(super) fn balance(partition_count: usize, targets: &mut [&mut Vec<i32>]) {
    if partition_count == 0 || targets.is_empty() {
        return;
    }
    let pairs = partition_count.max(targets.len());
    let mut of_subscribers = EvenSplit::new(pairs, targets.len());
    let mut of_partitions = EvenSplit::new(pairs, partition_count);

    // Keep the pairs for which both splits have room. A reloaded group may have been handing over
    // partitions, which two subscribers then have. The one with fewer partitions is the recipient,
    // so it chooses first.
    targets.sort_by_key(|target| target.len());
    for (subscriber, target) in targets.iter_mut().enumerate() {
        target.retain(|&partition| {
            let partition = partition as usize;
            let is_kept = partition < partition_count
                && of_subscribers.has_room(subscriber)
                && of_partitions.has_room(partition);
            if is_kept {
                of_subscribers.take(subscriber);
                of_partitions.take(partition);
            }
            is_kept
        });
    }

    // Form the missing pairs. Each subscriber or each partition has only one, so no pair can
    // occur twice.
    for (subscriber, partition) in of_subscribers.fill().into_iter().zip(of_partitions.fill()) {
        targets[subscriber].push(partition as i32);
    }
    for target in targets {
        target.sort_unstable();
        target.shrink_to_fit();
    }
}
