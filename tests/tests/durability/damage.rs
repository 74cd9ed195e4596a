//! The kinds of file and the kinds of damage, and how to apply one to the other.

use std::fs;
use std::path::Path;

use tests::copy;

use crate::durability::deployment::{Deployment, remove};
use crate::durability::layout::{
    Layout, Location, PAGE_BYTES, changes, newest_register_slot, tree,
};
use crate::durability::template::Template;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    ActiveLastFlush,
    ActiveMiddle,
    ActiveFrameHead,
    ActiveHeader,
    ActiveSegment,
    SealedBody,
    SealedFrameHead,
    SealedFooter,
    SealedSegment,
    CompactedSegment,
    OlderMeta,
    NewerMeta,
    BothMetas,
    Witness,
    Identity,
    Register,
    LogDirectory,
    DataDirectory,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Damage {
    /// One bit of the target byte is flipped.
    Flipped,
    /// Its page is zeroed.
    Zeroed,
    /// Its page and all later ones are zeroed.
    ZeroedToEnd,
    /// The file ends before that byte.
    Truncated,
    Deleted,
    /// Replaced by a snapshot of the running node, as if the disk had dropped later writes.
    RolledBack,
    /// Replaced by a backup from before the last start, so from an earlier epoch.
    Restored,
}

/// The damage that applies to each target. Whole-file damage to a segment is listed once, not for each part.
pub(crate) const KINDS: &[(Target, &[Damage])] = {
    use Damage::{Deleted, Flipped, Restored, RolledBack, Truncated, Zeroed, ZeroedToEnd};
    const PART: &[Damage] = &[Flipped, Zeroed, Truncated];
    const FILE: &[Damage] = &[Flipped, Zeroed, Truncated, Deleted, RolledBack, Restored];
    const WRITTEN_AT_START: &[Damage] = &[Flipped, Zeroed, Truncated, Deleted, Restored];
    &[
        (Target::ActiveLastFlush, PART),
        (Target::ActiveMiddle, &[Flipped, Zeroed, Truncated, ZeroedToEnd]),
        (Target::ActiveFrameHead, PART),
        (Target::ActiveHeader, PART),
        (Target::ActiveSegment, &[Deleted, RolledBack]),
        (Target::SealedBody, PART),
        (Target::SealedFrameHead, PART),
        (Target::SealedFooter, PART),
        (Target::SealedSegment, &[Deleted, RolledBack]),
        (Target::CompactedSegment, &[Flipped, Zeroed, Truncated, Deleted, RolledBack]),
        (Target::OlderMeta, FILE),
        (Target::NewerMeta, FILE),
        (Target::BothMetas, FILE),
        (Target::Witness, FILE),
        (Target::Identity, WRITTEN_AT_START),
        (Target::Register, WRITTEN_AT_START),
        (Target::LogDirectory, &[Deleted, RolledBack, Restored]),
        (Target::DataDirectory, &[Deleted, RolledBack, Restored]),
    ]
};

/// Damages a stopped copy of the template.
pub(crate) fn apply(template: &Template, nodes: &mut Deployment, target: Target, damage: Damage) {
    let earlier = match (damage, target) {
        (Damage::Restored, _) => &template.backup,
        (_, Target::CompactedSegment) => &template.compacted.data,
        (_, Target::SealedSegment) => &template.sealed.data,
        _ => &template.active.data,
    };
    for location in locate(template, nodes, target) {
        let path = &location.path;
        let name = path.strip_prefix(nodes.root()).unwrap();
        assert!(path.exists(), "the node did not write {}", name.display());
        let before = tree(path);
        let page = location.offset / PAGE_BYTES * PAGE_BYTES;
        match damage {
            Damage::Flipped => location.edit(|bytes, at| bytes[at] ^= 0x10),
            Damage::Zeroed => location.edit(|bytes, _| {
                let end = bytes.len().min(page + PAGE_BYTES);
                bytes[page..end].fill(0);
            }),
            Damage::ZeroedToEnd => location.edit(|bytes, _| bytes[page..].fill(0)),
            Damage::Truncated => location.edit(Vec::truncate),
            Damage::Deleted => remove(path),
            Damage::RolledBack | Damage::Restored => replace(name, earlier.path(), nodes.root()),
        }
        assert!(!changes(path, &before).is_empty(), "the damage left {} intact", name.display());
    }
    if matches!((target, damage), (Target::Register, Damage::Restored)) {
        nodes.record_addresses();
    }
}

fn locate(template: &Template, nodes: &Deployment, target: Target) -> Vec<Location> {
    /// An offset past the magic number, checksum and format, and within every structure of the log.
    const FIELD: usize = 24;
    let directory = nodes.directory(template.victim);
    let layout = Layout::read(&directory);
    let file = |name| Location::start(directory.join(name));
    let (active, sealed) = (template.active.version, template.sealed.version);
    let [older, newer] = layout.meta_slots().map(|slot| slot.plus(FIELD));
    vec![match target {
        Target::ActiveLastFlush => layout.body(template.model.last_version()),
        Target::ActiveMiddle | Target::ActiveSegment => layout.body(active),
        Target::ActiveFrameHead => layout.frame_head(active).plus(FIELD),
        Target::ActiveHeader => layout.header(active).plus(FIELD),
        Target::SealedBody | Target::SealedSegment => layout.body(sealed),
        Target::SealedFrameHead => layout.frame_head(sealed).plus(FIELD),
        Target::SealedFooter => layout.footer(sealed).plus(FIELD),
        Target::CompactedSegment => layout.body(template.compacted.version),
        Target::OlderMeta => older,
        Target::NewerMeta => newer,
        Target::BothMetas => return vec![older, newer],
        Target::Witness => file("log/witness").plus(FIELD),
        // The last digit of the node id.
        Target::Identity => file("identity").plus("millrace 1\nnode ".len() + 15),
        Target::Register => newest_register_slot(nodes.register()).plus(40),
        Target::LogDirectory => file("log"),
        Target::DataDirectory => Location::start(directory.clone()),
    }]
}

/// Replaces the file or directory `name` under `root` with its copy under `earlier`.
fn replace(name: &Path, earlier: &Path, root: &Path) {
    remove(&root.join(name));
    // The earlier copy of a condensed segment is the original segment.
    let name =
        name.to_str().unwrap().replace("recondensed", "segment").replace("condensed", "segment");
    let (from, to) = (earlier.join(&name), root.join(&name));
    if from.is_dir() {
        copy(&from, &to);
    } else {
        fs::copy(from, to).unwrap();
    }
}
