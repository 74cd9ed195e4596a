//! The server-side assignors, which compute each member's target.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::rows::{ConsumerGroupRow, ConsumerRow, Partition};

/// Passes over the topics of a group whose members subscribe differently. Equal subscriptions need one.
const BALANCING_PASSES_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Assignor {
    /// Evens out the number of partitions, and moves as few as it can.
    Uniform,
    /// Gives a member the same range of each topic, for joins.
    Range,
}

/// Topics with their partition counts, by the indexes of their subscribers.
type Topics = BTreeMap<Vec<usize>, Vec<(u64, i32)>>;

impl Assignor {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|of| of.name() == name)
    }

    /// The one that most members ask for.
    pub(super) fn elect<'a>(members: impl Iterator<Item = &'a ConsumerRow>) -> Self {
        let votes = members.filter_map(|of| Self::from_name(of.subscription.assignor.as_ref()?));
        let lead: i32 = votes.map(|vote| if vote == Self::Range { 1 } else { -1 }).sum();
        if lead > 0 { Self::Range } else { Self::Uniform }
    }

    pub(super) fn assign(
        self,
        group: &ConsumerGroupRow,
        members: &mut BTreeMap<String, ConsumerRow>,
    ) {
        // A static member keeps its range under a new member id.
        let mut members = Vec::from_iter(members.values_mut());
        members.sort_by(|a, b| a.client.instance_id.cmp(&b.client.instance_id));
        let (mut subscribers, mut owners) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for (index, member) in members.iter_mut().enumerate() {
            owners.extend(core::mem::take(&mut member.target).into_iter().map(|of| (of, index)));
            for topic in member.subscription.topics().filter_map(|name| group.topics.get(name)) {
                subscribers.entry(*topic).or_default().push(index);
            }
        }
        let mut topics = Topics::new();
        subscribers
            .into_iter()
            .for_each(|(topic, indexes)| topics.entry(indexes).or_default().push(topic));
        let assigned = match self {
            Self::Uniform => uniform(&topics, &owners, members.len()),
            Self::Range => range(&topics),
        };
        assigned
            .into_iter()
            .for_each(|(index, partitions)| members[index].target.extend(partitions));
    }
}

fn range(topics: &Topics) -> Vec<(usize, Vec<Partition>)> {
    let mut assigned = Vec::new();
    for (subscribers, topics) in topics {
        for topic in topics {
            let mut rest = partitions(topic);
            for (served, member) in subscribers.iter().enumerate() {
                let count = rest.len().div_ceil(subscribers.len() - served);
                assigned.push((*member, rest.by_ref().take(count).collect()));
            }
        }
    }
    assigned
}

fn uniform(
    topics: &Topics,
    owners: &BTreeMap<Partition, usize>,
    member_count: usize,
) -> Vec<(usize, Vec<Partition>)> {
    let mut loads = vec![0; member_count];
    let mut pools = Vec::from_iter(topics.iter().map(|(subscribers, topics)| {
        let mut pool = Pool {
            held: subscribers.iter().map(|of| (*of, Vec::new())).collect(),
            free: Vec::new(),
        };
        for partition in topics.iter().flat_map(partitions) {
            match owners.get(&partition).filter(|owner| pool.held.contains_key(owner)) {
                Some(owner) => pool.give(*owner, partition, &mut loads),
                None => pool.free.push(partition),
            }
        }
        pool
    }));
    // Topics with few subscribers leave the least choice.
    pools.sort_by_key(|pool| pool.held.len());
    for _ in 0..BALANCING_PASSES_MAX {
        if pools.iter_mut().map(|pool| pool.balance(&mut loads)).sum::<usize>() == 0 {
            break;
        }
    }
    pools.into_iter().flat_map(|pool| pool.held).collect()
}

/// The partitions of the topics that have the same subscribers.
struct Pool {
    held: BTreeMap<usize, Vec<Partition>>,
    free: Vec<Partition>,
}

impl Pool {
    /// Gives the least loaded member a free partition, or one of the most loaded, while that helps. Returns
    /// the number of moves.
    fn balance(&mut self, loads: &mut [usize]) -> usize {
        let mut by_load = BTreeSet::from_iter(self.held.keys().map(|of| (loads[*of], *of)));
        let mut count = 0;
        while let Some((lowest, taker)) = by_load.pop_first() {
            let partition = self.free.pop().or_else(|| {
                let mut givers = by_load.range((lowest + 2, 0)..).rev();
                let (giver, partition) =
                    givers.find_map(|(_, of)| Some((*of, self.held.get_mut(of)?.pop()?)))?;
                by_load.remove(&(loads[giver], giver));
                loads[giver] -= 1;
                by_load.insert((loads[giver], giver));
                Some(partition)
            });
            let Some(partition) = partition else { break };
            self.give(taker, partition, loads);
            by_load.insert((loads[taker], taker));
            count += 1;
        }
        count
    }

    fn give(&mut self, member: usize, partition: Partition, loads: &mut [usize]) {
        self.held.entry(member).or_default().push(partition);
        loads[member] += 1;
    }
}

fn partitions(&(topic, count): &(u64, i32)) -> impl ExactSizeIterator<Item = Partition> {
    (0..count).map(move |index| (topic, index))
}
