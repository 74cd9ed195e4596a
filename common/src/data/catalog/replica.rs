//! The catalog as of a version, and the excerpts of it that lookups return.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::streams::{Map, Stream, Streams};
use super::{
    COMPANION_PREFIXES, Catalog, EXPIRY_PREFIX, Entry, Fork, Kind, SNAPSHOT_PREFIX, TTL_PREFIX,
    companion_names, last_cursor, owner_of, reused_offsets,
};
use crate::message::catalog::{CatalogExcerpt, ExcerptFork, ExcerptStream, ReadCatalog, Selector};
use crate::packed::Compression;
use crate::record::Record;
use crate::{Code, Refusal, RequestId, StreamId, Version};

/// A client may choose any id. Once the highest is taken, the unused lower ones are needed again.
const FORGOTTEN_ID_MAX: StreamId = StreamId(1 << 56);

/// Even with every character of its schemas escaped, an excerpt fits a frame.
const EXCERPT_BYTES_MAX: usize = 8 << 20;

/// A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct CatalogReplica {
    /// The streams.
    pub catalog: Catalog,
    /// It has every change through this version.
    pub through: Version,
    pub(super) deleted_at: Map<StreamId, Version>,
    /// The inverse of `deleted_at`.
    pub(super) deletions: Map<(Version, StreamId), ()>,
    /// The latest deletion that it has forgotten.
    pub(super) forgotten_through: Version,
}

impl core::ops::Deref for CatalogReplica {
    type Target = Catalog;

    fn deref(&self) -> &Catalog {
        &self.catalog
    }
}

impl CatalogReplica {
    /// Applies a committed record of `version`, and returns it decoded.
    pub fn apply(&mut self, version: Version, record: &Record) -> Result<Entry, Refusal> {
        let entry = Entry::from_record(record)?;
        // A salvage may have lost the deletion of a name's earlier stream.
        let replaced = entry.reused_name().and_then(|name| self.catalog.find(name));
        self.catalog.apply_entry(&entry, record)?;
        let deleted = if entry.is_deletion() { Some(entry.stream) } else { replaced };
        if let Some(id) =
            deleted.filter(|id| !self.catalog.contains(*id) && self.deleted_at(*id).is_none())
        {
            self.deleted_at.insert_cow(id, version);
            self.deletions.insert_cow((version, id), ());
        }
        Ok(entry)
    }

    /// Keeps only the hashes of the keys of all but the latest `kept_max` deleted streams.
    pub fn forget_deleted(&mut self, kept_max: usize) {
        let may_run_out = || self.catalog.streams.last_id() >= Some(FORGOTTEN_ID_MAX);
        if self.deletions.len() <= kept_max || may_run_out() {
            return;
        }
        while self.deletions.len() > kept_max {
            let (version, id) = *self.deletions.into_iter().next().expect("there are some").0;
            self.deletions.remove_cow(&(version, id));
            self.deleted_at.remove_cow(&id);
            self.forgotten_through = version;
            let stream = self.catalog.streams.forget(id).expect("it was deleted");
            self.catalog.forgotten.add(id, stream.key());
        }
    }

    /// The version that deleted a stream.
    #[must_use]
    pub fn deleted_at(&self, stream: StreamId) -> Option<Version> {
        self.deleted_at.get(&stream).copied()
    }

    /// The version that deleted a table whose name another stream has now.
    #[must_use]
    pub fn replaced_at(&self, table: StreamId) -> Option<Version> {
        let name =
            self.deleted_name(table).filter(|_| self.deleted_kind(table) == Some(Kind::Table))?;
        self.find(name).and(self.deleted_at(table))
    }

    /// The stream that had `name` at `version`, given that one had.
    #[must_use]
    pub fn find_at(&self, name: &str, version: Version) -> Option<StreamId> {
        let former = self.catalog.streams.deleted_named(name).rev();
        let outlasting = former.take_while(|id| self.deleted_at(*id) > Some(version));
        outlasting.last().or_else(|| self.catalog.find(name))
    }

