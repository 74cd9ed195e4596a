//! Checks that the files of a log belong together, and that none is missing.
//!
//! Checksums cannot show that a file was deleted, or replaced by an older copy. So each kind of file is
//! checked against the others:
//!
//! | missing or old | shown by |
//! |---|---|
//! | a segment before the last | a gap in the frame sequence that the manifest does not list as recycled |
//! | the last frames or segments | the witness in the file `witness` or in the meta |
//! | a segment from before a rebuild | a committed version that an epoch start in the meta drops |
//! | the meta | the meta generation in any other witness |
//! | the file `witness` | a manifest without the mark of a clean shutdown |

use core::ops::Range;

use common::disk::{DiskOp, File, PAGE_BYTES};
use common::{Cx, SegmentId, Sequence, WallTime};

use super::{Damage, Judged, Log, OpenOp, Opening, corrupt, unknown_format};
use crate::format::Flaw;
use crate::format::witness::Witness;

impl Opening {
    /// Decodes one page of the file `witness`, and keeps the newer record.
    pub(super) fn take_witness(&mut self, log: &Log, page: u64, bytes: &[u8]) -> Judged<()> {
        match Witness::decode(bytes) {
            Ok(witness) if witness.node != log.store.node() => {
                let detail =
                    format!("the directory is {}'s, this is {}", witness.node, log.store.node());
                Err(Damage { reason: "foreign_log", detail })
            }
            Ok(witness) => {
                let newest = &mut self.witness;
                *newest = (*newest).max(Some((witness, page)));
                Ok(())
            }
            Err(Flaw::Format { found }) => unknown_format(File::WITNESS, found),
            Err(_) => Ok(()),
        }
    }

    /// Checks that the meta is intact and not outdated. Runs after all headers and trailers are read, so that
    /// an unknown format is reported first.
    pub(super) fn judge_meta(&mut self, log: &mut Log) -> Judged<()> {
        let in_file = self.witness.map(|(witness, _)| witness).unwrap_or_default();
        self.meta_generation_min = self.meta_generation_min.max(in_file.meta_generation);
        let (needed, flaw) = (self.meta_generation_min, self.meta_flaw.take());
        let witness = &mut log.meta.manifest.witness;
        // The log must reach both witnesses. After a rebuild, the later one may have the lower end.
        *witness = Witness {
            sequence: witness.sequence.max(in_file.sequence),
            epoch: witness.epoch.max(in_file.epoch),
            version: if in_file.sequence > witness.sequence {
                in_file.version
            } else {
                witness.version
            },
            ..(*witness).max(in_file)
        };
        if let Some(flaw) = flaw {
            return corrupt(flaw);
        }
        let found = log.meta.persisted();
        if found < needed {
            return corrupt(format!(
                "the meta files are outdated: they have generation {found}, and other files need {needed}"
            ));
        }
        Ok(())
    }

    /// Checks that the frames in `gap`, which are missing before segment `id`, were recycled.
    pub(super) fn judge_gap(
        &mut self,
        log: &Log,
        id: SegmentId,
        gap: Range<Sequence>,
    ) -> Judged<()> {
        let is_recycled = if self.has_manifest {
            log.meta.manifest.is_recycled(gap.clone())
        } else {
            // Format 1 records only where a live segment ends before a gap.
            let before = log.store.segments().log.last_key_value();
            before.is_none_or(|(id, of)| of.live_streams == 0 || log.meta.end_of(*id).is_some())
        };
        if is_recycled {
            return Ok(());
        }
        let (first, last, after) =
            (gap.start, gap.end.minus_saturating(1), log.appender.tip().version);
        corrupt(format!(
            "frames {first} to {last} are missing before segment {id}, with the versions after {after}"
        ))
    }

    /// Checks, after all segments are read, that the log has not lost its end.
    pub(super) fn judge_end(&mut self, log: &mut Log) -> Judged<()> {
        let (witness, tip) = (log.meta.witness(), log.appender.tip());
        if tip.sequence < witness.sequence || tip.epoch < witness.epoch {
            return corrupt(format!(
                "the log was durable through {} (frame {}) and ends at {} (frame {})",
                witness.version, witness.sequence, tip.version, tip.sequence
            ));
        }
        if !self.has_manifest && log.appender.last() > tip.version {
            return corrupt(format!(
                "an epoch began at {} and the log ends at {}",
                log.appender.last(),
                tip.version
            ));
        }
        let is_clean = log.meta.clean_shutdown().is_some();
        if self.has_manifest && self.witness.is_none() && !is_clean {
            return corrupt(format!(
                "the file `witness` is missing or damaged, so versions after {} may be lost",
                tip.version
            ));
        }
        if witness.served_at == WallTime(0) {
            log.meta.note_served(tip.commit_time);
        }
        log.meta.witness_tip(&log.appender);
        log.meta.manifest.recycled = log.store.gaps(|_| true);
        Ok(())
    }

    /// Makes the newest witness page durable, before the other one is overwritten. Without an intact page,
    /// writes an empty witness.
    pub(super) fn sync_witness(&mut self, cx: &mut Cx<'_>, log: &mut Log) {
        let found = self.witness;
        let (witness, page) =
            found.unwrap_or((Witness { node: log.store.node(), ..Witness::default() }, 0));
        log.witness.restore(witness, page);
        let data = witness.pages(if found.is_some() { 1 } else { 2 }).into();
        let op =
            DiskOp::Write { file: File::WITNESS, offset: page * PAGE_BYTES, data, durable: true };
        self.ask(cx, log, OpenOp::Barrier, op);
    }
}
