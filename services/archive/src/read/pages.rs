//! Reads pages. Each is stored twice, because one lost page would hide many objects.

use std::rc::Rc;

use bytes::Bytes;

use super::Reader;
use crate::format::index::{Child, IndexPage, Link};
use crate::format::manifest::{Name, PageRef};
use crate::format::{Codec, decode};
use crate::snapshot::Snapshot;
use crate::{Error, Result};

impl Reader {
    pub(crate) async fn index_page(&self, child: &Child) -> Result<Rc<IndexPage>> {
        let stored = match &child.page {
            Link::Stored(stored) => *stored,
            Link::Changed(page) => return Ok(page.clone()),
        };
        if let Some(page) = self.0.pages.borrow_mut().get(stored.name) {
            return Ok(page);
        }
        let bytes =
            self.page_bytes(stored).await.map_err(|error| error.within(&child.summary.scope))?;
        let page = Rc::new(parse(stored, &bytes)?);
        self.0.pages.borrow_mut().insert(stored.name, Rc::clone(&page), bytes.len() as u64);
        Ok(page)
    }

    pub(super) async fn page<T: Codec>(&self, page: PageRef) -> Result<T> {
        parse(page, &self.page_bytes(page).await?)
    }

    /// Replaces a missing or damaged copy of a page with the other, or from the snapshot's memory.
    pub(crate) async fn repair_page(&self, snapshot: &Snapshot, page: PageRef) -> Result<()> {
        for name in page.names() {
            match self.page_copy(name, page.checksum).await {
                Err(error) if !error.is_transient() => {
                    let bytes = self
                        .page_bytes(page)
                        .await
                        .or_else(|error| snapshot.encode_page(page).ok_or(error))?;
                    self.bucket().delete(vec![name.to_string()]).await?;
                    self.bucket().create(name.to_string(), bytes).await?;
                }
                read => drop(read?),
            }
        }
        Ok(())
    }

    async fn page_bytes(&self, page: PageRef) -> Result<Bytes> {
        let [first, second] = page.names();
        match self.page_copy(first, page.checksum).await {
            Err(error) if !error.is_transient() => {
                let read = self.page_copy(second, page.checksum).await;
                read.map_err(|other| if other.is_transient() { other } else { error })
            }
            read => read,
        }
    }

    async fn page_copy(&self, name: Name, checksum: u32) -> Result<Bytes> {
        match self.bucket().read(name.to_string(), None).await? {
            Some(bytes) if crc32c::crc32c(&bytes) == checksum => Ok(bytes),
            Some(_) => Err(Error::damaged(name, "the page fails its checksum")),
            None => Err(Error::missing(name)),
        }
    }
}

fn parse<T: Codec>(page: PageRef, bytes: &[u8]) -> Result<T> {
    decode(bytes, page.checksum).ok_or_else(|| Error::damaged(page.name, "it is not a valid page"))
}
