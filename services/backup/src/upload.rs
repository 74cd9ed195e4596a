//! Packs versions into objects, and uploads them while the next ones are pulled.

use std::collections::VecDeque;

use bytes::Bytes;
use common::Version;

use crate::manifest::{BASE_FORMAT, Object};
use crate::object::Encoder;
use crate::shell::Task;
use crate::{Batch, Manifest, Result, Target};

/// Pulling pauses while uploads hold more than this many objects of the usual size.
const IN_FLIGHT_OBJECTS_MAX: usize = 5;

/// Progress is stored whenever the data has grown by this part, within these bounds.
const PROGRESS_DIVISOR: u64 = 8;
const PROGRESS_OBJECTS_MIN: u64 = 2;
const PROGRESS_BYTES_MAX: u64 = 1 << 30;
/// It lists all streams and objects, so at least this many times its size is uploaded in between.
const PROGRESS_SIZE_FACTOR: u64 = 32;
pub(crate) const PROGRESS: &str = "progress.json";

pub(crate) struct Uploader {
    target: Target,
    /// Names the objects, and collects those that are durable.
    uploaded: Manifest,
    filling: Option<Encoder>,
    /// With their sizes, oldest first.
    in_flight: VecDeque<(usize, Task<Result<Object>>)>,
    /// Of the objects that this attempt has begun to upload.
    bytes: u64,
    progress_due_bytes: u64,
    /// Waits until so many objects are durable.
    progress: Option<(usize, Manifest)>,
    /// Another attempt may use the objects from then on.
    pub(crate) has_stored_progress: bool,
}

impl Uploader {
    pub(crate) fn new(target: &Target, manifest: &Manifest) -> Self {
        let Manifest { number, attempt, replaces, objects, .. } = manifest.clone();
        let uploaded = Manifest { number, attempt, replaces, objects, ..Manifest::default() };
        Self {
            target: target.clone(),
            uploaded,
            filling: None,
            in_flight: VecDeque::new(),
            bytes: 0,
            progress_due_bytes: PROGRESS_OBJECTS_MIN * target.object_bytes() as u64,
            progress: None,
            has_stored_progress: false,
        }
    }

    pub(crate) async fn push(&mut self, batch: Batch) -> Result<()> {
        let filling = self.filling.get_or_insert_with(|| Encoder::new(batch.version));
        filling.push(batch);
        if filling.bytes() >= self.target.object_bytes() {
            self.start_upload();
            self.wait_until_at_most(IN_FLIGHT_OBJECTS_MAX).await?;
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
            let progress = Manifest {
                format: manifest.format.max(BASE_FORMAT),
                position: Some(position.0),
                ..manifest.clone()
            };
            self.progress = Some((self.uploaded.objects.len() + self.in_flight.len(), progress));
        }
        self.wait_until_at_most(IN_FLIGHT_OBJECTS_MAX).await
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
            let _ = upload.join().await;
        }
    }

    fn start_upload(&mut self) {
        let Some(encoder) = self.filling.take() else { return };
        let name = self.uploaded.object_name(self.uploaded.objects.len() + self.in_flight.len());
        let (target, bytes, first_version) =
            (self.target.clone(), encoder.bytes(), encoder.first_version.0);
        let upload = self.target.start(async move {
            let payload = encoder.finish();
            let shared = payload.clone();
            let crc32c = target.compute(move || checksum(&shared));
            target.write(&name, payload).await?;
            let crc32c = crc32c.join().await;
            Ok(Object { bytes: bytes as u64, crc32c, first_version, attempt: None })
        });
        self.bytes += bytes as u64;
        self.in_flight.push_back((bytes, upload));
    }

    /// Also collects the uploads that have ended.
    async fn wait_until_at_most(&mut self, object_count: usize) -> Result<()> {
        let bytes_max = object_count * self.target.object_bytes();
        loop {
            self.store_progress().await?;
            let is_full = self.in_flight.iter().map(|(bytes, _)| bytes).sum::<usize>() > bytes_max;
            let next = self.in_flight.pop_front_if(|(_, upload)| is_full || upload.is_finished());
            let Some((_, upload)) = next else { return Ok(()) };
            self.uploaded.objects.push(upload.join().await?);
        }
    }

    async fn store_progress(&mut self) -> Result<()> {
        let objects = &self.uploaded.objects;
        let Some((_, progress)) = self.progress.take_if(|(count, _)| *count == objects.len())
        else {
            return Ok(());
        };
        let encoded = Manifest { objects: objects.clone(), ..progress }.encode();
        let step_min = PROGRESS_OBJECTS_MIN * self.target.object_bytes() as u64;
        let step = (self.bytes / PROGRESS_DIVISOR).clamp(step_min, PROGRESS_BYTES_MAX);
        self.progress_due_bytes =
            self.bytes + step.max(PROGRESS_SIZE_FACTOR * encoded.len() as u64);
        self.has_stored_progress = true;
        self.target.write(&format!("{}/{PROGRESS}", self.uploaded.folder()), vec![encoded]).await
    }
}

fn checksum(payload: &[Bytes]) -> u32 {
    payload.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}
