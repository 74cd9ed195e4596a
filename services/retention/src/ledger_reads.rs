//! Serves clients' lookups in the retention ledger, from the copy that the enforcer's session has.

use std::sync::Arc;

use client::handle::SessionHandle;
use common::catalog::NAME_BYTES_MAX;
use common::internal::{LEDGER_STREAMS_MAX, LedgerReplica};
use common::message::{LedgerExcerpt, ReadLedger, Refused};
use common::{Code, Endpoint, Message, Refusal, Version};

/// Responses are sent once they have this size together.
const BUILT_BYTES_MAX: usize = 1 << 20;

/// Bounds the memory of a waiting lookup.
pub fn check_lookup(read: &ReadLedger) -> Result<(), Refusal> {
    let count = read.scope.streams.len();
    let name_bytes = read.scope.consumer.as_ref().map_or(0, |(name, _)| name.len());
    if count > LEDGER_STREAMS_MAX || name_bytes > NAME_BYTES_MAX {
        let detail =
            format!("a lookup of {count} streams and a name of {name_bytes} bytes is too large");
        return Err(Refusal::new(Code::LimitExceeded, detail));
    }
    Ok(())
}

/// Responds to a prefix of `reads`, and removes it. Its lookups share a read version and a pull.
pub async fn serve_lookups(
    session: &SessionHandle,
    reads: &mut Vec<(Endpoint, ReadLedger)>,
) -> Vec<(Endpoint, Message)> {
    let shared = Arc::new(reads.clone());
    let select = move |ledger: &LedgerReplica| {
        let mut bytes = 0;
        let excerpts = shared.iter().map_while(|(_, read)| {
            let excerpt =
                (bytes < BUILT_BYTES_MAX).then(|| ledger.excerpt(&read.scope, read.at_least))?;
            bytes += excerpt.as_ref().map_or(BUILT_BYTES_MAX, |of| of.records.len());
            Some(excerpt)
        });
        Vec::from_iter(excerpts)
    };
    let (version, excerpts) = session.ledger(select).await.unwrap_or_else(|error| {
        // The client reads a damaged ledger itself, from any replica.
        let code = if error.code() == Code::Corrupt { Code::Corrupt } else { Code::Recovering };
        (Version::MAX, vec![Err(Refusal::new(code, error.to_string())); reads.len()])
    });
    let mut responses = Vec::new();
    for ((to, ReadLedger { request, at_least, .. }), excerpt) in
        reads.drain(..excerpts.len()).zip(excerpts)
    {
        let excerpt = match at_least <= version {
            true => excerpt.map(|excerpt| LedgerExcerpt { request, ..excerpt }),
            false => Err(Refusal::new(Code::Recovering, "this node's ledger is not up to date")),
        };
        let message =
            excerpt.map_or_else(|refusal| Refused { request, refusal }.into(), Into::into);
        responses.push((to, message));
    }
    responses
}
