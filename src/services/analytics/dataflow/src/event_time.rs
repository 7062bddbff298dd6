//! The formula for a watermark.
//!
//! The *watermark* of a timestamp expression is a time below which no further change is expected.
//! Event times are read where records enter the plan, at a [`TimeOrigin`], so a filter cannot hide
//! the progress of time. Every other watermark follows from those of the origins:
//!
//! ```text
//!   expression              formula                          watermark
//!   paid_at                 Origin                           10:02:25
//!   window_start (1 min)    Window(Origin, 1 min)            10:02:00
//!   window_end              Shifted(Window(..), 1 min)       10:03:00
//! ```
//!
//! Two expressions with equal formulas are the same event time, which is how the compiler
//! recognizes one after projections have renamed it. All times are in Unix microseconds.

use std::sync::Arc;

use datafusion::logical_expr::Expr;
use datafusion::physical_expr::PhysicalExprRef;

/// A timestamp expression over the output of an operator whose rows each follow from one record.
#[derive(Debug)]
pub(crate) struct TimeOrigin {
    /// The index of the operator.
    pub(crate) node: usize,
    pub(crate) expr: Expr,
    pub(crate) compiled: PhysicalExprRef,
    /// The indexes of the topics that the operator's rows come from.
    pub(crate) topics: Vec<usize>,
    /// Whether the times never decrease in a partition, because a view has written them in order.
    pub(crate) is_ordered: bool,
}

impl PartialEq for TimeOrigin {
    fn eq(&self, other: &Self) -> bool {
        self.node == other.node && self.expr == other.expr
    }
}

/// How the watermark of an expression follows from the records that have been read.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum EventTime {
    Origin(Arc<TimeOrigin>),
    /// A time plus a constant.
    Shifted(Box<Self>, i64),
    /// The start of a fixed-size window that contains a time.
    Window(Box<Self>, FixedWindows),
    /// The end of a session. It has the watermark of the session's rows, because a row at the
    /// watermark can still extend a session that ends there.
    SessionEnd(Box<Self>),
    /// The time of rows that come from either of two inputs.
    Earliest(Box<Self>, Box<Self>),
}

/// Tumbling or hopping windows, which are aligned with the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FixedWindows {
    pub(crate) slide_us: i64,
    pub(crate) size_us: i64,
    /// The operator that assigns each row to several hopping windows, and that leaves out the
    /// closed ones.
    pub(crate) node: Option<usize>,
}

impl FixedWindows {
    /// Returns the start of the first window that ends after `time`.
    pub(crate) fn first_start(self, time: i64) -> i64 {
        let closed = time.saturating_sub(self.size_us);
        closed
            .saturating_sub(closed.rem_euclid(self.slide_us))
            .saturating_add(self.slide_us)
    }
}

/// A watermark at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    /// `i64::MIN` if it is not known yet.
    pub(crate) time: i64,
    /// Whether the input is read completely, and has had no row for a while.
    pub(crate) is_idle: bool,
}

impl Reading {
    fn map(self, function: impl FnOnce(i64) -> i64) -> Self {
        if self.time == i64::MIN {
            return self;
        }
        Self {
            time: function(self.time),
            ..self
        }
    }

    /// Combines two inputs. An idle input holds back only other idle ones, and with
    /// `passes_when_idle` not even those.
    pub(crate) fn earliest(self, other: Self, passes_when_idle: bool) -> Self {
        if self.is_idle != other.is_idle {
            return if self.is_idle { other } else { self };
        }

        let is_unknown = self.time == i64::MIN || other.time == i64::MIN;
        let time = if self.is_idle && (passes_when_idle || is_unknown) {
            self.time.max(other.time)
        } else {
            self.time.min(other.time)
        };
        Self { time, ..self }
    }
}

impl EventTime {
    /// Returns this time plus a constant.
    pub(crate) fn shifted(self, micros: i64) -> Self {
        let (base, offset) = self.without_shift();
        match offset.saturating_add(micros) {
            0 => base.clone(),
            total => Self::Shifted(Box::new(base.clone()), total),
        }
    }

    /// Returns the time of an operator that must wait for both `self` and `other`.
    pub(crate) fn earliest(self, other: Self) -> Self {
        if self == other {
            return self;
        }
        Self::Earliest(Box::new(self), Box::new(other))
    }

    /// Returns whether this is the start or the end of a window.
    pub(crate) fn is_window(&self) -> bool {
        match self {
            Self::Origin(origin) => origin.is_ordered,
            Self::Shifted(time, _) => time.is_window(),
            Self::Window(..) | Self::SessionEnd(_) => true,
            Self::Earliest(left, right) => left.is_window() && right.is_window(),
        }
    }

    fn without_shift(&self) -> (&Self, i64) {
        match self {
            Self::Shifted(time, micros) => (time, *micros),
            other => (other, 0),
        }
    }

    /// If this time is `old` or a function of it, returns the same function of `new`.
    pub(crate) fn replace(&self, old: &Self, new: &Self) -> Option<Self> {
        let (old_base, old_offset) = old.without_shift();
        if self == old_base {
            return Some(new.clone().shifted(old_offset.saturating_neg()));
        }

        match self {
            Self::Shifted(time, micros) => Some(time.replace(old, new)?.shifted(*micros)),
            Self::Window(time, windows) => {
                Some(Self::Window(Box::new(time.replace(old, new)?), *windows))
            }
            Self::Origin(_) | Self::SessionEnd(_) | Self::Earliest(..) => None,
        }
    }

    /// Calls `visit` for this formula and each of its parts.
    pub(crate) fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a Self)) {
        visit(self);
        match self {
            Self::Origin(_) => {}
            Self::Shifted(time, _) | Self::Window(time, _) | Self::SessionEnd(time) => {
                time.visit(visit);
            }
            Self::Earliest(left, right) => {
                left.visit(visit);
                right.visit(visit);
            }
        }
    }

    /// Returns the origins on which this time depends.
    pub(crate) fn origins(&self) -> Vec<&Arc<TimeOrigin>> {
        let mut origins = Vec::new();
        self.visit(&mut |part| {
            if let Self::Origin(origin) = part
                && !origins.contains(&origin)
            {
                origins.push(origin);
            }
        });
        origins
    }

    /// Computes the watermark from those of the origins.
    pub(crate) fn read(
        &self,
        origins: &impl Fn(&TimeOrigin) -> Reading,
        passes_when_idle: bool,
    ) -> Reading {
        let read = |part: &Self| part.read(origins, passes_when_idle);
        match self {
            Self::Origin(origin) => origins(origin),
            Self::Shifted(time, micros) => read(time).map(|time| time.saturating_add(*micros)),
            Self::Window(time, windows) => read(time).map(|time| windows.first_start(time)),
            Self::SessionEnd(time) => read(time),
            Self::Earliest(left, right) => read(left).earliest(read(right), passes_when_idle),
        }
    }
}
