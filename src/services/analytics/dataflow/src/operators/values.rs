//! `VALUES`, and a `SELECT` without `FROM`.

use super::{Operator, Step};
use crate::{Changes, Result};

/// A constant table, whose rows are emitted once in the life of a view.
pub(crate) struct Values(pub(crate) Changes);

impl Operator for Values {
    fn apply(&self, _: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        // Each run starts with a step without records. Only that of the first run emits.
        let emitted_key = step.keys.variable("emitted");
        if step.input.is_some() || step.store.get(&emitted_key)?.is_some() {
            return Ok(Changes::empty(step.schema));
        }

        step.store.put(emitted_key, Some(Vec::new()))?;
        Ok(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Harness;

    #[test]
    fn constant_rows_are_emitted_once_and_can_be_joined() {
        let mut view = Harness::builder().stream("t", "n bigint").build(
            "SELECT name FROM t JOIN (VALUES (1, 'one'), (1 + 1, 'two')) v(n, name) ON t.n = v.n \
             UNION ALL SELECT 'always' UNION ALL SELECT 'never' FROM t WHERE false",
        );
        assert_eq!(view.rows(), ["always"]);

        view.advance();
        view.restart();
        view.insert("t", &["2", "3"]);
        assert_eq!(view.rows(), ["always", "two"]);
    }
}
