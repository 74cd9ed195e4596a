//! Packs versions into objects, and uploads them while the next ones are pulled.

use std::collections::VecDeque;

use object_store::PutPayload;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::manifest::Object;
use crate::object::Encoder;
use crate::{Batch, Manifest, Result, Store};

/// An object ends with the version that reaches this size.
const OBJECT_BYTES: usize = 8 << 20;
/// Pulling pauses while uploads hold more than this.
const IN_FLIGHT_BYTES_MAX: usize = 40 << 20;

pub(crate) struct Uploader {
    store: Store,
    /// Names the objects, and collects those that are durable.
    uploaded: Manifest,
    filling: Option<Encoder>,
    /// With their sizes, oldest first.
    in_flight: VecDeque<(usize, JoinHandle<Result<Object>>)>,
}

impl Uploader {
    pub(crate) fn new(store: &Store, manifest: &Manifest) -> Self {
        let Manifest { number, attempt, .. } = *manifest;
        let uploaded = Manifest { number, attempt, ..Manifest::default() };
        Self { store: store.clone(), uploaded, filling: None, in_flight: VecDeque::new() }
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

    /// Returns the objects once all are durable.
    pub(crate) async fn finish(&mut self) -> Result<Vec<Object>> {
        self.start_upload();
        self.wait_until_at_most(0).await?;
        Ok(std::mem::take(&mut self.uploaded.objects))
    }

    /// Waits for the uploads of a failed backup, so that none appears after its objects are deleted.
    pub(crate) async fn abandon(self) {
        for (_, upload) in self.in_flight {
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
            Ok(Object { bytes: bytes as u64, crc32c, first_version })
        });
        self.in_flight.push_back((bytes, upload));
    }

    async fn wait_until_at_most(&mut self, bytes_max: usize) -> Result<()> {
        while self.in_flight.iter().map(|(bytes, _)| bytes).sum::<usize>() > bytes_max
            && let Some((_, upload)) = self.in_flight.pop_front()
        {
            self.uploaded.objects.push(upload.await.expect("an upload does not panic")?);
        }
        Ok(())
    }
}

fn checksum(payload: &PutPayload) -> u32 {
    payload.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}
