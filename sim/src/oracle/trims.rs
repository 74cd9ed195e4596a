//! I13: trims are persisted before data goes, never go back, never reach further than somebody asked, nor
//! above a cursor.

use std::collections::{BTreeMap, BTreeSet};

use common::{Endpoint, Epoch, NodeId, Note, Offset, Peer, StreamId, Version};

use super::facts::Facts;
use super::{Judged, demand, raise};
use crate::observe::Observation;

#[derive(Clone, Debug, Default)]
pub(super) struct Trims {
    asked: BTreeMap<StreamId, Version>,
    /// Each stream counts as asked in full, from when a log server first has it.
    pub(super) are_all_asked: bool,
    /// The cursors that exist for sure: how far each was asked to be advanced.
    cursors: BTreeMap<(StreamId, String), Version>,
    /// How far those were asked to be advanced that nobody has heard of yet.
    advanced: BTreeMap<(StreamId, String), Version>,
    /// What was asked to be dropped, for good.
    dropped: BTreeSet<(StreamId, String)>,
    /// What clients were told is persisted, by the epoch that they knew of.
    told: BTreeMap<(StreamId, Epoch), (Version, Offset)>,
    /// The same, when each description was asked for, of the epochs up to the asker's: a log server that is
    /// left behind answers those who are left behind with it.
    told_before: BTreeMap<(Peer, u64), BTreeMap<StreamId, (Version, Offset)>>,
    /// What log servers said that they have persisted.
    noted: BTreeMap<(NodeId, StreamId), (Version, Offset)>,
    /// What they can have persisted.
    persisted: BTreeMap<(NodeId, StreamId), Version>,
    /// The last version that each log server took.
    last: BTreeMap<NodeId, Version>,
    /// What each log server cut off before it caught up: above the first, up to the second.
    void: BTreeMap<NodeId, Vec<(Version, Version)>>,
}

impl Trims {
    /// Whether a log server has cut off what it had of the version.
    pub(super) fn is_void(&self, node: NodeId, version: Version) -> bool {
        let void = self.void.get(&node);
        void.is_some_and(|void| {
            void.iter().any(|(after, last)| (*after < version) && version <= *last)
        })
    }

    pub(super) fn forget_disk(&mut self, node: NodeId) {
        self.noted.retain(|(of, _), _| *of != node);
    }

    pub(super) fn allow_eviction(&mut self, node: NodeId, stream: StreamId, through: Version) {
        raise(&mut self.persisted, (node, stream), through);
    }

    /// Whether a block was neither trimmed nor evicted.
    pub(super) fn is_wanted(&self, node: NodeId, stream: StreamId, version: Version) -> bool {
        let trimmed = self.persisted.get(&(node, stream)).copied().unwrap_or_default();
        version > trimmed
    }

