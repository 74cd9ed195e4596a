//! I3, I7, I8: what is announced or acknowledged would survive a power cut, on every log server.
//!
//! White-box: at the moment of the announcement the simulated disk is asked. That finds an announcement
//! before its barrier without any crash.

use std::collections::{BTreeMap, BTreeSet};

use common::disk::{DiskOp, DiskRequest, File};
use common::{Endpoint, Epoch, NodeId, Note, Role, StreamId, Version};

use super::facts::Facts;
use super::frames::frames_in;
use super::{Judged, Probe, demand, violated};

#[derive(Clone, Copy, Debug)]
struct Place {
    file: File,
    offset: u64,
    bytes: u64,
}

#[derive(Clone, Debug, Default)]
struct Server {
    /// Where the newest frame of each version was written.
    frames: BTreeMap<Version, Place>,
    /// Segments that were recycled or compacted. Other oracles check that no needed data was dropped with
    /// them.
    recycled: BTreeSet<File>,
    /// Announced before the disk was damaged: the acknowledgement may still be on its way.
    proven_before_damage: Version,
    /// Accepted, and not yet seen to be durable.
    unproven: BTreeMap<Version, Epoch>,
    /// The untrimmed streams of those that are copies.
    copied: BTreeMap<Version, BTreeSet<StreamId>>,
    /// The newest announcement.
    announced: Version,
    announced_epoch: Epoch,
    /// The newest lock: its epoch, and what it said is durable.
    locked: Option<(Epoch, Version)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Durability {
    servers: BTreeMap<NodeId, Server>,
}

impl Durability {
    pub(super) fn forget_disk(&mut self, node: NodeId) {
        let server = self.servers.entry(node).or_default();
        server.proven_before_damage = server.proven_before_damage.max(server.announced);
        (server.announced, server.locked) = (Version::ZERO, None);
        server.unproven.clear();
    }

    /// A copy that was dropped for lack of space is not made again once all its blocks are trimmed or
    /// evicted.
    pub(super) fn forget_copies(&mut self, node: NodeId, stream: StreamId, through: Version) {
        let server = self.servers.entry(node).or_default();
        for (version, streams) in server.copied.range_mut(..=through) {
            if streams.remove(&stream) && streams.is_empty() {
                server.unproven.remove(version);
            }
        }
    }

    /// A log server gives a write to its disk.
    pub(super) fn wrote(&mut self, node: NodeId, request: &DiskRequest) {
        let DiskOp::Write { file, offset, data, .. } = &request.op else { return };
        let server = self.servers.entry(node).or_default();
        // The frames of history files have no epoch, and are no part of the log.
        for found in frames_in(&data.contiguous()).iter().filter(|of| of.epoch > Epoch::ZERO) {
            let place = Place { file: *file, offset: offset + found.offset, bytes: found.bytes };
            server.frames.insert(found.version, place);
        }
    }

    pub(super) fn note(
        &mut self,
        from: Endpoint,
        note: &Note,
        facts: &Facts,
        probe: &impl Probe,
    ) -> Judged {
        match note {
            Note::Copied { epoch, version, blocks } => {
                let server = self.servers.entry(from.node).or_default();
                server.unproven.insert(*version, *epoch);
                server.copied.insert(*version, blocks.iter().map(|block| block.0).collect());
                Ok(())
            }
            Note::Trimmed { stream, through, .. } => {
                self.forget_copies(from.node, *stream, *through);
                Ok(())
            }
            Note::Accepted { epoch, version, .. } => {
                self.servers.entry(from.node).or_default().unproven.insert(*version, *epoch);
                Ok(())
            }
            // What it had announced in epochs that are over no longer binds it: others have that, too.
            Note::CatchingUp { epoch, from: certain } => {
                let server = self.servers.entry(from.node).or_default();
                (server.announced_epoch, server.announced) = (*epoch, *certain);
                server.unproven.retain(|version, _| *version <= *certain);
                Ok(())
            }
            // It begins at RV: what it had above is nobody's.
            Note::RoleChanged { role: Role::LogServer, epoch, began: true } => {
                let server = self.servers.entry(from.node).or_default();
                if let Some(recovery_version) = facts.recovery_version(*epoch) {
                    server.unproven.retain(|version, _| *version <= recovery_version);
                }
                Ok(())
            }
            Note::Durable { epoch, version } => self.durable(from, *epoch, *version, probe),
            Note::Locked { epoch, durable } => self.locked(from, *epoch, *durable, probe),
            Note::Recycled { last_version, .. } | Note::Condensed { last_version } => {
                let server = self.servers.entry(from.node).or_default();
                let file = server.frames.get(last_version).map(|place| place.file);
                server.recycled.extend(file);
                Ok(())
            }
            Note::Opened { durable, .. } => self.opened(from, *durable, facts, probe),
            Note::Acknowledged { epoch, position, client, .. } if client.role == Role::Client => {
                self.acknowledged(*epoch, position.version, facts, probe)
            }
            _ => Ok(()),
        }
    }

