//! I1, I2: the pairs of an epoch form one chain from RV, and everyone takes each pair once, in order. I8: a
//! locked log server takes nothing of an older epoch. I6: a move of a share counts from a version that nobody
//! has yet, and every batch is cut by the last one below it.

use std::collections::{BTreeMap, BTreeSet};

use common::{Endpoint, Epoch, NodeId, Note, Version};

use super::facts::Facts;
use super::{Judged, demand, raise, violated};

#[derive(Clone, Debug, Default)]
pub(super) struct Chain {
    /// The pairs that were handed out: version to previous version.
    pairs: BTreeMap<Epoch, BTreeMap<Version, Version>>,
    sequencers: BTreeMap<Epoch, Endpoint>,
    /// From which versions on the resolvers' shares are others.
    moves: BTreeMap<Epoch, BTreeSet<Version>>,
    decided: BTreeMap<(Endpoint, Epoch), Version>,
    accepted: BTreeMap<(NodeId, Epoch), Version>,
    locked: BTreeMap<NodeId, Epoch>,
}

impl Chain {
    pub(super) fn note(&mut self, from: Endpoint, note: &Note, facts: &Facts) -> Judged {
        match note {
            Note::Assigned { epoch, previous, version, .. } => {
                self.assigned(from, *epoch, *previous, *version, facts)
            }
            Note::Decided { epoch, previous, version, .. } => {
                let at = self.decided.entry((from, *epoch)).or_insert(facts.begin(*epoch));
                demand!(
                    "I1.resolver",
                    *at == *previous,
                    "{from:?} of {epoch} stands at {at} and takes {previous} -> {version}"
                );
                *at = *version;
                self.is_pair("I1.resolver_pair", from, *epoch, *previous, *version)
            }
            Note::Accepted { epoch, previous, version, .. } => {
                let locked = self.locked.get(&from.node).copied().unwrap_or_default();
                demand!(
                    "I8.locked",
                    *epoch >= locked,
                    "{from:?} takes {version} of {epoch}, but is locked for {locked}"
                );
                let key = (from.node, *epoch);
                let at = self.accepted.entry(key).or_insert(facts.begin(*epoch));
                demand!(
                    "I1.log_server",
                    *at == *previous,
                    "{from:?} of {epoch} stands at {at} and takes {previous} -> {version}"
                );
                *at = *version;
                self.is_pair("I1.log_server_pair", from, *epoch, *previous, *version)
            }
            Note::ShareMoved { epoch, at } => {
                let last = self.pairs.get(epoch).and_then(|pairs| pairs.last_key_value());
                let last = last.map_or(Version::ZERO, |(last, _)| *last);
                demand!("I6.late", *at > last, "{epoch}: a move at {at}, {last} is handed out");
                self.moves.entry(*epoch).or_default().insert(*at);
                Ok(())
            }
            Note::CutByShares { epoch, version, moved_at } => {
                let moves = self.moves.entry(*epoch).or_default();
                let last = moves.range(..=*version).next_back().copied().unwrap_or_default();
                demand!(
                    "I6.cut",
                    *moved_at == last,
                    "{from:?} cuts {version} by the move at {moved_at}, the last one is at {last}"
                );
                Ok(())
            }
            Note::Locked { epoch, .. } => {
                raise(&mut self.locked, from.node, *epoch);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn forget_disk(&mut self, node: NodeId) {
        self.locked.remove(&node);
    }

    fn assigned(
        &mut self,
        from: Endpoint,
        epoch: Epoch,
        previous: Version,
        version: Version,
        facts: &Facts,
    ) -> Judged {
        let Some(beginning) = facts.beginning(epoch) else {
            violated!("I1.unknown_epoch", "{version} in {epoch}, which has no beginning");
        };
        let sequencer = *self.sequencers.entry(epoch).or_insert(from);
        demand!("I1.one_sequencer", sequencer == from, "{epoch}: {sequencer:?} and {from:?}");
        let last = self.pairs.get(&epoch).and_then(|pairs| pairs.last_key_value());
        match last {
            Some((last, _)) => {
                demand!(
                    "I1.chain",
                    *last == previous,
                    "{epoch}: {previous} -> {version} behind {last}"
                );
            }
            None => {
                let rv = beginning.recovery_version;
                demand!("I1.begin", previous == rv, "{epoch} begins with {previous}, RV is {rv}");
                let first = beginning.first_version;
                demand!(
                    "I5.first",
                    version >= first,
                    "{epoch} begins with {version}, RTV is {first}"
                );
                // A recovery that never reached the register may have begun with the same version. One that
                // was overtaken goes on for a while, and nothing comes of it.
                let highest = self.highest_before(epoch, facts);
                demand!(
                    "O9.reused",
                    version > highest,
                    "{epoch} begins with {version}, but {highest} was handed out"
                );
            }
        }
        demand!("I1.ascending", version > previous, "{epoch}: {previous} -> {version}");
        self.pairs.entry(epoch).or_default().insert(version, previous);
        Ok(())
    }

    /// The highest version of all older epochs that are in the register.
    fn highest_before(&self, epoch: Epoch, facts: &Facts) -> Version {
        let older = self.pairs.range(..epoch);
        let written = older.filter(|(older, _)| facts.is_written(**older));
        let last = written.filter_map(|(_, pairs)| pairs.last_key_value());
        last.map(|(version, _)| *version).max().unwrap_or_default()
    }

    fn is_pair(
        &self,
        rule: &'static str,
        from: Endpoint,
        epoch: Epoch,
        previous: Version,
        version: Version,
    ) -> Judged {
        let found = self.pairs.get(&epoch).and_then(|pairs| pairs.get(&version)).copied();
        if found == Some(previous) {
            return Ok(());
        }
        violated!(rule, "{from:?} takes {previous} -> {version} of {epoch}; handed out: {found:?}")
    }
}
