//! A builder for the table of benchmarks, in which each row is a [`Scenario`].
//!
//! A new row starts as a copy of the table's template, and chained calls then change it. For
//! example, `t.load("tail/1", traffic).beside(Kafka)` measures `traffic` on Tailwater and on Kafka.
//! [`Table::defaults`] resets the template for the rows that follow.

use std::rc::Rc;

use anyhow::Result;

use super::{ChartKind, Scenario, Target, Workload};
use crate::deployment::{Deployment, Placement, Setup, System};
use crate::sample::Sample;
use crate::settings::Settings;
use crate::workloads::traffic::Traffic;

/// The table under construction.
pub(super) struct Table<'a> {
    pub(super) settings: &'a Settings,
    pub(super) rows: Vec<Scenario>,
    /// The values with which the next row begins.
    pub(super) template: Scenario,
}

fn plain_row(settings: &Settings) -> Scenario {
    let rounds = settings.group.defaults(settings.is_full).rounds;
    Scenario {
        id: String::new(),
        caption: None,
        workload: Workload::Traffic(Traffic::closed(1, 1)),
        systems: vec![System::Tailwater],
        setup: Setup::default(),
        rounds: settings.rounds.unwrap_or(rounds),
        targets: Vec::new(),
        chart: ChartKind::Percentiles,
    }
}

impl<'a> Table<'a> {
    pub(super) fn new(settings: &'a Settings) -> Self {
        Self {
            settings,
            rows: Vec::new(),
            template: plain_row(settings),
        }
    }

    /// Resets the defaults of the following rows, and returns them for changes.
    pub(super) fn defaults(&mut self) -> &mut Scenario {
        self.template = plain_row(self.settings);
        &mut self.template
    }

    pub(super) fn default_rounds(&mut self, rounds: usize) {
        self.template.rounds = self.settings.rounds.unwrap_or(rounds);
    }

    pub(super) fn add(&mut self, id: impl Into<String>, workload: Workload) -> &mut Scenario {
        self.rows.push(Scenario {
            id: id.into(),
            workload,
            ..self.template.clone()
        });
        self.rows.last_mut().expect("a row was added")
    }

    /// Adds a row that runs the load generator.
    pub(super) fn load(&mut self, id: impl Into<String>, traffic: Traffic) -> &mut Scenario {
        self.add(id, Workload::Traffic(traffic))
    }

    /// Adds a row that calls `measure`.
    pub(super) fn row(
        &mut self,
        id: impl Into<String>,
        measure: impl Fn(&mut Deployment) -> Result<Sample> + 'static,
    ) -> &mut Scenario {
        self.add(id, Workload::Function(Rc::new(measure)))
    }

    /// Adds a row for each load at each value of a broker flag.
    pub(super) fn sweep(&mut self, flag: &str, values: &[&str], loads: &[(&str, Traffic)]) {
        for (name, traffic) in loads {
            for value in values {
                let label = value.trim_start_matches("/dev/");
                self.load(format!("{flag}/{name}/{label}"), *traffic)
                    .flags(&format!("--{flag}={value}"));
            }
        }
    }

    /// Chooses by `--suite`.
    pub(super) fn sized<T>(&self, quick: T, full: T) -> T {
        if self.settings.is_full { full } else { quick }
    }
}

impl Scenario {
    /// Measures only `system`.
    pub(super) fn on(&mut self, system: System) -> &mut Self {
        self.systems = vec![system];
        self
    }

    /// Also measures `system`, for comparison.
    pub(super) fn beside(&mut self, system: System) -> &mut Self {
        if !self.systems.contains(&system) {
            self.systems.push(system);
        }
        self
    }

    /// Starts new servers for every measurement, without a warm-up.
    pub(super) fn fresh(&mut self) -> &mut Self {
        self.setup.is_fresh = true;
        self
    }

    /// Adds flags, separated by spaces.
    pub(super) fn flags(&mut self, flags: &str) -> &mut Self {
        self.setup.flags.extend(flags.split(' ').map(str::to_owned));
        self
    }

    pub(super) fn shards(&mut self, shards: usize) -> &mut Self {
        self.setup.shards = shards;
        self
    }

    /// Sets the number of nodes, each with as much memory as a Kafka node.
    pub(super) fn nodes(&mut self, nodes: usize) -> &mut Self {
        self.setup.nodes = nodes;
        self.setup.matches_kafka_heap = true;
        self.placement(if nodes > 1 {
            Placement::Shared
        } else {
            Placement::Separate
        })
    }

    pub(super) fn placement(&mut self, placement: Placement) -> &mut Self {
        self.setup.placement = placement;
        self
    }

    pub(super) fn tls(&mut self) -> &mut Self {
        self.setup.has_tls = true;
        self
    }

    pub(super) fn in_cloud(&mut self) -> &mut Self {
        self.setup.is_in_cloud = true;
        self
    }

    pub(super) fn freezable_disk(&mut self) -> &mut Self {
        self.setup.has_freezable_disk = true;
        self
    }

    /// Takes a single measurement, whatever `--rounds` says.
    pub(super) fn once(&mut self) -> &mut Self {
        self.rounds = 1;
        self
    }

    /// Describes the workload in plain words, for charts.
    pub(super) fn caption(&mut self, caption: &'static str) -> &mut Self {
        self.caption = Some(caption);
        self
    }

    pub(super) fn chart(&mut self, chart: ChartKind) -> &mut Self {
        self.chart = chart;
        self
    }

    /// Adds a target, and the system to which it compares this scenario.
    pub(super) fn target(&mut self, target: Target) -> &mut Self {
        if let (None, Some(system)) = (&target.scenario, target.system) {
            self.beside(system);
        }
        self.targets.push(target);
        self
    }
}
