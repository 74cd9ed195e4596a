//! The manifest of one backup: JSON, wrapped with the SHA-256 of its text.

use std::collections::{BTreeMap, BTreeSet};

use archive::internal::is_expiring;
use bytes::Bytes;
use common::{StreamId, Version};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{Error, ErrorKind, Result, Target};

/// The format of data objects, and of a manifest without zstd blocks.
pub(crate) const FORMAT: u32 = 1;
/// The format of a manifest whose objects have zstd blocks. 0.2.0 would restore them, and fail to read them.
const ZSTD_FORMAT: u32 = 2;
/// The format of a base, of progress, and of a manifest with objects of earlier attempts.
pub(crate) const BASE_FORMAT: u32 = 3;
/// The format of a manifest whose objects have Kafka's batches, which 0.3.0 cannot read.
const KAFKA_FORMAT: u32 = 4;
const LATEST_FORMAT: u32 = KAFKA_FORMAT;
/// Enough for about a million streams, or 30 TB in one backup.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// Versions, offsets, epochs and stream ids stay below this, so that sums cannot overflow.
pub(crate) const NUMBER_LIMIT: u64 = 1 << 62;
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const DATA: &str = "data";
/// Apart, because a concurrent backup deletes the folders in [`DATA`] that it does not know.
pub(crate) const BASE_DATA: &str = "bases";

/// What one backup adds to the chain.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) format: u32,
    /// Counts from 1.
    pub number: u64,
    /// The hash of the previous manifest; empty in the first.
    pub(crate) previous: String,
    /// Random, so that concurrent backups write different objects.
    pub(crate) attempt: u64,
    /// The version of the previous backup.
    pub after: u64,
    /// The version at which this backup is consistent.
    pub version: u64,
    /// When that version was read, in microseconds since 1970.
    pub time_us: u64,
    pub(crate) epoch: u64,
    /// How many restores the cluster's history has.
    pub(crate) restores: u64,
    /// Above the id of every stream.
    pub(crate) next_stream: u64,
    /// Records that were copied, without those of system streams.
    pub records: u64,
    /// Every stream that has had a record, by id.
    pub(crate) streams: BTreeMap<u64, Stream>,
    /// Records that were trimmed before they could be copied.
    pub gaps: Vec<Gap>,
    pub(crate) objects: Vec<Object>,
    /// In a base, which has all backups through its number: the hash of that backup's manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaces: Option<String>,
    /// In the progress of an unfinished backup: everything through here is copied or in a gap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) position: Option<u64>,
}

/// A stream at the backup's version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Stream {
    pub(crate) name: String,
    pub(crate) trimmed_through: u64,
    pub(crate) first_offset: u64,
    pub(crate) next_offset: u64,
    /// Of the last block, if that is not trimmed.
    pub(crate) last_version: u64,
}

/// Records of one stream that no backup has.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gap {
    /// The stream's id.
    pub stream: u64,
    /// Their versions are above this one.
    pub after: u64,
    /// Their versions are at most this one.
    pub through: u64,
    /// The first missing offset.
    pub start_offset: u64,
    /// The offset after the last missing one.
    pub end_offset: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) bytes: u64,
    pub(crate) crc32c: u32,
    pub(crate) first_version: u64,
    /// Set if an earlier attempt has written it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attempt: Option<u64>,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    sha256: &'a str,
    #[serde(borrow)]
    manifest: &'a RawValue,
}

#[derive(Deserialize)]
struct Format {
    format: u32,
}

impl Manifest {
    /// Raises the format, so that a release which cannot read this block refuses the backup.
    pub(crate) fn require_codec_of(&mut self, body: &[u8]) {
        if common::internal::has_kafka_batches(body) {
            self.format = self.format.max(KAFKA_FORMAT);
        } else if common::packed::is_zstd(body) {
            self.format = self.format.max(ZSTD_FORMAT);
        }
    }

