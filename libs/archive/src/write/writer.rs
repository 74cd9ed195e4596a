//! Stores objects and commits manifests, within one term (I22).
//!
//! A *term* begins with a manifest that changes nothing else. The previous archiver then finds its next
//! number taken, which fences it. Manifests are never deleted, or a stalled archiver could take such a number
//! again.

use core::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use common::archive::ArchiveId;
use common::{LogBug, Version};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::format::encode;
use crate::format::manifest::{HOLDS, History, Manifest, Name, OBJECTS, ObjectRow, PageRef};
use crate::format::object::ObjectBuilder;
use crate::snapshot::{Page, Row, Snapshot, Table};
use crate::{Error, ErrorKind, Reader, Result, Runtime};

/// Pages that are written at once.
const WRITES_MAX: usize = 8;
/// Further objects that no manifest lists are left for [`Writer::delete_unlisted`].
const GARBAGE_MAX: usize = 10_000;

pub(crate) struct Writer {
    pub(crate) reader: Reader,
    runtime: Rc<dyn Runtime>,
    term: u64,
    committed: Rc<Snapshot>,
    /// A manifest whose creation may or may not have happened, and what it drops.
    undecided: Option<(Rc<Snapshot>, Vec<Name>)>,
    garbage: Vec<Name>,
    /// What was written for a commit that has not begun.
    uncommitted: RefCell<Vec<Name>>,
    /// As of the last attempt to delete objects.
    pub(super) holds: Vec<String>,
}

impl Writer {
    /// Begins the term after `committed`, which creates the archive if that has no manifest.
    pub(super) async fn claim(
        reader: &Reader,
        runtime: &Rc<dyn Runtime>,
        committed: Rc<Snapshot>,
        history: History,
    ) -> Result<Self> {
        let mut next = Snapshot::clone(&committed);
        next.manifest.history = history;
        let mut writer = Self::new(reader, runtime, committed).await?;
        if next.manifest.number == 0 {
            let (archive, time) = (ArchiveId::new(runtime.random()), runtime.wall());
            next.manifest = Manifest {
                archive,
                time,
                purged_at: time,
                purge_after: Version::MAX,
                ..next.manifest
            };
        }
        writer.commit(next, Vec::new()).await?;
        Ok(writer)
    }

    /// A writer whose first commit begins its term.
    pub(crate) async fn new(
        reader: &Reader,
        runtime: &Rc<dyn Runtime>,
        committed: Rc<Snapshot>,
    ) -> Result<Self> {
        let (reader, runtime, term) =
            (reader.clone(), runtime.clone(), committed.manifest.number + 1);
        let (garbage, uncommitted, holds) = Default::default();
        let mut writer =
            Self { reader, runtime, term, committed, undecided: None, garbage, uncommitted, holds };
        let probe = writer.put(Bytes::from_static(b"first")).await?;
        writer.garbage.push(probe);
        if writer.create(probe.to_string(), &Bytes::from_static(b"second")).await? == Stored::Same {
            let what =
                "the server ignores If-None-Match, so two archivers could overwrite each other";
            return Err(writer.unless_fenced(ErrorKind::Location.with(what)).await);
        }
        Ok(writer)
    }

    pub(crate) fn snapshot(&self) -> Rc<Snapshot> {
        self.committed.clone()
    }

    /// Stores a data object, unless it has no block.
    pub(crate) async fn put_object(
        &self,
        builder: &ObjectBuilder,
        object_bytes: u64,
    ) -> Result<Option<ObjectRow>> {
        let Some((bytes, row)) = builder.encode(object_bytes) else { return Ok(None) };
        Ok(Some(ObjectRow { name: self.put(bytes).await?, ..row }))
    }

    /// Commits `next`, which drops these data objects.
    pub(crate) async fn commit(&mut self, next: Snapshot, dropped: Vec<Name>) -> Result<()> {
        self.begin_commit(next, dropped).await?;
        self.finish_commit().await
    }

    /// Stores the changed pages. Afterwards only [`Writer::finish_commit`] may follow, until it succeeds.
    pub(super) async fn begin_commit(
        &mut self,
        mut next: Snapshot,
        mut dropped: Vec<Name>,
    ) -> Result<()> {
        assert!(self.undecided.is_none(), "I22: one manifest is created at a time");
        // An emptied or unmounted location would accept the next manifest as well.
        let last = &self.committed.manifest;
        if last.number > 0 && self.reader.manifest(last.number).await?.is_none() {
            return Err(Error::missing(Manifest::name(last.number)));
        }
        next.manifest.stream_pages = self.put_pages(&mut next.streams).await?;
        next.manifest.object_pages = self.put_pages(&mut next.objects).await?;
        let manifest = &mut next.manifest;
        (manifest.number, manifest.term) = (self.committed.manifest.number + 1, self.term);
        manifest.writer = self.runtime.random();
        if manifest.is_consistent() {
            (manifest.consistent, manifest.consistent_time) = (manifest.number, manifest.time);
        }
        let kept = BTreeSet::from_iter(next.page_names());
        dropped.extend(self.committed.page_names().filter(|name| !kept.contains(name)));
        self.uncommitted.take();
        self.undecided = Some((Rc::new(next), dropped));
        Ok(())
    }

