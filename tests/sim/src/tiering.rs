//! The tiered storage workload of a standalone history: tiered topics, KIP-950 transitions and
//! bucket faults.

use crate::bucket::BucketFault;
use crate::choices::Rng;
use crate::history::{ADMIN, Action, Command, Step, TOPICS};
use crate::machine::REMOTE_TASK_INTERVAL_MS;
use crate::transactions;

type Config = (&'static str, &'static str);

const LOCAL_RETENTION: [Config; 4] = [
    ("local.retention.bytes", "0"),
    ("local.retention.bytes", "1"),
    ("local.retention.bytes", "3000"),
    ("local.retention.ms", "10"),
];

const DISABLE_COPY: &[Config] = &[
    ("local.retention.bytes", "-2"),
    ("local.retention.ms", "-2"),
    ("remote.log.copy.disable", "true"),
];
const DISABLE: &[Config] = &[
    ("remote.log.delete.on.disable", "true"),
    ("remote.storage.enable", "false"),
];
const ENABLE: &[Config] = &[
    ("remote.log.copy.disable", "false"),
    ("remote.storage.enable", "true"),
    ("local.retention.bytes", "0"),
];

/// Makes most topics of `steps` tiered, and interleaves configuration changes and bucket faults.
pub(crate) fn interleave(seed: u64, steps: &mut Vec<Step>) {
    let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"tiering."));
    let has_faults = !rng.one_in(4);
    let has_transitions = rng.one_in(2);
    for mut step in std::mem::take(steps) {
        if let Action::Client(_, Command::Create { topic, configs, .. }) = &mut step.what
            && (*topic < TOPICS || *topic == transactions::TOPIC)
            && !rng.one_in(6)
        {
            configs.extend([
                ("remote.storage.enable", "true"),
                rng.pick(&LOCAL_RETENTION),
            ]);
        }
        steps.push(step);
        match rng.below(100) {
            0..3 if has_faults => steps.push(Step {
                what: Action::BucketFails(BucketFault::choose(&mut rng, REMOTE_TASK_INTERVAL_MS)),
                then_us: 0,
            }),
            // The pause lets uploads and local retention catch up.
            3..7 => steps.push(Step {
                what: Action::BucketHeals,
                then_us: rng.pick(&[0, 20_000, 80_000]),
            }),
            7..10 if has_transitions => {
                let topic = rng.u8(2);
                let changes = rng.pick(&[DISABLE_COPY, DISABLE, ENABLE, ENABLE]);
                steps.extend(changes.iter().map(|&(name, value)| Step {
                    what: Action::Client(ADMIN, Command::Configure { topic, name, value }),
                    then_us: 500,
                }));
            }
            _ => {}
        }
    }
}
