//! Makes the checks of released clients fail where they could keep a table's rows (I42).
//!
//! Those ask only whether a record was missed. This goes by the node's own catalog, which may lag briefly.

use common::catalog::{Catalog, Kind};
use common::internal::{CatalogReplica, CursorTags, Feature, FeatureLevel};
use common::message::{CommitRequest, Described};
use common::record::records;
use common::retention::{Change, Value};
use common::{Code, Refusal, StreamId};

pub(super) fn is_released(protocol: u16) -> bool {
    !FeatureLevel::of_protocol(protocol).has(Feature::KeyChanges)
}

/// Lets the deletion of a replaced table count as its last record.
pub(super) fn show_replacements(catalog: &CatalogReplica, described: &mut Described) {
    for state in described.streams.iter_mut().filter(|of| of.next_offset.0 > 0) {
        state.last_version =
            state.last_version.max(catalog.replaced_at(state.stream).unwrap_or_default());
    }
}

/// Refuses a subscription from before a restore that resumes in a table, which writes its cursor again. One
/// that resumes after the restored version has followed the error of a lost position.
pub(super) fn check_cursors(catalog: &Catalog, request: &CommitRequest) -> Result<(), Refusal> {
    let Some(first) = request.sections.first().filter(|of| of.stream == StreamId::RETENTION) else {
        return Ok(());
    };
    let Some(fork) = catalog.unaccepted_rollback() else { return Ok(()) };
    let encoded = request.payload.slice(0, first.bytes as usize).unwrap_or_default();
    for record in records(&encoded).map_while(Result::ok) {
        if let Ok(Change { stream, value: Some(Value::Cursor(cursor)), .. }) =
            Change::from_record(&record)
            && cursor.through < fork.restored
            && catalog.kind(stream) == Some(Kind::Table)
            && CursorTags::from_record(&record)
                .subscription
                .is_some_and(|id| id.began <= fork.restored)
        {
            let detail = format!(
                "the cluster was restored to {}, and this consumer may have rows of {:?} from lost commits. \
                 Discard its rows, unsubscribe, and read the table from the start. If nothing was lost, run \
                 `millrace cluster accept-restore`",
                fork.restored,
                catalog.name(stream).unwrap_or_default()
            );
            return Err(Refusal::new(Code::AbandonedVersion, detail));
        }
    }
    Ok(())
}
