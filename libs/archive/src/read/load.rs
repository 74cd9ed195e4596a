//! Finds the newest manifest, and reads the pages that have changed.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::objects::READS_MAX;
use super::{ATTEMPTS_MAX, Reader};
use crate::format::decode;
use crate::format::manifest::{MANIFESTS, Manifest, PageRef};
use crate::snapshot::{Page, Row, Snapshot, Table};
use crate::{Error, ErrorKind, Result};

/// A reader that is further behind lists the manifests, which costs as much as a dozen reads.
const FOLLOWED_MAX: u64 = 8;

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
        Err(ErrorKind::Unavailable.with("manifests were replaced faster than they were read"))
    }

    pub(crate) async fn manifest(&self, number: u64) -> Result<Option<Manifest>> {
        let bytes = self.bucket().read(Manifest::name(number), None).await?;
        bytes.map(|bytes| Manifest::decode(number, &bytes)).transpose()
    }

    /// Reads the pages of `manifest` that `known` does not have.
    pub(crate) async fn load(&self, manifest: Manifest, known: &Snapshot) -> Result<Snapshot> {
        let streams = self.load_table(&manifest.stream_pages, &known.streams).await?;
        let objects = self.load_table(&manifest.object_pages, &known.objects).await?;
        Ok(Snapshot { manifest, streams, objects })
    }

    async fn newest_after(&self, known: u64) -> Result<Option<Manifest>> {
        let mut newest = None;
        if known > 0 {
            for number in known + 1..=known + FOLLOWED_MAX {
                let Some(next) = self.manifest(number).await? else { return Ok(newest) };
                newest = Some(next);
            }
        }
        // A directory can have an empty folder, after a write that failed.
        for folder in self.numbers_in(MANIFESTS.to_owned()).await?.into_values().rev() {
            if let Some((number, name)) = self.numbers_in(folder).await?.pop_last() {
                return self.manifest(number).await?.ok_or_else(|| Error::missing(name)).map(Some);
            }
        }
        Ok(newest)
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
            let bytes = self.bucket().read(page.name.to_string(), None).await?;
            let rows =
                decode::<Vec<R>>(&bytes.ok_or_else(|| Error::missing(page.name))?, page.checksum);
            let rows = rows.filter(|rows| !rows.is_empty());
            let rows =
                rows.ok_or_else(|| Error::damaged(page.name, "the page fails its checksum"))?;
            Ok::<_, Error>(Page { rows: Rc::new(rows), stored: Some(*page) })
        };
        Ok(Table { pages: stream::iter(listed).map(load).buffered(READS_MAX).try_collect().await? })
    }
}
