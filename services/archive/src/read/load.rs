//! Finds the newest manifest, and reads the pages that have changed.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::objects::READS_MAX;
use super::{ATTEMPTS_MAX, FALLBACKS_MAX, Reader};
use crate::format::index::{Format1Row, Span};
use crate::format::manifest::{DecodeError, MANIFESTS, Manifest, PageRef};
use crate::index::Index;
use crate::snapshot::{Page, Row, Snapshot, Table};
use crate::{Error, ErrorKind, Result};

/// A reader that is further behind lists the manifests, which costs as much as a dozen reads.
const FOLLOWED_MAX: u64 = 8;
/// After so many looks without a next manifest it lists them too, because that one may be lost.
const MISSES_MAX: u32 = 100;

impl Reader {
    /// The newest snapshot as of this call.
    pub(crate) async fn refresh_snapshot(&self) -> Result<Rc<Snapshot>> {
        let mut incomplete: Option<(u64, Error)> = None;
        for _ in 0..ATTEMPTS_MAX {
            let known = self.snapshot();
            let Some(manifest) = self.newest_after(known.manifest.number).await? else {
                return Ok(self.snapshot());
            };
            let number = manifest.number;
            if let Some((_, error)) = incomplete.take().filter(|(before, _)| *before == number) {
                return Err(error);
            }
            if known.manifest.number > 0 && manifest.archive != known.manifest.archive {
                return Err(Error::diverged(format!("{} was replaced", self.bucket().location())));
            }
            match self.load(manifest, &known).await {
                Ok(snapshot) => {
                    self.install(Rc::new(snapshot));
                    return Ok(self.snapshot());
                }
                Err(error) if error.kind == ErrorKind::Missing => {
                    incomplete = Some((number, error))
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::outpaced())
    }

    /// Like [`Reader::refresh_snapshot`], but looks past a lost manifest, whose number a writer would take.
    pub(crate) async fn listed_snapshot(&self) -> Result<Rc<Snapshot>> {
        self.0.misses.set(MISSES_MAX);
        self.refresh_snapshot().await
    }

    pub(crate) async fn manifest(&self, number: u64) -> Result<Option<Manifest>> {
        let bytes = self.bucket().read(Manifest::name(number), None).await?;
        bytes.map(|bytes| decode_manifest(number, &bytes)).transpose()
    }

    /// Reads the pages of `manifest` that `known` does not have.
    pub(crate) async fn load(&self, manifest: Manifest, known: &Snapshot) -> Result<Snapshot> {
        let mut streams = self.load_table(&manifest.stream_pages, &known.streams).await?;
        let gaps = self.load_table(&manifest.gap_pages, &known.gaps).await?;
        let index = match manifest.object_pages.first().copied() {
            _ if !manifest.has_index => {
                // The next commit gives each page its second copy.
                streams.mark_changed();
                Index::of(&self.format_1_spans(&manifest).await?)
            }
            Some(root) if known.index.stored == Some(root) => known.index.clone(),
            Some(root) => Index {
                root: Rc::new(self.page(root).await?),
                stored: Some(root),
                dropped: Vec::new(),
            },
            None => Index::default(),
        };
        Ok(Snapshot { manifest, streams, gaps, index })
    }

    pub(crate) async fn format_1_spans(&self, manifest: &Manifest) -> Result<Vec<Rc<Span>>> {
        let pages =
            stream::iter(&manifest.object_pages).map(|page| self.page::<Vec<Format1Row>>(*page));
        let rows = pages.buffered(READS_MAX).try_concat().await?;
        Ok(rows.into_iter().map(|row| Rc::new(row.into())).collect())
    }

    /// The number of the newest manifest; 0 if there is none.
    pub(crate) async fn newest_number(&self) -> Result<u64> {
        // A directory can have an empty folder, after a write that failed.
        for folder in self.numbers_in(MANIFESTS.to_owned()).await?.into_values().rev() {
            if let Some((number, _)) = self.numbers_in(folder).await?.pop_last() {
                return Ok(number);
            }
        }
        Ok(0)
    }

    pub(crate) async fn listed_manifest(&self, number: u64) -> Result<Manifest> {
        self.manifest(number).await?.ok_or_else(|| Error::missing(Manifest::name(number)))
    }

    pub(crate) async fn newest_readable(&self) -> Result<Option<Manifest>> {
        let mut first_error = None;
        for number in (1..=self.newest_number().await?).rev().take(FALLBACKS_MAX) {
            match self.listed_manifest(number).await {
                Err(error) if error.is_lost() => first_error = first_error.or(Some(error)),
                read => return read.map(Some),
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    async fn newest_after(&self, known: u64) -> Result<Option<Manifest>> {
        let misses = &self.0.misses;
        if known > 0 && misses.get() < MISSES_MAX {
            let mut newest = None;
            for number in known + 1..=known + FOLLOWED_MAX {
                let Some(bytes) = self.bucket().read(Manifest::name(number), None).await? else {
                    misses.set(if newest.is_some() { 0 } else { misses.get() + 1 });
                    return newest.transpose();
                };
                newest = Some(decode_manifest(number, &bytes));
            }
        }
        let number = self.newest_number().await?;
        misses.set(0);
        if number > known { self.listed_manifest(number).await.map(Some) } else { Ok(None) }
    }

    /// The entries of a folder whose names are numbers.
    pub(crate) async fn numbers_in(&self, folder: String) -> Result<BTreeMap<u64, String>> {
        let names = self.bucket().list(folder).await?.into_iter();
        Ok(names.filter_map(|name| Some((name.rsplit('/').next()?.parse().ok()?, name))).collect())
    }

    async fn load_table<R: Row>(&self, listed: &[PageRef], known: &Table<R>) -> Result<Table<R>> {
        let known = BTreeMap::from_iter(
            known.pages.iter().filter_map(|page| Some((page.stored?.name, page))),
        );
        let load = async |page: &PageRef| {
            if let Some(known) = known.get(&page.name) {
                return Ok(Page::clone(known));
            }
            let rows: Vec<R> = self.page(*page).await?;
            if rows.is_empty() {
                return Err(Error::damaged(page.name, "the page is empty"));
            }
            Ok::<_, Error>(Page { rows: Rc::new(rows), stored: Some(*page) })
        };
        Ok(Table { pages: stream::iter(listed).map(load).buffered(READS_MAX).try_collect().await? })
    }
}

fn decode_manifest(number: u64, bytes: &[u8]) -> Result<Manifest> {
    Manifest::decode(number, bytes).map_err(|error| {
        let name = Manifest::name(number);
        match error {
            DecodeError::Damaged => {
                Error::damaged(name, "it is not that manifest, or fails its checksum")
            }
            DecodeError::UnknownFormat(format) => ErrorKind::UnknownFormat
                .with(format!("{name} has format {format}; it needs a newer release")),
        }
    })
}
