//! Damage without exemptions: any page or file is flipped, zeroed, truncated, deleted or rolled back.
//!
//! Draws are weighted towards what a uniform choice would rarely hit: the last flush, the first bytes of each
//! kind of structure, and both meta slots at once.

use core::ops::Range;

use common::Prng;
use common::disk::{File, PAGE_BYTES};

use crate::disk::{Disk, Harm};

/// Earlier states of a disk that are kept for rollbacks.
const BACKUPS_MAX: usize = 4;
/// Segment header, frame, footer, index page, time index, trailer.
const MAGICS: [&[u8]; 6] = [b"MRSG", b"MRFR", b"MRFT", b"MRLF", b"MRTI", b"MRTR"];
const META_FILES: [File; 3] = [File::Meta(0), File::Meta(1), File::WITNESS];

/// What is known about one disk in order to damage it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Target {
    /// The pages of the last flush.
    pub(crate) last_flush: Option<(File, Range<u64>)>,
    backups: Vec<Disk>,
}

impl Target {
    /// Damages pages, which can happen under a running process. Returns the kind, if there was such a page.
    pub(crate) fn damage_pages(&self, disk: &mut Disk, prng: &mut Prng) -> Option<&'static str> {
        let (kind, pages) = match prng.below(9) {
            0..=2 => {
                let (file, pages) = self.last_flush.clone()?;
                ("bad_disk.last_flush", vec![(file, prng.between(pages.start, pages.end - 1))])
            }
            3 => ("bad_disk.both_meta_slots", vec![(File::Meta(0), 0), (File::Meta(1), 0)]),
            4 => {
                let file = any_file(disk, prng)?;
                let pages = [b"MRLF", b"MRFR"].map(|magic| page_with(disk, file, magic, prng));
                ("bad_disk.index_and_frame", vec![(file, pages[0]?), (file, pages[1]?)])
            }
            5 | 6 => {
                let (file, magic) = (any_file(disk, prng)?, *prng.pick(&MAGICS));
                let is_compacted = matches!(file, File::Condensed(_) | File::Recondensed(_));
                let kind = if is_compacted { "bad_disk.condensed" } else { "bad_disk.structure" };
                (kind, vec![(file, page_with(disk, file, magic, prng)?)])
            }
            which => {
                let file = any_file(disk, prng)?;
                let count = disk.length(file) / PAGE_BYTES;
                let first = prng.below(count.max(1));
                let end = if which == 7 { first + 1 } else { count };
                ("bad_disk.any_pages", (first..end).map(|page| (file, page)).collect())
            }
        };
        let harm = match prng.below(4) {
            0 => Harm::Flipped(prng.below(8 * 128) as u32),
            1 => Harm::Flipped(prng.next() as u32),
            2 => Harm::Replaced(None),
            _ => Harm::Unreadable,
        };
        let hit = pages.into_iter().filter(|(file, page)| disk.harm(*file, *page, harm.clone()));
        (hit.count() > 0).then_some(kind)
    }

    /// Damages whole files of a node that is down.
    pub(crate) fn damage_files(&self, disk: &mut Disk, prng: &mut Prng) -> Option<&'static str> {
        let file = any_file(disk, prng)?;
        let backup = self.backups.get(prng.below(self.backups.len().max(1) as u64) as usize);
        let (kind, files, from) = match prng.below(12) {
            0..=2 => ("bad_disk.deleted", vec![file], None),
            3 => ("bad_disk.emptied", disk.files(), None),
            4 => {
                disk.truncate(file, prng.below((disk.length(file) / PAGE_BYTES).max(1)));
                return Some("bad_disk.truncated");
            }
            5 | 6 => ("bad_disk.file_rolled_back", vec![any_file(backup?, prng)?], backup),
            7 => {
                let files = META_FILES[..prng.between(2, 3) as usize].to_vec();
                ("bad_disk.meta_rolled_back", files, Some(backup?))
            }
            8 => ("bad_disk.overwritten_by_backup", backup?.files(), backup),
            _ => ("bad_disk.rolled_back", [disk.files(), backup?.files()].concat(), backup),
        };
        files.into_iter().for_each(|file| disk.replace(file, from));
        Some(kind)
    }

    /// Keeps the disk as a power cut would leave it now. The first backup always stays.
    pub(crate) fn back_up(&mut self, disk: &Disk) {
        let mut backup = disk.clone();
        backup.crash(crate::disk::Crash::PowerCut);
        if self.backups.len() == BACKUPS_MAX {
            self.backups.remove(1);
        }
        self.backups.push(backup);
    }
}

fn any_file(disk: &Disk, prng: &mut Prng) -> Option<File> {
    let is_wanted: fn(&File) -> bool = match prng.below(4) {
        0 => |_| true,
        1 => |file| matches!(file, File::Condensed(_) | File::Recondensed(_)),
        _ => File::is_segment,
    };
    let wanted: Vec<File> = disk.files().into_iter().filter(is_wanted).collect();
    let files = if wanted.is_empty() { disk.files() } else { wanted };
    (!files.is_empty()).then(|| *prng.pick(&files))
}

fn page_with(disk: &Disk, file: File, magic: &[u8], prng: &mut Prng) -> Option<u64> {
    let has_magic = |page: &u64| {
        disk.peek(file, page * PAGE_BYTES, PAGE_BYTES).is_some_and(|page| page.starts_with(magic))
    };
    let pages: Vec<u64> = (0..disk.length(file) / PAGE_BYTES).filter(has_magic).collect();
    (!pages.is_empty()).then(|| *prng.pick(&pages))
}
