//! Tells a subscription by prefix which streams to pull.

use rkyv::{Archive, Deserialize, Serialize};

use crate::{Epoch, RequestId, StreamId, Version};

/// Client to log server: requests the streams that have records after a version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FindChanges {
    /// The client's number. A later request with the same number replaces the earlier one.
    pub request: RequestId,
    /// The client has chosen log servers that together hold every stream in this epoch.
    pub epoch: Epoch,
    /// Selects the streams whose names start with it.
    pub prefix: String,
    /// Selects these too; sorted.
    pub streams: Vec<StreamId>,
    /// Exclusive.
    pub after: Version,
    /// Wait up to this long for a record; 0 responds at once.
    pub wait_ms: u32,
    /// Stop waiting once the watermark reaches this version. 0 waits for records.
    pub want: Version,
}

/// Log server to client: its selected streams that have records in `after < version <= through`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Changes {
    /// The client's number.
    pub request: RequestId,
    /// As requested.
    pub after: Version,
    /// The watermark.
    pub through: Version,
    /// Includes the streams whose names it does not know yet. `None` if any stream may have records.
    pub streams: Option<Vec<StreamId>>,
}
