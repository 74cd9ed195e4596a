//! Assigns ids to new streams, so that concurrent creations share batches instead of conflicting.
//!
//! Ids commit in ascending order, on which the API's resume tokens rely. One proxy's creations keep the order
//! of their ids. Conflict ranges order them against other proxies, and against clients that choose ids:
//!
//! ```text
//!  ids     the view's | assigned, in flight | this one | higher
//!  writes               |-------------------------------|
//!  reads                                     |------------------>
//! ```

use bytes::BytesMut;
use common::catalog::Catalog;
use common::internal::NewStream;
use common::message::CommitRequest;
use common::transaction::stream_id_key;
use common::{KeyRange, Payload, RangeEnd, Ranges, StreamId};

/// The last id that this proxy has assigned.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamIds(Option<StreamId>);

impl StreamIds {
    /// Turns the request into an ordinary creation, with the same sections.
    pub(super) fn assign(
        &mut self,
        catalog: &Catalog,
        new: &NewStream,
        request: &mut CommitRequest,
    ) {
        let id = catalog.next_id_after(self.0);
        self.0 = Some(id);
        request.payload = Payload::new();
        for (section, (stream, record)) in request.sections.iter_mut().zip(new.records(catalog, id))
        {
            assert_eq!(section.stream, stream, "the client matches offsets to its sections");
            let mut encoded = BytesMut::new();
            record.encode(&mut encoded);
            section.bytes = u32::try_from(encoded.len()).expect("names are short");
            request.payload.push(encoded.freeze());
        }
        request.reads = with_ids(&request.reads, id, StreamId(u64::MAX));
        exclude_lower(catalog, id, request);
    }
}

/// Makes the creations of the unused ids below `id` conflict if they come later.
pub(super) fn exclude_lower(catalog: &Catalog, id: StreamId, request: &mut CommitRequest) {
    request.writes = with_ids(&request.writes, catalog.next_id().min(id), id);
}

fn with_ids(ranges: &Ranges, first: StreamId, last: StreamId) -> Ranges {
    let (begin, end) = (stream_id_key(first), [stream_id_key(last), vec![0]].concat());
    Ranges::from_ranges(
        ranges.iter().chain([KeyRange { begin: &begin, end: RangeEnd::Before(&end) }]),
    )
}