    /// Creates the manifest, if one is pending. After an error, the next call finds out whether it exists.
    pub(super) async fn finish_commit(&mut self) -> Result<()> {
        let Some((next, _)) = &self.undecided else { return Ok(()) };
        let name = Manifest::name(next.manifest.number);
        match self.create(name.clone(), &next.manifest.encode()).await? {
            Stored::Same => {}
            Stored::Other if self.reader.bugs().is_active_in_log(LogBug::ArchiverUnfenced) => {}
            Stored::Other => {
                return Err(ErrorKind::Fenced.with(format!("another archiver has written {name}")));
            }
            Stored::Nothing => {
                return Err(ErrorKind::Unavailable.with(format!("{name} was not stored")));
            }
        }
        let (next, dropped) = self.undecided.take().expect("it was pending");
        self.garbage.extend(dropped);
        self.garbage.truncate(GARBAGE_MAX);
        self.reader.install(next.clone());
        self.committed = next;
        Ok(())
    }

    /// Deletes what a failed commit has written, so that its repetitions do not fill the bucket.
    pub(super) async fn delete_uncommitted(&mut self) -> Result<()> {
        self.uncommitted.get_mut().truncate(GARBAGE_MAX);
        let names = Vec::from_iter(self.uncommitted.get_mut().iter().map(Name::to_string));
        if !names.is_empty() {
            self.reader.bucket().delete(names).await?;
            self.uncommitted.take();
        }
        Ok(())
    }

    /// Replaces an error that a later term can cause by deleting an object, if there is such a term.
    pub(super) async fn unless_fenced(&self, error: Error) -> Error {
        let next = self.committed.manifest.number + 1;
        match self.reader.manifest(next).await {
            Ok(None) => error,
            Ok(Some(_)) => {
                ErrorKind::Fenced.with(format!("another archiver has written manifest {next}"))
            }
            Err(other) => other,
        }
    }

    /// Deletes what this term's manifests have dropped, unless there is a hold.
    pub(super) async fn delete_garbage(&mut self) -> Result<()> {
        assert!(self.committed.manifest.is_consistent(), "an earlier manifest is still needed");
        self.holds = self.reader.bucket().list(HOLDS.to_owned()).await?;
        if self.garbage.is_empty() || !self.holds.is_empty() {
            return Ok(());
        }
        self.reader
            .bucket()
            .delete(self.garbage.drain(..).map(|name| name.to_string()).collect())
            .await
    }

    /// Deletes what failed writes and ended terms have left. No later manifest can list an object of this or
    /// an earlier term that this one does not list.
    pub(super) async fn delete_unlisted(&self) -> Result<()> {
        let snapshot = &self.committed;
        assert!(
            snapshot.manifest.is_consistent() && self.undecided.is_none(),
            "I22: objects are needed"
        );
        let own = snapshot.objects.iter().filter(|row| row.origin == 0).map(|row| row.name);
        let listed = BTreeSet::from_iter(own.chain(snapshot.page_names()));
        for (_, folder) in self.reader.numbers_in(OBJECTS.to_owned()).await?.range(..=self.term) {
            let mut names = self.reader.bucket().list(folder.clone()).await?;
            // An interrupted write to a directory leaves `NAME#1`.
            names.retain(|name| {
                name.contains('#') || Name::parse(name).is_some_and(|name| !listed.contains(&name))
            });
            if !names.is_empty() {
                self.reader.bucket().delete(names).await?;
            }
        }
        Ok(())
    }

    async fn put_pages<R: Row>(&self, table: &mut Table<R>) -> Result<Vec<PageRef>> {
        let put = async |page: &mut Page<R>| {
            if let Some(stored) = page.stored {
                return Ok(stored);
            }
            let bytes = Bytes::from(encode(&*page.rows));
            let checksum = crc32c::crc32c(&bytes);
            Ok(*page.stored.insert(PageRef { name: self.put(bytes).await?, checksum }))
        };
        stream::iter(&mut table.pages).map(put).buffered(WRITES_MAX).try_collect().await
    }

    async fn put(&self, bytes: Bytes) -> Result<Name> {
        let name = Name { term: self.term, random: self.runtime.random() };
        self.uncommitted.borrow_mut().push(name);
        let is_unverified = self.reader.bugs().is_active_in_log(LogBug::ArchiveUnverified);
        match self.create(name.to_string(), &bytes).await? {
            Stored::Same => Ok(name),
            _ if is_unverified => Ok(name),
            _ => {
                Err(ErrorKind::Unavailable
                    .with(format!("{name} does not read back as it was written")))
            }
        }
    }

    async fn create(&self, name: String, bytes: &Bytes) -> Result<Stored> {
        self.reader.bucket().create(name.clone(), bytes.clone()).await?;
        Ok(match self.reader.bucket().read(name, None).await? {
            Some(found) if found == bytes => Stored::Same,
            Some(_) => Stored::Other,
            None => Stored::Nothing,
        })
    }
}

/// What a name holds after a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stored {
    Same,
    Other,
    Nothing,
}
