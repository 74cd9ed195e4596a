//! Groups and their lag, for the CLI and for metrics.

use std::collections::BTreeMap;
use std::rc::Rc;

use client::handle::SessionHandle;
use common::{Knobs, Offset, StreamId};
use serde::Serialize;

use crate::error::Failure;
use crate::fetch::Ranges;
use crate::groups::ResumePoint;
use crate::offset_map::OffsetMap;
use crate::state::{CatalogSource, READ_TIMEOUT, Store};
use crate::{Gateway, Runtime};

/// A consumer group. Its name and protocol type come from clients: escape them for display.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct GroupReport {
    /// The group id.
    pub group: String,
    /// Kafka's name of its state.
    pub state: &'static str,
    /// `consumer` or `connect`, for example; empty if it never had members.
    pub protocol_type: String,
    /// The current generation.
    pub generation: i32,
    /// The number of members.
    pub members: usize,
    /// Those in which it has a committed offset or is refused, by topic and partition.
    pub partitions: Vec<PartitionLag>,
}

/// A group's progress in one partition.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PartitionLag {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The committed offset, or -1 if the group is refused without one.
    pub offset: i64,
    /// The high watermark.
    pub end_offset: u64,
    /// The offsets that the group has yet to read.
    pub lag: u64,
    /// Whether the partition is a table that was replaced or restored, so that the group must start over.
    #[serde(rename = "refused")]
    pub is_refused: bool,
}

/// Follows the groups' committed offsets. Needs no running gateway, and commits nothing.
pub struct GroupOffsets(Rc<Store>);

impl GroupOffsets {
    /// Reads nothing yet.
    #[must_use]
    pub fn new(session: SessionHandle, runtime: Rc<dyn Runtime>) -> Self {
        Self(Store::new(session, runtime))
    }

    /// See [`Gateway::set_catalog_source`].
    #[doc(hidden)]
    pub fn set_catalog_source(&self, source: CatalogSource) {
        self.0.catalog_source.get_or_init(|| source);
    }

    /// The lowest committed offset of each stream that has one, as an offset of the stream.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn lowest(&self) -> Result<BTreeMap<StreamId, Offset>, Failure> {
        self.0.refresh().await?;
        let mut lowest = BTreeMap::new();
        let state = self.0.state();
        for ((_, stream), stored) in &state.offsets {
            let stream = StreamId(*stream);
            let committed = state.resume_offset(stream, stored);
            if let Some(offset) = OffsetMap::of(&state.catalog, stream).locate(committed) {
                let known = lowest.entry(stream).or_insert(offset);
                *known = offset.min(*known);
            }
        }
        Ok(lowest)
    }
}

/// All groups, read from the cluster. Needs no running gateway, and commits nothing.
///
/// # Errors
/// If the cluster does not respond.
pub async fn groups(
    session: SessionHandle,
    runtime: Rc<dyn Runtime>,
) -> Result<Vec<GroupReport>, Failure> {
    let store = Store::new(session, runtime);
    store.load_first().await?;
    report(&store, &Ranges::new(store.clone(), &Knobs::default(), READ_TIMEOUT), |_| true).await
}

impl GroupReport {
    /// The sum over its partitions.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.lag).sum()
    }
}

impl Gateway {
    /// The groups that this gateway coordinates.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn coordinated_groups(&self) -> Result<Vec<GroupReport>, Failure> {
        report(&self.store, &self.ranges, |group| self.coordinates(group)).await
    }

    /// The number of live gateways.
    #[must_use]
    pub fn broker_count(&self) -> usize {
        self.brokers().0.len()
    }

    /// An estimate of the memory that topics, producers, groups and offsets take.
    #[must_use]
    pub fn state_bytes(&self) -> usize {
        self.store.state().usage.total_bytes()
    }

    /// The name of the state's fullest budget, and the percentage of it that is used.
    #[doc(hidden)]
    #[must_use]
    pub fn fullest_budget(&self) -> (&'static str, u64) {
        self.store.state().usage.fullest()
    }
}

async fn report(
    store: &Rc<Store>,
    ranges: &Rc<Ranges>,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<GroupReport>, Failure> {
    store.refresh().await?;
    let names = Vec::from_iter(store.state().groups.keys().filter(|name| is_wanted(name)).cloned());
    let successors = store.successors(&Vec::from_iter(names.iter().map(String::as_str))).await?;
    let groups = Vec::from_iter(names.into_iter().map(|name| {
        let resumes = store.state().resume_points(&name, &successors);
        (name, resumes)
    }));
    let streams = groups.iter().flat_map(|(_, resumes)| resumes.keys().copied());
    let round = ranges.of_streams(streams).await?;
    let state = store.state();
    let lag = |(stream, ResumePoint { offset, is_refused })| {
        let (topic, partition) = state.partition_of(stream)?;
        let range = round.get(&stream)?.as_ref().ok()?;
        // A refused consumer may commit its old offset again.
        let is_refused = is_refused || state.check_not_reset(range, offset).is_err();
        let next = match is_refused {
            true => range.start,
            false => range.offsets.locate(offset).unwrap_or_default(),
        };
        Some(PartitionLag {
            topic: topic.to_owned(),
            partition,
            offset,
            end_offset: range.offsets.position(range.end) as u64,
            lag: range.end.0.saturating_sub(next.0),
            is_refused,
        })
    };
    let groups = groups.into_iter().filter_map(|(name, resumes)| {
        let group = &state.groups.get(&name)?.row;
        let mut partitions = Vec::from_iter(resumes.into_iter().filter_map(lag));
        partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        Some(GroupReport {
            state: state.group_state(&name, group),
            protocol_type: group.protocol_type.clone(),
            generation: group.generation,
            members: group.members.len() + state.consumers_of(&name).count(),
            partitions,
            group: name,
        })
    });
    Ok(groups.collect())
}
