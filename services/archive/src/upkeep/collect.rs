//! Deletes what each manifest has dropped, one grace period later. Until then the earlier manifests stay
//! whole, for a restore that falls back to one and for a tool that copies the bucket.

use core::cell::RefCell;
use core::time::Duration;
use std::collections::BTreeSet;

use crate::format::manifest::{Manifest, Name, OBJECTS};
use crate::write::Context;
use crate::{Error, Reader, Result, hold};

#[derive(Default)]
pub(super) struct Collector {
    /// The manifest at which nothing was left to do, or a step failed. The next one brings a new attempt.
    idle_at: u64,
}

impl Collector {
    /// Handles the manifest after `collected`, and returns how long to pause.
    pub(super) async fn step(
        &mut self,
        cx: &Context,
        collected: &mut u64,
        holds: &RefCell<Vec<String>>,
    ) -> Result<Duration> {
        let newest = &cx.reader.snapshot().manifest;
        if core::mem::replace(&mut self.idle_at, newest.number) == newest.number {
            return Ok(Duration::MAX);
        }
        let reader = &cx.reader.uncached();
        let now = cx.runtime.wall();
        holds.replace(hold::list(reader, now).await?);
        // A restore uses the newest consistent manifest.
        if !holds.borrow().is_empty() || *collected + 1 >= newest.consistent {
            return Ok(Duration::MAX);
        }
        let read = async {
            let manifest = reader.listed_manifest(*collected + 1).await?;
            Ok::<_, Error>((manifest, reader.listed_manifest(*collected + 2).await?))
        };
        let age =
            |manifest: &Manifest| Duration::from_micros(now.0.abs_diff(manifest.written_at.0));
        match read.await {
            Ok((manifest, _)) if age(&manifest) < cx.settings.purge_interval => {
                return Ok(Duration::MAX);
            }
            Ok((manifest, next))
                if manifest.has_index && next.previous_writer == manifest.writer =>
            {
                collect(reader, &manifest).await?
            }
            // A stalled archiver has taken the number of a lost manifest, so its lists are wrong.
            Ok(_) => {}
            Err(error) if error.is_transient() => return Err(error),
            // A lost manifest is skipped, unless the whole location is gone.
            Err(_) => drop(reader.listed_manifest(newest.number).await?),
        }
        *collected += 1;
        self.idle_at = 0;
        Ok(Duration::ZERO)
    }
}

async fn collect(reader: &Reader, manifest: &Manifest) -> Result<()> {
    // The previous archiver was uploading for this number when its term ended.
    if manifest.term == manifest.number {
        let added = BTreeSet::from_iter(manifest.added.iter().copied());
        delete_unlisted(reader, Name::folder(manifest.number), &added).await?;
        match collect_format_1(reader, manifest.number - 1).await {
            // An earlier attempt has finished that, and deleted the pages.
            Err(error) if !error.is_transient() => {}
            collected => collected?,
        }
    }
    delete(reader, manifest.dropped.iter().map(Name::to_string).collect()).await
}

/// Deletes what the last manifest of format 1 does not list, because those manifests name no garbage.
async fn collect_format_1(reader: &Reader, number: u64) -> Result<()> {
    let Some(last) = reader.manifest(number).await?.filter(|last| !last.has_index) else {
        return Ok(());
    };
    let spans = reader.format_1_spans(&last).await?;
    let objects = spans.iter().flat_map(|span| &span.objects).map(|row| row.name);
    let listed = BTreeSet::from_iter(objects.chain(last.pages().map(|page| page.name)));
    for (_, folder) in reader.numbers_in(OBJECTS.to_owned()).await?.range(..=number) {
        delete_unlisted(reader, folder.clone(), &listed).await?;
    }
    Ok(())
}

async fn delete_unlisted(reader: &Reader, folder: String, listed: &BTreeSet<Name>) -> Result<()> {
    let mut names = reader.bucket().list(folder).await?;
    // An interrupted write to a directory leaves `NAME#1`.
    names.retain(|name| {
        name.contains('#') || Name::parse(name).is_some_and(|name| !listed.contains(&name))
    });
    delete(reader, names).await
}

async fn delete(reader: &Reader, names: Vec<String>) -> Result<()> {
    if names.is_empty() { Ok(()) } else { reader.bucket().delete(names).await }
}
