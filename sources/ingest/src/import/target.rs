//! Checks that an import suits its target stream.

use anyhow::{Result, bail};
use client::Client;
use common::catalog::Kind;
use common::{Code, Refusal, StreamId};

use super::options::Import;
use crate::streams::target_kind;

pub(super) async fn check_kind(client: &Client, stream: StreamId, import: &Import) -> Result<()> {
    if target_kind(client, stream).await? == Kind::Table && !import.puts {
        let detail = "the stream is a table, which takes only keyed rows; give --key and --put";
        bail!(Refusal::new(Code::WrongKind, detail));
    }
    Ok(())
}