    pub(super) fn note(&mut self, from: Endpoint, note: &Note, facts: &Facts) -> Judged {
        match note {
            _ if !self.are_all_asked => {}
            Note::Accepted { blocks, .. } => {
                self.asked.extend(blocks.iter().map(|(stream, ..)| (*stream, Version::MAX)));
            }
            Note::Trimmed { stream, .. } => raise(&mut self.asked, *stream, Version::MAX),
            _ => {}
        }
        match note {
            // The stream has moved away; the run judges that by the register.
            Note::Trimmed { stream, through: Version::MAX, .. } => {
                // It may move here again, with another replica's trim, and its new blocks must then stay.
                let last = self.last.get(&from.node).copied().unwrap_or_default();
                raise(&mut self.persisted, (from.node, *stream), last);
                self.noted.remove(&(from.node, *stream));
                Ok(())
            }
            Note::Trimmed { stream, through, first_offset } if !stream.is_system() => {
                let asked = self.asked.get(stream).copied().unwrap_or_default();
                demand!(
                    "I13.asked",
                    *through <= asked,
                    "{from:?} trims {stream} to {through}, asked was {asked}"
                );
                self.judge_cursors(from, *stream, *through)?;
                let new = (*through, *first_offset);
                let old = self.noted.insert((from.node, *stream), new).unwrap_or_default();
                raise(&mut self.persisted, (from.node, *stream), *through);
                let forward = old.0 <= new.0 && old.1 <= new.1;
                demand!(
                    "I13.backwards",
                    forward,
                    "{from:?} trims {stream} from {old:?} to {new:?}"
                );
                Ok(())
            }
            Note::Accepted { version, .. } | Note::Copied { version, .. } => {
                self.last.insert(from.node, *version);
                Ok(())
            }
            // What it has above is copied anew, elsewhere on its disk.
            Note::CatchingUp { from: certain, .. } => {
                let last = self.last.insert(from.node, *certain).unwrap_or_default();
                self.void.entry(from.node).or_default().push((*certain, last));
                Ok(())
            }
            // A trim that a crash has interrupted may have become durable without a word.
            Note::Opened { .. } => {
                for (stream, asked) in &self.asked {
                    raise(&mut self.persisted, (from.node, *stream), *asked);
                }
                Ok(())
            }
            Note::Recycled { last_version, streams } => {
                for (stream, last) in streams.iter().filter(|(stream, _)| !stream.is_system()) {
                    let key = (from.node, *stream);
                    let trimmed = self.persisted.get(&key).copied().unwrap_or_default();
                    demand!(
                        "I13.recycled",
                        *last <= trimmed
                            || facts.is_rolled_back(*last)
                            || self.is_void(from.node, *last),
                        "{from:?} drops {last} of {stream}, trimmed to {trimmed}; \
                         the segment ends at {last_version}"
                    );
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn judge_cursors(&self, from: Endpoint, stream: StreamId, through: Version) -> Judged {
        let first = (stream, String::new());
        let of_stream = self.cursors.range(first..).take_while(|((at, _), _)| *at == stream);
        for ((_, name), place) in of_stream {
            demand!(
                "I13.cursor",
                through <= *place,
                "{from:?} trims {stream} to {through}, {name} was asked to be at {place}"
            );
        }
        Ok(())
    }

    pub(super) fn observe(&mut self, client: Peer, observation: &Observation) -> Judged {
        match observation {
            Observation::AskedTrim { stream, through } => {
                raise(&mut self.asked, *stream, *through);
            }
            Observation::CursorCreated { stream, name, through } => {
                let key = (*stream, name.clone());
                let trimmed = self.noted.iter().filter(|((_, of), _)| of == stream);
                let trimmed = trimmed.map(|(_, (through, _))| *through).max().unwrap_or_default();
                // Others may have known of it before the one who created it.
                let advanced = self.advanced.get(&key).copied().unwrap_or_default();
                demand!(
                    "I13.cursor",
                    trimmed <= advanced.max(*through),
                    "{name} of {stream} begins at {through}, trimmed is {trimmed}"
                );
                if !self.dropped.contains(&key) {
                    let place = self.cursors.entry(key).or_default();
                    *place = (*place).max(*through).max(advanced);
                }
            }
            Observation::AskedCursor { stream, name, through } => {
                let key = (*stream, name.clone());
                raise(&mut self.advanced, key.clone(), *through);
                if let Some(place) = self.cursors.get_mut(&key) {
                    *place = (*place).max(*through);
                }
            }
            Observation::AskedCursorDrop { stream, name } => {
                let key = (*stream, name.clone());
                self.cursors.remove(&key);
                self.dropped.insert(key);
            }
            Observation::GotTrim { epoch, stream, through, first_offset } => {
                let told = self.told.entry((*stream, *epoch)).or_default();
                *told = (told.0.max(*through), told.1.max(*first_offset));
            }
            Observation::AskedDescription { epoch, number } => {
                let mut before = BTreeMap::<StreamId, (Version, Offset)>::new();
                for ((stream, _), told) in self.told.iter().filter(|((_, at), _)| at <= epoch) {
                    let highest = before.entry(*stream).or_default();
                    *highest = (highest.0.max(told.0), highest.1.max(told.1));
                }
                self.told_before.insert((client, *number), before);
            }
            Observation::Described {
                number,
                stream,
                first_offset,
                next_offset,
                trimmed_through,
            } => {
                let told = self.told_before.get(&(client, *number));
                let told = told.and_then(|told| told.get(stream)).copied().unwrap_or_default();
                demand!(
                    "I13.forgotten",
                    *trimmed_through >= told.0,
                    "{stream} is trimmed to {trimmed_through}, but {told:?} was promised"
                );
                demand!(
                    "I13.offsets",
                    first_offset <= next_offset,
                    "{stream}: first {first_offset}, next {next_offset}"
                );
            }
            _ => {}
        }
        Ok(())
    }
}
