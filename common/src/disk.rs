//! The interface between a log server and its directory: disk requests and their completions.
//!
//! ```text
//! log server --DiskRequest--> driver thread (io_uring or plain files)   or   simulated disk
//!            <--DiskCompletion--
//! ```
//!
//! # Contract
//! 1. Offsets, lengths of reads and lengths of files are multiples of [`PAGE_BYTES`]. A write shorter than a
//!    multiple is padded with zeros by the disk.
//! 2. Writing requests of [`Lane::Log`] run one at a time, in submission order. So do those of
//!    [`Lane::Background`], but they may be slow and run concurrently with the log queue. Reads may overtake
//!    any request.
//! 3. A write with `durable: true` completes only when its data, and the metadata needed to find it, would
//!    survive a power failure. All earlier writes to the same file are then durable too (I7).
//! 4. `Create`, `Rename` and `Remove` are durable when they complete, including the directory. `Create`
//!    leaves a file that reads as zeros, with its space reserved. The driver decides whether to write the
//!    zeros.
//! 5. After a failed write or barrier the contents of the disk are unknown, so the role must halt.
//!    [`DiskError::Full`] from `Create` is the exception: nothing has changed. Other requests wait for space,
//!    and return that error only if the driver closes meanwhile.

use bytes::Bytes;
use thiserror::Error;

use crate::{Payload, SegmentId};

/// The unit of alignment and of tearing, in bytes.
pub const PAGE_BYTES: u64 = 4096;

/// `bytes` rounded up to whole pages.
#[must_use]
pub const fn padded(bytes: u64) -> u64 {
    bytes.div_ceil(PAGE_BYTES) * PAGE_BYTES
}

/// A file in a log directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum File {
    /// `segment-<id, 16 hex digits>`: a part of the log.
    Segment(SegmentId),
    /// `condensed-<id, 16 hex digits>`: replaces the segment of that id after compaction.
    Condensed(SegmentId),
    /// `recondensed-<id, 16 hex digits>`: likewise. Repeated compactions alternate between the two names.
    Recondensed(SegmentId),
    /// `spare-<number, 8 hex digits>`: new or recycled, ready to become a segment.
    Spare(u32),
    /// `meta-<0 or 1>`: one of the two alternating slots of the meta (locks, epochs and trims). Number 2 is
    /// [`File::WITNESS`].
    Meta(u8),
}

impl File {
    /// `witness`: a recent durable end of the log. Like the meta slots, it may grow by a write.
    pub const WITNESS: Self = Self::Meta(2);

    /// The name in the directory.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Self::Segment(id) => format!("segment-{:016x}", id.0),
            Self::Condensed(id) => format!("condensed-{:016x}", id.0),
            Self::Recondensed(id) => format!("recondensed-{:016x}", id.0),
            Self::Spare(number) => format!("spare-{number:08x}"),
            Self::WITNESS => "witness".to_owned(),
            Self::Meta(slot) => format!("meta-{slot}"),
        }
    }

    /// Whether it holds a part of the log.
    #[must_use]
    pub const fn is_segment(&self) -> bool {
        matches!(self, Self::Segment(_) | Self::Condensed(_) | Self::Recondensed(_))
    }

    /// Whether it is a history file. Those have the names of compacted segments.
    #[must_use]
    pub const fn is_history(&self) -> bool {
        matches!(self, Self::Condensed(id) | Self::Recondensed(id) if id.is_history())
    }

    /// The inverse of [`File::name`]; `None` for a foreign file.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let file = if let Some(id) = name.strip_prefix("segment-") {
            Self::Segment(SegmentId(u64::from_str_radix(id, 16).ok()?))
        } else if let Some(id) = name.strip_prefix("condensed-") {
            Self::Condensed(SegmentId(u64::from_str_radix(id, 16).ok()?))
        } else if let Some(id) = name.strip_prefix("recondensed-") {
            Self::Recondensed(SegmentId(u64::from_str_radix(id, 16).ok()?))
        } else if let Some(number) = name.strip_prefix("spare-") {
            Self::Spare(u32::from_str_radix(number, 16).ok()?)
        } else if name == "witness" {
            Self::WITNESS
        } else {
            Self::Meta(name.strip_prefix("meta-")?.parse().ok()?)
        };
        (file.name() == name).then_some(file)
    }
}

/// A log server's own number for a request to its disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DiskOpId(pub u64);

/// Which queue a request waits in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lane {
    /// On the commit path.
    Log,
    /// Off the commit path: preparing, sealing and recycling segments.
    Background,
}

/// A request to the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskRequest {
    /// Returned in the completion.
    pub id: DiskOpId,
    /// The queue.
    pub lane: Lane,
    /// The operation.
    pub op: DiskOp,
}

/// An operation on the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskOp {
    /// Lists the files and the free space. Result: [`DiskOutput::Listing`].
    List,
    /// Creates a file of `bytes` zeros, replacing a file of that name. Result: [`DiskOutput::Created`].
    Create {
        /// The file.
        file: File,
        /// Its length.
        bytes: u64,
    },
    /// Gives a file another name, replacing a file of that name. Result: [`DiskOutput::Done`].
    Rename {
        /// The old name.
        from: File,
        /// The new name.
        to: File,
    },
    /// Removes a file. It is slow on disks that discard, so it never uses the log queue. Result:
    /// [`DiskOutput::Done`].
    Remove {
        /// The file.
        file: File,
    },
    /// Reads; shorter at the end of the file. Result: [`DiskOutput::Data`].
    Read {
        /// The file.
        file: File,
        /// Where to start, a multiple of [`PAGE_BYTES`].
        offset: u64,
        /// How much, a multiple of [`PAGE_BYTES`].
        bytes: u64,
    },
    /// Overwrites part of an existing file; a meta file may grow by it. Result: [`DiskOutput::Done`].
    Write {
        /// The file.
        file: File,
        /// Where to start, a multiple of [`PAGE_BYTES`].
        offset: u64,
        /// The data; padded with zeros to whole pages.
        data: Payload,
        /// Whether to complete only after a barrier.
        durable: bool,
    },
}

/// The completion of a disk request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskCompletion {
    /// The request's number.
    pub id: DiskOpId,
    /// The result.
    pub result: Result<DiskOutput, DiskError>,
}

/// The result of a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskOutput {
    /// The files and their lengths in bytes, in the order of [`File`], and how many bytes may still be
    /// created.
    Listing {
        /// The files.
        files: Vec<(File, u64)>,
        /// Bytes that `Create` may still use.
        free_bytes: u64,
    },
    /// The file was created.
    Created {
        /// Bytes that `Create` may still use.
        free_bytes: u64,
    },
    /// The bytes that were read.
    Data(Bytes),
    /// Success without data.
    Done,
}

/// The error of a disk request.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum DiskError {
    /// No space for a new file; nothing has changed.
    #[error("the disk is full")]
    Full,
    /// No such file.
    #[error("no file {0:?}")]
    NotFound(File),
    /// Anything else. `detail` names the call and the operating system's error.
    #[error("disk error: {detail}")]
    Io {
        /// A readable explanation.
        detail: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_foreign_names_are_refused() {
        let id = SegmentId(0x1f);
        let parts = [File::Segment(id), File::Condensed(id), File::Recondensed(id)];
        for file in parts.into_iter().chain([File::Spare(3), File::Meta(1), File::WITNESS]) {
            assert_eq!(File::parse(&file.name()), Some(file));
        }
        for name in ["segment-1f", "spare-", "meta-x", "lost+found", "segment-000000000000001F"] {
            assert_eq!(File::parse(name), None, "{name}");
        }
    }
}
