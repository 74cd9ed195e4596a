//! Finds the start of `pull --offset` and `pull --last`.

use anyhow::{Result, bail};
use client::Client;
use common::message::Place;
use common::{Code, Offset, Refusal, StreamId, Version};

use crate::cli::cluster::reused_offsets::check_offset;
use crate::cli::exit::Failure;

#[derive(Clone, Copy)]
pub(super) enum Start {
    At(u64),
    Last(u64),
}

/// The records from `offset` on, in the versions after `after`.
pub(super) struct Found {
    pub(super) after: Version,
    pub(super) offset: Offset,
    /// The end of the pull, which includes every record that was counted.
    pub(super) until: Version,
}

impl Start {
    /// Without `has_catalog` the cluster is below its minimum, and has no read versions.
    pub(super) async fn locate(
        self,
        client: &Client,
        streams: &[StreamId],
        until: Version,
        has_catalog: bool,
    ) -> Result<Found> {
        let &[stream] = streams else {
            bail!(Failure::usage(format!(
                "--offset and --last take one stream, not {}",
                streams.len()
            )));
        };
        let latest = if has_catalog { client.read_version().await? } else { Version::ZERO };
        let state = client.describe_at([stream], latest).await?.remove(0);
        if has_catalog {
            client.handle().check_not_deleted(vec![stream]).await?;
            if let Self::At(offset) = self {
                check_offset(client, stream, Offset(offset)).await?;
            }
        }
        let (first, next) = (state.first_offset.0, state.next_offset.0);
        let offset = match self {
            Self::At(offset) if offset < first => {
                let detail =
                    format!("--offset {offset} is trimmed; the oldest record has offset {first}");
                bail!(Refusal::new(Code::Trimmed, detail))
            }
            Self::At(offset) if offset > next => {
                bail!(Failure::usage(format!(
                    "--offset {offset} is beyond the end of the stream, {next}"
                )))
            }
            Self::At(offset) => offset,
            Self::Last(count) => {
                if has_catalog && count > next - first {
                    client::snapshot::check_pull_is_whole(client.handle(), &state).await?;
                }
                next.saturating_sub(count).max(first)
            }
        };
        let (after, located) = match offset == next {
            true => (state.last_version.max(state.trimmed_through), state.next_offset),
            false => client.locate(stream, Place::Offset(Offset(offset))).await?,
        };
        if located.0 > offset {
            bail!(Refusal::new(Code::Trimmed, format!("offset {offset} has just been trimmed")));
        }
        Ok(Found { after, offset: Offset(offset), until: until.max(state.last_version) })
    }
}
