//! Packs versions into objects, and uploads them while the next ones are pulled.

use std::collections::VecDeque;

use common::Version;
use object_store::PutPayload;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::manifest::{LATEST_FORMAT, Object};
use crate::object::Encoder;
use crate::{Batch, Manifest, Result, Store};

/// An object ends with the version that reaches this size.
const OBJECT_BYTES: usize = 8 << 20;
/// Pulling pauses while uploads hold more than this.
const IN_FLIGHT_BYTES_MAX: usize = 40 << 20;

/// Progress is stored whenever the data has grown by this part, within these bounds.
const PROGRESS_DIVISOR: u64 = 8;
const PROGRESS_BYTES_MIN: u64 = 16 << 20;
const PROGRESS_BYTES_MAX: u64 = 1 << 30;
/// It lists all streams and objects, so at least this many times its size is uploaded in between.
const PROGRESS_SIZE_FACTOR: u64 = 32;
pub(crate) const PROGRESS: &str = "progress.json";

pub(crate) struct Uploader {
    store: Store,
    /// Names the objects, and collects those that are durable.
    uploaded: Manifest,
    filling: Option<Encoder>,
    /// With their sizes, oldest first.
    in_flight: VecDeque<(usize, JoinHandle<Result<Object>>)>,
    /// Of the objects that this attempt has begun to upload.
    bytes: u64,
    progress_due_bytes: u64,
    /// Waits until so many objects are durable.
    progress: Option<(usize, Manifest)>,
    /// Another attempt may use the objects from then on.
    pub(crate) has_stored_progress: bool,
}

impl Uploader {
    pub(crate) fn new(store: &Store, manifest: &Manifest) -> Self {
        let Manifest { number, attempt, replaces, objects, .. } = manifest.clone();
        let uploaded = Manifest { number, attempt, replaces, objects, ..Manifest::default() };
        Self {
            store: store.clone(),
            uploaded,
            filling: None,
            in_flight: VecDeque::new(),
            bytes: 0,
            progress_due_bytes: PROGRESS_BYTES_MIN,
            progress: None,
            has_stored_progress: false,
        }
    }

    pub(crate) async fn push(&mut self, batch: Batch) -> Result<()> {
        let filling = self.filling.get_or_insert_with(|| Encoder::new(batch.version));
        filling.push(batch);
        if filling.bytes() >= OBJECT_BYTES {
            self.start_upload();
            self.wait_until_at_most(IN_FLIGHT_BYTES_MAX).await?;
        }
        Ok(())
    }

    /// `manifest` describes all versions that were pushed. Now and then, this stores it for a later attempt.
    pub(crate) async fn note_progress(
        &mut self,
        manifest: &Manifest,
        position: Version,
    ) -> Result<()> {
        if self.progress.is_none() && self.bytes >= self.progress_due_bytes {
            self.start_upload();
            let progress =
                Manifest { format: LATEST_FORMAT, position: Some(position.0), ..manifest.clone() };
            self.progress = Some((self.uploaded.objects.len() + self.in_flight.len(), progress));
        }
        self.wait_until_at_most(IN_FLIGHT_BYTES_MAX).await
    }

    /// Returns the objects once all are durable.
    pub(crate) async fn finish(&mut self) -> Result<Vec<Object>> {
        self.start_upload();
        self.wait_until_at_most(0).await?;
        Ok(std::mem::take(&mut self.uploaded.objects))
    }

    /// Waits for the uploads of a failed backup, so that none appears after its objects are deleted.
    pub(crate) async fn abandon(&mut self) {
        for (_, upload) in self.in_flight.drain(..) {
            let _ = upload.await;
        }
    }

    fn start_upload(&mut self) {
        let Some(encoder) = self.filling.take() else { return };
        let name = self.uploaded.object_name(self.uploaded.objects.len() + self.in_flight.len());
        let (store, bytes, first_version) =
            (self.store.clone(), encoder.bytes(), encoder.first_version.0);
        let upload = tokio::spawn(async move {
            let payload = encoder.finish();
            let shared = payload.clone();
            let crc32c = spawn_blocking(move || checksum(&shared));
            store.write(&name, payload).await?;
            let crc32c = crc32c.await.expect("a checksum does not panic");
            Ok(Object { bytes: bytes as u64, crc32c, first_version, attempt: None })
        });
        self.bytes += bytes as u64;
        self.in_flight.push_back((bytes, upload));
    }

    /// Also collects the uploads that have ended.
    async fn wait_until_at_most(&mut self, bytes_max: usize) -> Result<()> {
        loop {
            self.store_progress().await?;
            let is_full = self.in_flight.iter().map(|(bytes, _)| bytes).sum::<usize>() > bytes_max;
            let next = self.in_flight.pop_front_if(|(_, upload)| is_full || upload.is_finished());
            let Some((_, upload)) = next else { return Ok(()) };
            self.uploaded.objects.push(upload.await.expect("an upload does not panic")?);
        }
    }

    async fn store_progress(&mut self) -> Result<()> {
        let objects = &self.uploaded.objects;
        let Some((_, progress)) = self.progress.take_if(|(count, _)| *count == objects.len())
        else {
            return Ok(());
        };
        let encoded = Manifest { objects: objects.clone(), ..progress }.encode();
        let step = (self.bytes / PROGRESS_DIVISOR).clamp(PROGRESS_BYTES_MIN, PROGRESS_BYTES_MAX);
        self.progress_due_bytes =
            self.bytes + step.max(PROGRESS_SIZE_FACTOR * encoded.len() as u64);
        self.has_stored_progress = true;
        self.store.write(&format!("{}/{PROGRESS}", self.uploaded.folder()), encoded.into()).await
    }
}

fn checksum(payload: &PutPayload) -> u32 {
    payload.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}