    fn durable(
        &mut self,
        from: Endpoint,
        epoch: Epoch,
        version: Version,
        probe: &impl Probe,
    ) -> Judged {
        let server = self.servers.entry(from.node).or_default();
        if let Some((lock, durable)) = server.locked {
            demand!(
                "I8.announced",
                epoch >= lock || version <= durable,
                "{from:?} announces {version} of {epoch} after it answered the lock of {lock} with {durable}"
            );
        }
        demand!(
            "I7.backwards",
            epoch > server.announced_epoch || version >= server.announced,
            "{from:?} announced {} and now {version}",
            server.announced
        );
        (server.announced_epoch, server.announced) = (epoch, version);
        server.prove(from.node, version, "I7.durable", probe)
    }

    fn locked(
        &mut self,
        from: Endpoint,
        epoch: Epoch,
        durable: Version,
        probe: &impl Probe,
    ) -> Judged {
        let server = self.servers.entry(from.node).or_default();
        server.locked = Some((epoch, durable));
        server.prove(from.node, durable, "I8.durable", probe)
    }

    /// What was announced before must be found again, unless a later epoch began below it.
    fn opened(
        &mut self,
        from: Endpoint,
        durable: Version,
        facts: &Facts,
        probe: &impl Probe,
    ) -> Judged {
        let server = self.servers.entry(from.node).or_default();
        let dropped = facts.lowest_recovery_after(server.announced_epoch);
        let expect = server.announced.min(dropped);
        demand!(
            "O5.lost",
            durable >= expect,
            "{from:?} finds {durable}, but had announced {expect}"
        );
        server.unproven.retain(|version, _| *version <= durable);
        // Now, because compaction may move these frames before the next announcement.
        server.prove(from.node, durable, "I7.durable", probe)
    }

    fn acknowledged(
        &self,
        epoch: Epoch,
        version: Version,
        facts: &Facts,
        probe: &impl Probe,
    ) -> Judged {
        for node in facts.log_servers(epoch) {
            let durable = facts.durable(epoch, node);
            demand!(
                "I3.durable",
                durable >= version,
                "{version} of {epoch} is acknowledged, but {node} is durable up to {durable} only"
            );
            let server = self.servers.get(&node);
            let place = server.and_then(|server| server.frames.get(&version));
            let is_recycled = |file| server.is_some_and(|server| server.recycled.contains(&file));
            let survives = place.is_some_and(|place| {
                is_recycled(place.file)
                    || server.is_some_and(|server| version <= server.proven_before_damage)
                    || probe.would_survive(node, place.file, place.offset, place.bytes)
            });
            demand!(
                "I3.survives",
                survives,
                "{version} of {epoch} is acknowledged, but {node} has it at {place:?} and would lose it"
            );
        }
        Ok(())
    }
}

impl Server {
    /// Everything accepted up to `through` would survive now.
    fn prove(
        &mut self,
        node: NodeId,
        through: Version,
        rule: &'static str,
        probe: &impl Probe,
    ) -> Judged {
        while let Some((version, epoch)) = self.unproven.first_key_value() {
            if *version > through {
                break;
            }
            let place = self.frames.get(version);
            let survives = place.is_some_and(|place| {
                probe.would_survive(node, place.file, place.offset, place.bytes)
            });
            if !survives {
                violated!(
                    rule,
                    "{node} says that {through} is durable, but would lose {version} of {epoch} at {place:?}"
                );
            }
            self.copied.remove(version);
            self.unproven.pop_first();
        }
        Ok(())
    }
}
