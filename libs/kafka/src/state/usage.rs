//! The memory that the rows take. Each kind of client has its own budget, so that abandoned groups do not
//! stop producers, and the reverse.

use super::rows::{
    ConsumerGroupRow, ConsumerRow, GroupConfigRow, GroupRow, OffsetRow, ProducerRow, Row,
    TransactionRow,
};

/// Beyond this size, a budget's rows can only be deleted or rewritten without much growth.
pub(crate) const BUDGET_BYTES: usize = 256 << 20;
const BUDGET_NAMES: [&str; 3] = ["groups and offsets", "producers and transactions", "topics"];

/// Estimated bytes, by budget.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage([usize; 3]);

impl Usage {
    /// Of the budget that has the rows of this type.
    pub(crate) const fn bytes<R: Row>(self) -> usize {
        self.0[budget::<R>()]
    }

    pub(super) const fn bytes_mut<R: Row>(&mut self) -> &mut usize {
        &mut self.0[budget::<R>()]
    }

    pub(super) const fn name<R: Row>() -> &'static str {
        BUDGET_NAMES[budget::<R>()]
    }

    pub(crate) fn total_bytes(self) -> usize {
        self.0.iter().sum()
    }

    /// The name of the fullest budget, and the percentage that is used.
    pub(crate) fn fullest(self) -> (&'static str, u64) {
        let (bytes, name) = self.0.into_iter().zip(BUDGET_NAMES).max().unwrap_or_default();
        (name, bytes as u64 * 100 / BUDGET_BYTES as u64)
    }
}

const fn budget<R: Row>() -> usize {
    match R::KIND {
        GroupRow::KIND
        | OffsetRow::KIND
        | ConsumerGroupRow::KIND
        | ConsumerRow::KIND
        | GroupConfigRow::KIND => 0,
        ProducerRow::KIND | TransactionRow::KIND => 1,
        _ => 2,
    }
}

#[test]
fn offsets_that_fill_their_budget_do_not_stop_producers() {
    let mut state = super::State { stream: Some(common::StreamId(16)), ..Default::default() };
    *state.usage.bytes_mut::<OffsetRow>() = BUDGET_BYTES + 1;
    assert_eq!(state.usage.fullest(), ("groups and offsets", 100));
    let (mut changes, name) = (super::Changes::new(&state, false), "new".to_owned());
    let refused = changes.put(&state.groups, &name, &GroupRow::default()).unwrap_err();
    assert_eq!(refused.error, crate::error::Kafka::PolicyViolation);
    changes.put(&state.producers, &(17, 1), &ProducerRow::default()).unwrap();
}
