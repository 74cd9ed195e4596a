//! The offsets of Kafka groups, which hold back trims by cursors.

use std::collections::BTreeMap;

use anyhow::Result;
use common::message::Place;
use common::{LogBug, StreamId, Version};

use crate::context::Context;

/// For each of the streams, the last version that all of its groups have passed, if that is known.
pub(crate) async fn passed(
    cx: Context<'_>,
    streams: &[StreamId],
) -> Result<BTreeMap<StreamId, Version>> {
    let mut passed = BTreeMap::new();
    if streams.is_empty() {
        return Ok(passed);
    }
    let lowest = cx.host.group_offsets().await?;
    for stream in streams {
        let Some(offset) = lowest.get(stream).filter(|_| !cx.has_bug(LogBug::GroupsIgnored)) else {
            passed.insert(*stream, Version::MAX);
            continue;
        };
        match cx.session.locate(*stream, Place::Offset(*offset)).await {
            Ok((version, _)) => drop(passed.insert(*stream, version)),
            Err(error) => tracing::warn!(
                target: "millrace_host::host::groups",
                "cursors do not trim {stream} in this pass: {error}"
            ),
        }
    }
    Ok(passed)
}
