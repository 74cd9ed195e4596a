//! Locates structures in a data directory. The byte offsets are those of `docs/src/disk-format.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tests::{Frame, frames};

pub(crate) const PAGE_BYTES: usize = 4096;
const FRAME_HEADER_BYTES: usize = 128;
const BLOCK_ENTRY_BYTES: usize = 40;
const REGISTER_SLOT_BYTES: usize = 256 << 10;

/// A byte in a file.
pub(crate) struct Location {
    pub(crate) path: PathBuf,
    pub(crate) offset: usize,
}

impl Location {
    pub(crate) const fn start(path: PathBuf) -> Self {
        Self { path, offset: 0 }
    }

    pub(crate) fn plus(self, bytes: usize) -> Self {
        Self { offset: self.offset + bytes, ..self }
    }

    /// Rewrites the file; `change` gets its contents and the offset.
    pub(crate) fn edit(&self, change: impl FnOnce(&mut Vec<u8>, usize)) {
        let mut bytes = fs::read(&self.path).unwrap();
        change(&mut bytes, self.offset);
        fs::write(&self.path, bytes).unwrap();
    }
}

/// The frames of an intact log. A version selects its frame, or the segment that holds it.
pub(crate) struct Layout {
    directory: PathBuf,
    frames: Vec<Frame>,
}

impl Layout {
    pub(crate) fn read(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), frames: frames(directory) }
    }

    pub(crate) fn frame(&self, version: u64) -> &Frame {
        let frame = self.frames.iter().find(|frame| frame.version == version);
        frame.unwrap_or_else(|| panic!("no frame of v{version} in {}", self.directory.display()))
    }

    pub(crate) fn last_version(&self) -> u64 {
        self.frames.last().unwrap().version
    }

    pub(crate) fn header(&self, version: u64) -> Location {
        Location::start(segment_file(&self.directory, self.frame(version).segment).unwrap())
    }

    pub(crate) fn frame_head(&self, version: u64) -> Location {
        self.header(version).plus(self.frame(version).offset as usize)
    }

    /// A byte in the frame's last block.
    pub(crate) fn body(&self, version: u64) -> Location {
        self.header(version).plus(self.frame(version).end() as usize - 9)
    }

    pub(crate) fn footer(&self, version: u64) -> Location {
        let header = self.header(version);
        let bytes = fs::read(&header.path).unwrap();
        let trailer = &bytes[bytes.len() - PAGE_BYTES..];
        assert!(trailer.starts_with(b"MRTR"), "{} is not sealed", header.path.display());
        header.plus(little_endian(&trailer[32..40]))
    }

    /// The older meta slot and the newer one.
    pub(crate) fn meta_slots(&self) -> [Location; 2] {
        let mut slots = ["log/meta-0", "log/meta-1"].map(|name| self.directory.join(name));
        slots.sort_by_key(|slot| little_endian(&fs::read(slot).unwrap()[16..24]));
        slots.map(Location::start)
    }

    pub(crate) fn has_compacted_segment(&self) -> bool {
        self.frames.iter().any(|frame| is_compacted(&self.header(frame.version).path))
    }

    pub(crate) fn has_compressed_block(&self) -> bool {
        self.frames.iter().any(|frame| {
            let Location { path, offset } = self.frame_head(frame.version);
            let bytes = fs::read(path).unwrap();
            let (header, rest) = bytes[offset..].split_at(FRAME_HEADER_BYTES);
            let (table, mut bodies) =
                rest.split_at(little_endian(&header[36..40]) * BLOCK_ENTRY_BYTES);
            table.chunks(BLOCK_ENTRY_BYTES).any(|entry| {
                let body = bodies.split_off(..little_endian(&entry[28..32])).unwrap();
                body.starts_with(&[0xff, 0xff, 1, 0])
            })
        })
    }
}

/// The file of a segment; the uncondensed one for as long as it exists.
pub(crate) fn segment_file(directory: &Path, segment: u64) -> Option<PathBuf> {
    let path = |prefix| directory.join(format!("log/{prefix}-{segment:016x}"));
    ["segment", "recondensed", "condensed"].into_iter().map(path).find(|path| path.exists())
}

pub(crate) fn is_compacted(path: &Path) -> bool {
    path.file_name().unwrap().to_str().unwrap().contains("condensed-")
}

/// Whether this is a segment file with frames of its own, as opposed to a preallocated or recycled one.
pub(crate) fn holds_frames(path: &Path, bytes: &[u8]) -> bool {
    let name = path.file_name().unwrap().to_str().unwrap();
    let Some(id) = name.strip_prefix("segment-") else { return is_compacted(path) };
    let id = usize::from_str_radix(id, 16).unwrap();
    let mut pages = bytes.chunks_exact(PAGE_BYTES);
    pages.any(|page| page.starts_with(b"MRFR") && little_endian(&page[16..24]) == id)
}

pub(crate) fn newest_register_slot(path: PathBuf) -> Location {
    let bytes = fs::read(&path).unwrap();
    let revision = |slot: &usize| little_endian(&bytes[slot + 8..slot + 16]);
    Location { path, offset: [0, REGISTER_SLOT_BYTES].into_iter().max_by_key(revision).unwrap() }
}

/// The contents of every file at or under a path.
pub(crate) fn tree(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .flat_map(|entry| tree(&entry.unwrap().path()))
            .collect();
    }
    path.exists().then(|| (path.to_owned(), fs::read(path).unwrap())).into_iter().collect()
}

/// The files that were created, modified or removed since `before` was read by [`tree`].
pub(crate) fn changes(path: &Path, before: &BTreeMap<PathBuf, Vec<u8>>) -> Vec<PathBuf> {
    let after = tree(path);
    let created = after.keys().filter(|path| !before.contains_key(*path));
    before
        .keys()
        .filter(|path| before.get(*path) != after.get(*path))
        .chain(created)
        .cloned()
        .collect()
}

fn little_endian(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |number, byte| (number << 8) | usize::from(*byte))
}
