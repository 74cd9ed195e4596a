//! The memory that the rows take. Each kind of client has its own budget, so that abandoned groups do not
//! stop producers, and the reverse.
//!
//! An owner may hold as much as remains free of twice the budget: the budget if it is alone, two thirds of it
//! each for two. So some is always left for the next one.

use std::collections::BTreeMap;
use std::rc::Rc;

use common::catalog::Catalog;
use common::{StreamId, Version};

use super::rows::{
    BrokerRow, ConsumerGroupRow, ConsumerRow, GroupConfigRow, GroupRow, OffsetRow, ProducerRow,
    Row, TransactionRow, encode,
};
use super::{State, Table};
use crate::Permission;

/// Beyond this size, an owner's rows can only be deleted or rewritten without much growth.
pub(crate) const BUDGET_BYTES: usize = 256 << 20;
const BUDGET_NAMES: [&str; 3] = ["groups and offsets", "producers and transactions", "topics"];
/// The owners' bytes are counted again after so much change, or so many versions: about a minute.
const RECOUNT_BYTES: usize = BUDGET_BYTES / 128;
const RECOUNT_VERSIONS: u64 = 60_000_000;

/// The principal whose share includes what a permission names. All that has none shares one.
pub type Owners = Rc<dyn Fn(Permission<'_>) -> Option<String>>;

/// Estimated bytes, by budget.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage([usize; 3]);

/// The usage by owner at one time. It is counted only while a budget is exceeded, because that takes a scan.
pub(crate) struct Shares {
    by_owner: BTreeMap<Option<String>, Usage>,
    total: Usage,
    through: Version,
}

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

impl Shares {
    /// Returns `last` while that is recent enough, and `None` while no owner can be over its share.
    pub(super) fn update(
        last: Option<Rc<Self>>,
        state: &State,
        owners: &Owners,
    ) -> Option<Rc<Self>> {
        if state.usage.0.iter().all(|bytes| *bytes <= BUDGET_BYTES) {
            return None;
        }
        let is_recent = |last: &Rc<Self>| {
            last.total
                .0
                .iter()
                .zip(state.usage.0)
                .all(|(old, new)| old.abs_diff(new) < RECOUNT_BYTES)
                && state.through < last.through.plus(RECOUNT_VERSIONS)
        };
        last.filter(is_recent).or_else(|| Some(Rc::new(Self::count(state, owners))))
    }

    fn count(state: &State, owners: &Owners) -> Self {
        let mut shares =
            Self { by_owner: BTreeMap::new(), total: state.usage, through: state.through };
        macro_rules! add {
            ($($table:ident)*) => { $(shares.add(&state.$table, &state.catalog, owners);)* };
        }
        add!(topics starts codecs producers transactions);
        add!(groups offsets consumer_groups consumers group_configs);
        shares
    }

    fn add<R: Row>(&mut self, table: &Table<R>, catalog: &Catalog, owners: &Owners) {
        for (key, stored) in table {
            let owner = owner_of::<R>(key, catalog, owners);
            *self.by_owner.entry(owner).or_default().bytes_mut::<R>() += stored.bytes;
        }
    }

    pub(super) fn bytes<R: Row>(&self, owner: &Option<String>) -> usize {
        self.by_owner.get(owner).map_or(0, |usage| usage.bytes::<R>())
    }
}

/// Whether an owner of `own` may get no more of a budget of which `total` is used.
pub(crate) const fn exceeds_share(own: usize, total: usize, budget: usize) -> bool {
    own + total > 2 * budget
}

/// Each key begins with a name or a stream.
pub(super) fn owner_of<R: Row>(key: &R::Key, catalog: &Catalog, owners: &Owners) -> Option<String> {
    let key = encode(R::KIND, key);
    let name = || Some(postcard::take_from_bytes::<&str>(&key[1..]).ok()?.0);
    let topic = || {
        let name = catalog.name(StreamId(postcard::take_from_bytes(&key[1..]).ok()?.0))?;
        name.split('/').next()
    };
    owners(match R::KIND {
        BrokerRow::KIND => return None,
        TransactionRow::KIND => Permission::UseTransactionalId(name()?),
        ProducerRow::KIND => Permission::WriteTopic(topic()?),
        _ if budget::<R>() == budget::<GroupRow>() => Permission::UseGroup(name()?),
        _ => Permission::AdminTopic(topic()?),
    })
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

#[cfg(test)]
mod tests {
    use common::{Position, WallTime};

    use super::super::{Changes, Stored};
    use super::*;
    use crate::error::Kafka;

    #[test]
    fn offsets_that_fill_their_budget_do_not_stop_producers() {
        let mut state = State { stream: Some(StreamId(16)), ..Default::default() };
        *state.usage.bytes_mut::<OffsetRow>() = BUDGET_BYTES + 1;
        assert_eq!(state.usage.fullest(), ("groups and offsets", 100));
        let (mut changes, name) = (Changes::new(&state, false), "new".to_owned());
        let refused = changes.put(&state.groups, &name, &GroupRow::default()).unwrap_err();
        assert_eq!(refused.error, Kafka::PolicyViolation);
        changes.put(&state.producers, &(17, 1), &ProducerRow::default()).unwrap();
    }

    #[test]
    fn an_owner_that_fills_its_share_leaves_room_for_the_others() {
        let owners: Owners = Rc::new(|permission| match permission {
            Permission::UseGroup(name) => Some(name[..1].to_owned()),
            other => panic!("{other:?}"),
        });
        let mut state = State { stream: Some(StreamId(16)), ..Default::default() };
        let (mut shares, bytes) = (None, BUDGET_BYTES / 100);
        let counts = ["a", "b", "c"].map(|owner| {
            let names = (0..1000).map(|number| format!("{owner}{number}"));
            let admitted = names.take_while(|name| {
                shares = Shares::update(shares.take(), &state, &owners);
                let mut changes = Changes::new(&state, false);
                changes.owners = Some(owners.clone());
                changes.shares.clone_from(&shares);
                let (row, commit_time) = (GroupRow::default(), WallTime(1));
                let is_admitted = changes.put(&state.groups, name, &row).is_ok();
                if is_admitted {
                    let position = Position { version: Version(1), index: 0 };
                    state.groups.insert(name.clone(), Stored { row, position, commit_time, bytes });
                    *state.usage.bytes_mut::<GroupRow>() += bytes;
                }
                is_admitted
            });
            admitted.count()
        });
        assert_eq!(counts, [101, 50, 25]);
    }
}
