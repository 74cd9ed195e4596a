//! Makes the checks of released clients fail where they could keep a table's rows (I42).
//!
//! Those ask only whether a record was missed. This goes by the node's own catalog, which may lag briefly.

use common::internal::{CatalogReplica, Feature, FeatureLevel};
use common::message::Described;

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