    /// The size of the data objects.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.objects.iter().map(|object| object.bytes).fold(0, u64::saturating_add)
    }

    /// The part of [`Manifest::bytes`] that interrupted attempts had uploaded.
    #[must_use]
    pub fn resumed_bytes(&self) -> u64 {
        self.objects
            .iter()
            .filter(|object| object.attempt.is_some())
            .map(|object| object.bytes)
            .fold(0, u64::saturating_add)
    }

    /// Whether a prune has merged the earlier backups into this one.
    #[must_use]
    pub const fn is_base(&self) -> bool {
        self.replaces.is_some()
    }

    /// The gaps, except those of idempotency ids and audit records, which expire anyway.
    pub fn record_gaps(&self) -> impl Iterator<Item = &Gap> {
        self.gaps.iter().filter(|gap| !is_expiring(StreamId(gap.stream)))
    }

    /// Every version after [`Manifest::after`] and through this one can be restored exactly, as can
    /// [`Manifest::version`].
    #[must_use]
    pub fn complete_through(&self) -> Version {
        if self.is_base() {
            return Version(self.after);
        }
        Version(self.record_gaps().map(|gap| gap.after).min().unwrap_or(self.version))
    }

    /// The name of a stream that has had a record.
    #[must_use]
    pub fn stream_name(&self, stream: u64) -> &str {
        self.streams.get(&stream).map_or("", |stream| &stream.name)
    }

    /// The records that user streams had at this backup's version.
    #[doc(hidden)]
    #[must_use]
    pub fn retained_records(&self) -> u64 {
        let streams = self.streams.iter().filter(|(id, _)| !StreamId(**id).is_system());
        let counts =
            streams.map(|(_, stream)| stream.next_offset.saturating_sub(stream.first_offset));
        counts.fold(0, u64::saturating_add)
    }

    pub(crate) fn name(number: u64) -> String {
        format!("{MANIFESTS}/{number:010}.json")
    }

    pub(crate) fn base_name(number: u64) -> String {
        format!("{MANIFESTS}/{number:010}.base.json")
    }

    pub(crate) fn own_name(&self) -> String {
        if self.is_base() { Self::base_name(self.number) } else { Self::name(self.number) }
    }

    /// The inverse of [`Manifest::name`] and [`Manifest::base_name`].
    pub(crate) fn number_of(name: &str) -> Option<u64> {
        let number = name.rsplit_once('/')?.1.split_once('.')?.0.parse().ok()?;
        (Self::name(number) == name || Self::base_name(number) == name).then_some(number)
    }

    /// Of its own attempt.
    pub(crate) fn folder(&self) -> String {
        self.folder_of(None)
    }

    /// Those that have its objects.
    pub(crate) fn folders(&self) -> BTreeSet<String> {
        self.objects.iter().map(|object| self.folder_of(object.attempt)).collect()
    }

    /// The backup number in the name of a [`Manifest::folder`].
    pub(crate) fn number_of_folder(name: &str) -> Option<u64> {
        let (parent, rest) = name.split_once('/')?;
        let (number, attempt) = rest.split_once('-')?;
        let (number, attempt) = (number.parse().ok()?, u64::from_str_radix(attempt, 16).ok()?);
        (folder(parent, number, attempt) == name).then_some(number)
    }

    /// Also of an object that is not listed yet.
    pub(crate) fn object_name(&self, index: usize) -> String {
        format!("{}/{index:08}", self.folder_of(self.objects.get(index).and_then(|of| of.attempt)))
    }

    pub(crate) fn has_object(&self, name: &str) -> bool {
        let index = name.rsplit_once('/').and_then(|(_, index)| index.parse().ok());
        index.is_some_and(|index| index < self.objects.len() && self.object_name(index) == name)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let text = serde_json::to_string(self).expect("numbers and strings serialize");
        format!("{{\"sha256\":\"{}\",\"manifest\":{text}}}\n", sha256(&text)).into()
    }

    /// Returns the manifest and its hash.
    pub(crate) async fn read(target: &Target, name: &str) -> Result<(Self, String)> {
        Self::decode(&target.locate(name), &target.read(name, MANIFEST_BYTES_MAX).await?)
    }

    fn decode(object: &str, bytes: &[u8]) -> Result<(Self, String)> {
        let damaged = |error| Error::damaged(object, error);
        let envelope: Envelope<'_> = serde_json::from_slice(without_bom(bytes)).map_err(damaged)?;
        let (text, hash) = (envelope.manifest.get(), sha256(envelope.manifest.get()));
        if hash != envelope.sha256 {
            return Err(Error::damaged(object, "the content does not match its SHA-256"));
        }
        let Format { format } = serde_json::from_str(text).map_err(damaged)?;
        if !(FORMAT..=LATEST_FORMAT).contains(&format) {
            let what = format!(
                "{object} has format {format}; this build reads formats {FORMAT} to {LATEST_FORMAT}"
            );
            return Err(ErrorKind::UnknownFormat.with(what));
        }
        let manifest: Self = serde_json::from_str(text).map_err(damaged)?;
        if !manifest.is_in_range() {
            return Err(Error::damaged(object, "a version, offset or epoch is out of range"));
        }
        Ok((manifest, hash))
    }

    fn folder_of(&self, attempt: Option<u64>) -> String {
        let parent = if self.is_base() { BASE_DATA } else { DATA };
        folder(parent, self.number, attempt.unwrap_or(self.attempt))
    }

    fn is_in_range(&self) -> bool {
        let fits = |stream: &Stream| {
            stream.trimmed_through <= self.version
                && stream.first_offset <= stream.next_offset
                && stream.next_offset < NUMBER_LIMIT
        };
        self.after <= self.version
            && self.version.max(self.epoch) < NUMBER_LIMIT
            && self.streams.values().all(fits)
    }
}

/// An editor may have added one.
pub(crate) fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

fn folder(parent: &str, number: u64, attempt: u64) -> String {
    format!("{parent}/{number:010}-{attempt:016x}")
}

fn sha256(text: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