    /// The response to `read`. Fails if it selects over `streams_max` streams, or needs forgotten names.
    pub fn excerpt(
        &self,
        read: &ReadCatalog,
        streams_max: usize,
    ) -> Result<CatalogExcerpt, Refusal> {
        let catalog = &self.catalog;
        if read.selectors.iter().any(|selector| selector.needs_forgotten(self)) {
            let detail = format!(
                "the streams that were deleted through {} are forgotten",
                self.forgotten_through
            );
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        let selected = read.selectors.iter().flat_map(|selector| selector.select(self));
        let mut ids = BTreeSet::new();
        for (count, id) in selected.enumerate() {
            let mut next = Some(id);
            while let Some(id) = next
                && (catalog.streams.any(id).is_some() || catalog.is_forgotten(id))
                && ids.insert(id)
            {
                next = catalog.streams.any(id).and_then(|stream| owner_of(&stream.name));
            }
            if count >= streams_max || ids.len() > streams_max {
                let detail = format!("the lookup selects over {streams_max} streams");
                return Err(Refusal::new(Code::LimitExceeded, detail));
            }
        }
        let excerpt = CatalogExcerpt { request: read.request, ..self.excerpt_of(&ids) };
        if excerpt.bytes() > EXCERPT_BYTES_MAX {
            let detail = format!("the lookup selects over {EXCERPT_BYTES_MAX} bytes");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        Ok(excerpt)
    }

    pub(super) fn excerpt_of(&self, ids: &BTreeSet<StreamId>) -> CatalogExcerpt {
        let forks = self.catalog.forks().map(|fork| ExcerptFork {
            restored: fork.restored,
            version: fork.version,
            kafka_shift: fork.kafka_shift,
            ends: ids.iter().filter_map(|id| Some((*id, *fork.ends.get(id)?))).collect(),
        });
        CatalogExcerpt {
            request: RequestId::ZERO,
            through: self.through,
            streams: ids.iter().map(|id| self.describe(*id)).collect(),
            forks: forks.collect(),
            properties: ids
                .iter()
                .filter_map(|id| Some((id.0, self.properties(*id)?.clone())))
                .collect(),
        }
    }

    fn describe(&self, id: StreamId) -> ExcerptStream {
        let stream = self.catalog.streams.any(id);
        let deleted_at =
            stream.map_or(self.forgotten_through, |_| self.deleted_at(id).unwrap_or_default());
        ExcerptStream {
            id,
            name: stream.map(|of| of.name.to_string()).unwrap_or_default(),
            alias: stream.and_then(|of| of.alias.as_deref()).map(str::to_owned),
            kind: stream.map(|of| of.kind).unwrap_or_default().name().to_owned(),
            compression: stream.and_then(|of| of.compression).map(|of| of.name().to_owned()),
            deleted_at: self.catalog.is_deleted(id).then_some(deleted_at),
        }
    }
}

impl CatalogExcerpt {
    /// A catalog that is right about the selected streams, and knows no others.
    #[must_use]
    pub fn to_catalog(&self) -> Catalog {
        let forks = self.forks.iter().map(|of| {
            let ExcerptFork { restored, version, kafka_shift, .. } = *of;
            let ends = of.ends.iter().copied().collect();
            (version, Fork { restored, version, kafka_shift, ends })
        });
        let (mut live, mut deleted) = (Vec::new(), Vec::new());
        let codec = |name: &String| Compression::from_name(name.as_bytes()).unwrap_or_default();
        for of in &self.streams {
            let stream = Stream {
                name: of.name.as_str().into(),
                alias: of.alias.as_deref().map(Arc::from),
                kind: Kind::from_name(of.kind.as_bytes()).unwrap_or_default(),
                compression: of.compression.as_ref().map(codec),
            };
            match of.deleted_at {
                Some(_) => deleted.push((of.id, stream)),
                None => live.push((of.id, stream)),
            }
        }
        let mut streams = Streams::new(live, deleted);
        for (id, properties) in &self.properties {
            streams.set_properties(StreamId(*id), properties.clone());
        }
        Catalog { streams, forks: Arc::new(forks.collect()), ..Catalog::default() }
    }
}

impl Selector {
    /// A stream and its [companions](Catalog::companions).
    pub fn with_companions(stream: StreamId) -> impl Iterator<Item = Self> {
        companion_names(stream).into_iter().map(Self::Name).chain([Self::Id(stream)])
    }

    /// The companions of all streams, as [`Catalog::orphans`] needs them.
    #[must_use]
    pub fn all_companions() -> [Self; 5] {
        COMPANION_PREFIXES.map(|prefix| Self::Prefix(prefix.to_owned()))
    }

    /// The snapshot streams.
    #[must_use]
    pub fn all_snapshots() -> Self {
        Self::Prefix(SNAPSHOT_PREFIX.to_owned())
    }

    /// The streams that say when the rows of tables expire.
    #[must_use]
    pub fn all_expiries() -> Self {
        Self::Prefix(EXPIRY_PREFIX.to_owned())
    }

    /// The tables that have rows with a TTL.
    #[must_use]
    pub fn all_ttls() -> Self {
        Self::Prefix(TTL_PREFIX.to_owned())
    }

    /// For [`Catalog::snapshot_stream`].
    #[must_use]
    pub fn snapshot_of(stream: StreamId) -> Self {
        Self::Name(format!("{SNAPSHOT_PREFIX}{}", stream.0))
    }

    /// For [`Catalog::check_offset`].
    #[must_use]
    pub fn for_offsets_of(stream: StreamId) -> [Self; 2] {
        [Self::Id(stream), Self::Prefix(reused_offsets::PREFIX.to_owned())]
    }

    /// For [`Catalog::recorded_cursors`].
    #[must_use]
    pub fn recorded_cursors() -> Self {
        Self::Prefix(last_cursor::PREFIX.to_owned())
    }

    fn needs_forgotten(&self, replica: &CatalogReplica) -> bool {
        let after = match self {
            Self::DeletedPrefix(_) => Version::ZERO,
            Self::DeletedAfter(_, version) | Self::NameAt(_, version) => *version,
            Self::Predecessors(id)
                if replica.catalog.streams.live(*id).is_some_and(|of| of.alias.is_some()) =>
            {
                Version::ZERO
            }
            Self::PredecessorsAfter(id, version)
                if Self::Predecessors(*id).needs_forgotten(replica) =>
            {
                *version
            }
            _ => Version::MAX,
        };
        after < replica.forgotten_through
    }

    fn select<'a>(
        &'a self,
        replica: &'a CatalogReplica,
    ) -> Box<dyn Iterator<Item = StreamId> + 'a> {
        let catalog = &replica.catalog;
        match self {
            Self::Name(name) => Box::new(catalog.find(name).into_iter()),
            Self::Id(id) => Box::new([*id].into_iter()),
            Self::Deleted(id) => Box::new(catalog.is_deleted(*id).then_some(*id).into_iter()),
            Self::Predecessors(id) | Self::PredecessorsAfter(id, _) => {
                let successor = catalog.predecessors(*id).next().map(|_| *id);
                Box::new(catalog.predecessors(*id).chain(successor))
            }
            Self::Last => Box::new(catalog.last_id().into_iter()),
            Self::Prefix(prefix) => Box::new(catalog.with_prefix(prefix).map(|(_, id)| id)),
            Self::DeletedPrefix(prefix) => {
                Box::new(catalog.deleted_with_prefix(prefix).map(|(_, id)| id))
            }
            Self::DeletedAfter(prefix, version) => {
                let later = replica.deletions.range((*version, StreamId(u64::MAX))..);
                let has_prefix = move |id: &StreamId| {
                    catalog.deleted_name(*id).is_some_and(|name| name.starts_with(prefix))
                };
                Box::new(later.map(|((_, id), ())| *id).filter(has_prefix))
            }
            Self::Tables => Box::new(catalog.tables()),
            Self::NameAt(name, version) => Box::new(replica.find_at(name, *version).into_iter()),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::Offset;
    use crate::catalog::StreamDefinition;

    /// "a" was s16 until v4, and is s19. The table "ab" is s17, with its snapshots in s18.
    pub(in super::super) fn replica() -> CatalogReplica {
        let mut replica = CatalogReplica::default();
        let steps: [fn(&Catalog) -> Record; 7] = [
            |of| of.creation("a", StreamId(16)),
            |of| of.creation_of_kind("ab", StreamId(17), Kind::Table),
            |of| of.creation_of_kind("__snapshot/17", StreamId(18), Kind::Internal),
            |of| of.deletion(StreamId(16)).unwrap().to_record(),
            |of| of.creation("a", StreamId(19)),
            |of| of.compression_change(StreamId(19), Compression::Zstd).unwrap().to_record(),
            |of| {
                let fork =
                    Fork::new(Version(6), Version(90)).with_offsets(of, |id| Offset(id.0), None);
                fork.add_to(of.creation("b", StreamId(20)))
            },
        ];
        for (version, step) in (1..).zip(steps) {
            replica.apply(Version(version), &step(&replica.catalog)).unwrap();
        }
        replica
    }

    fn excerpt(selectors: &[Selector], streams_max: usize) -> Result<CatalogExcerpt, Refusal> {
        let read = ReadCatalog { selectors: selectors.to_vec(), ..ReadCatalog::default() };
        replica().excerpt(&read, streams_max)
    }

    #[test]
    fn each_selector_returns_its_streams_and_no_others() {
        for (selector, expected) in [
            (Selector::Name("a".into()), &[19][..]),
            (Selector::Name("c".into()), &[]),
            (Selector::snapshot_of(StreamId(17)), &[17, 18]),
            (Selector::Id(StreamId(16)), &[16]),
            (Selector::Id(StreamId(99)), &[]),
            (Selector::Deleted(StreamId(16)), &[16]),
            (Selector::Deleted(StreamId(17)), &[]),
            (Selector::Predecessors(StreamId(19)), &[16, 19]),
            (Selector::Predecessors(StreamId(17)), &[]),
            (Selector::Prefix("a".into()), &[17, 19]),
            (Selector::DeletedPrefix("a".into()), &[16]),
            (Selector::DeletedAfter("a".into(), Version(3)), &[16]),
            (Selector::DeletedAfter("a".into(), Version(4)), &[]),
            (Selector::DeletedAfter("b".into(), Version(3)), &[]),
            (Selector::Tables, &[17]),
            (Selector::NameAt("a".into(), Version(1)), &[16]),
            (Selector::NameAt("a".into(), Version(5)), &[19]),
        ] {
            let found = excerpt(core::slice::from_ref(&selector), 2).unwrap();
            assert_eq!(
                Vec::from_iter(found.streams.iter().map(|of| of.id.0)),
                expected,
                "{selector:?}"
            );
            assert!(found.forks[0].ends.iter().all(|(id, _)| expected.contains(&id.0)));
        }
    }

    #[test]
    fn a_name_that_was_used_many_times_is_found_at_each_version() {
        let mut replica = CatalogReplica::default();
        for number in 0..600 {
            let (id, name) = (replica.catalog.next_id(), ["a", "ab", "b"][number as usize % 3]);
            replica.apply(Version(2 * number + 1), &replica.catalog.creation(name, id)).unwrap();
            let deletion = replica.catalog.deletion(id).unwrap().to_record();
            replica.apply(Version(2 * number + 2), &deletion).unwrap();
        }
        for number in 0..600 {
            let found =
                replica.find_at(["a", "ab", "b"][number as usize % 3], Version(2 * number + 1));
            assert_eq!(found, Some(StreamId::FIRST_USER.plus(number)));
        }
    }

    #[test]
    fn a_forgotten_stream_stays_deleted_and_its_key_and_id_stay_used() {
        let (mut replica, mut whole) = (replica(), replica().catalog);
        let deletion = whole.deletion(StreamId(20)).unwrap().to_record();
        whole.apply(&deletion).unwrap();
        replica.apply(Version(8), &deletion).unwrap();
        replica.forget_deleted(0);
        let catalog = &replica.catalog;
        assert_eq!((catalog.deleted().count(), catalog.counts()), (0, whole.counts()));
        assert_eq!(catalog.next_id(), whole.next_id());
        for (name, id) in [("b", 21), ("c", 21), ("c", 16), ("c", 20)] {
            let plain =
                StreamDefinition { name: name.to_owned(), stream: StreamId(id) }.to_record();
            assert_eq!(catalog.creation(name, StreamId(id)), whole.creation(name, StreamId(id)));
            for entry in [plain, whole.creation(name, StreamId(id))]
                .map(|of| Entry::from_record(&of).unwrap())
            {
                assert_eq!(catalog.check(&entry).is_ok(), whole.check(&entry).is_ok(), "{entry:?}");
            }
        }
        let ask = |selector| {
            let read = ReadCatalog { selectors: vec![selector], ..ReadCatalog::default() };
            let excerpt = replica.excerpt(&read, 2).ok()?;
            Some(Vec::from_iter(excerpt.to_catalog().deleted().map(|(_, id)| id.0)))
        };
        assert_eq!(ask(Selector::Deleted(StreamId(16))), Some(vec![16]));
        assert_eq!(ask(Selector::Deleted(StreamId::CATALOG)), Some(vec![]));
        assert_eq!(ask(Selector::DeletedAfter(String::new(), Version(8))), Some(vec![]));
        assert_eq!(ask(Selector::Predecessors(StreamId(17))), Some(vec![]));
        assert_eq!(ask(Selector::PredecessorsAfter(StreamId(19), Version(8))), Some(vec![]));
        assert_eq!(ask(Selector::Last), Some(vec![20]));
        assert_eq!(ask(Selector::PredecessorsAfter(StreamId(19), Version(7))), None);
        assert_eq!(ask(Selector::DeletedAfter(String::new(), Version(7))), None);
        assert_eq!(ask(Selector::Predecessors(StreamId(19))), None);
        assert_eq!(ask(Selector::DeletedPrefix("z".into())), None);
    }

    #[test]
    fn an_excerpt_of_everything_is_the_catalog() {
        let all = [Selector::Prefix(String::new()), Selector::DeletedPrefix(String::new())];
        let found = excerpt(&all, 5).unwrap();
        assert_eq!(found.to_catalog(), replica().catalog);
        assert_eq!(found.streams[0].deleted_at, Some(Version(4)));
        assert_eq!(excerpt(&all, 4).unwrap_err().code(), Code::LimitExceeded);
    }
}
