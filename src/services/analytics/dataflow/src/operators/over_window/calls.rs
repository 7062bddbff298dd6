//! The kinds of window function.

use datafusion::physical_expr::PhysicalExprRef;
use serde::{Deserialize, Serialize};

use crate::encoding::Datum;
use crate::functions::fold::Fold;
use crate::operators::accumulator::{AggregateCall, Operand};
use crate::{Changes, Result};

/// One window function of a query. A `frame` is an index into the operator's frames.
pub(crate) enum Call {
    Fold {
        fold: Fold,
        operands: Vec<PhysicalExprRef>,
    },
    Ranking(Ranking),
    Aggregate {
        frame: usize,
        call: Box<AggregateCall>,
    },
    Pick(Pick),
}

/// A function that returns the value of one row in a frame. For example, `lag(x, 3)` is the first
/// value in `ROWS BETWEEN 3 PRECEDING AND 3 PRECEDING`.
pub(crate) struct Pick {
    pub(crate) frame: usize,
    /// The value, and optionally the result for a frame with too few values.
    pub(crate) operands: Vec<PhysicalExprRef>,
    /// The number of values that are skipped.
    pub(crate) skipped: usize,
    pub(crate) is_from_end: bool,
    pub(crate) ignores_nulls: bool,
    /// Whether the values that count are also stored on their own, in an *index*. The function then
    /// never reads past nulls, and it can keep a value whose row has expired.
    pub(crate) is_indexed: bool,
}

/// A function of a row's place in its partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ranking {
    RowNumber,
    Rank,
    DenseRank,
    PercentRank,
    CumeDist,
    /// `ntile`, with its positive number of buckets.
    Ntile(i64),
}

/// A row's place in its partition, counted from 1.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ranks {
    #[serde(rename = "n")]
    pub(super) row_number: i64,
    #[serde(rename = "r")]
    pub(super) rank: i64,
    #[serde(rename = "d")]
    pub(super) dense_rank: i64,
    /// The number of the row's peers, including itself. Only `cume_dist` counts them.
    #[serde(rename = "p")]
    pub(super) peers: i64,
}

impl Ranking {
    /// Returns whether the result depends on the size of the partition.
    pub(crate) fn needs_whole_partition(self) -> bool {
        matches!(self, Self::PercentRank | Self::CumeDist | Self::Ntile(_))
    }

    /// Returns the result for a row in a partition of `row_count` rows.
    pub(super) fn evaluate(self, ranks: Ranks, row_count: i64) -> Datum {
        let rows_before_peers = ranks.rank - 1;
        match self {
            Self::RowNumber => Datum::Int(ranks.row_number),
            Self::Rank => Datum::Int(ranks.rank),
            Self::DenseRank => Datum::Int(ranks.dense_rank),
            Self::PercentRank => {
                Datum::Float(rows_before_peers as f64 / (row_count - 1).max(1) as f64)
            }
            Self::CumeDist => {
                Datum::Float((rows_before_peers + ranks.peers) as f64 / row_count as f64)
            }
            Self::Ntile(buckets) => {
                // The rows that do not divide evenly make the first buckets larger by one.
                let size = row_count / buckets;
                let large_buckets = row_count % buckets;
                let index = ranks.row_number - 1;
                if index < large_buckets * (size + 1) {
                    Datum::Int(index / (size + 1) + 1)
                } else {
                    Datum::Int((index - large_buckets) / size + 1)
                }
            }
        }
    }
}

impl Call {
    /// Returns the operands that are stored with each of the rows.
    pub(super) fn operands(&self, input: &Changes) -> Result<Vec<Vec<Datum>>> {
        let mut rows = vec![Vec::new(); input.len()];
        match self {
            Self::Fold { fold, operands } => return fold.operands(&input.evaluate_all(operands)?),
            Self::Ranking(_) => {}
            Self::Aggregate { call, .. } => {
                let prepared = call.prepare(input)?;
                for (index, row) in rows.iter_mut().enumerate() {
                    if let Some(operand) = prepared.operand(index) {
                        row.push(operand.number.clone());
                        if !operand.value.is_empty() {
                            row.push(Datum::Row(operand.order.to_vec()));
                            row.push(Datum::Row(operand.value.to_vec()));
                        }
                    }
                }
            }
            Self::Pick(pick) => {
                for array in input.evaluate_all(&pick.operands)? {
                    for (row, value) in rows.iter_mut().zip(Datum::rows(&array)?) {
                        row.push(value);
                    }
                }
            }
        }
        Ok(rows)
    }
}

/// Returns the operand that [`Call::operands`] has stored for an aggregate, or `None` if the
/// aggregate ignores the row with this key.
pub(super) fn aggregate_operand<'a>(
    call: &AggregateCall,
    key: &'a [u8],
    stored: &'a [Datum],
) -> Option<Operand<'a>> {
    let mut operand = Operand {
        order: &[],
        value: &[],
        number: stored.first()?,
    };
    if let [_, Datum::Row(order), Datum::Row(value)] = stored {
        operand.order = order;
        operand.value = value;
    }

    // `array_agg` and its like get the rows in the window's order.
    if call.is_order_sensitive() {
        operand.order = key;
    }
    Some(operand)
}
