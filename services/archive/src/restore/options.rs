//! The options of a restore.

use std::rc::Rc;

use common::Version;

use crate::Bucket;

/// What to restore.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The last version; by default the newest that can be restored.
    pub version: Option<Version>,
    /// Whether a stream may lack records that were trimmed after that version. Without a new archive, it
    /// may also lack those of lost objects.
    pub accept_loss: bool,
    /// Whether Kafka offsets continue without a gap.
    pub reuse_kafka_offsets: bool,
    /// The empty location of the restored cluster's archive. Without it, all records are downloaded.
    pub new_archive: Option<Rc<dyn Bucket>>,
}
