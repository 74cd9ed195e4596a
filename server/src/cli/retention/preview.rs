//! What a change of a cursor or a policy would delete. A change that the cluster refuses deletes nothing.

use std::collections::BTreeSet;

use anyhow::Result;
use client::async_client::Client;
use client::{CursorStart, NewCursor};
use common::catalog::PREFIX_STREAMS;
use common::internal::{LedgerReplica, LedgerScope, Selector};
use common::retention::{Cursor, Policy, Retention};
use common::{StreamId, Version, WallTime};

use super::policy_text;
use crate::cli::loss::{by_later_trim, by_retention};

pub(super) async fn create(client: &Client, new: &NewCursor) -> Result<Option<String>> {
    let latest = client.read_version().await?;
    let through = match new.start {
        CursorStart::Newest => latest,
        CursorStart::Behind(version) if version <= latest => version,
        _ => return Ok(None),
    };
    let cursor =
        Cursor { through, lease_ms: new.lease_ms, expiry: new.expiry, renewed: WallTime(0) };
    let change = |retention: &mut Retention| {
        retention.cursors.entry(new.name.clone()).or_insert(cursor);
    };
    by_retention(client, &[new.stream], &change).await
}

pub(in crate::cli) async fn advance(
    client: &Client,
    stream: StreamId,
    name: &str,
    through: Version,
) -> Result<Option<String>> {
    let session = client.handle();
    let Some(main) = session.retention(stream).await?.cursors.remove(name) else { return Ok(None) };
    if through > client.read_version().await? {
        return Ok(None);
    }
    let mut streams = affected(client, stream, name, Effect::Advance).await?;
    let catalog = session.look_up(vec![Selector::Id(stream)]).await?;
    // The streams that the consumer has not seen yet get a cursor too.
    if let Some(prefix) = catalog.name(stream).and_then(|name| name.strip_prefix(PREFIX_STREAMS)) {
        let catalog = session.look_up(vec![Selector::Prefix(prefix.to_owned())]).await?;
        streams.extend(catalog.with_prefix(prefix).map(|(_, id)| id));
    }
    let change = |retention: &mut Retention| {
        let cursor = retention.cursors.entry(name.to_owned()).or_insert(main);
        cursor.through = cursor.through.max(through);
    };
    by_retention(client, &Vec::from_iter(streams), &change).await
}

pub(super) async fn drop(client: &Client, stream: StreamId, name: &str) -> Result<Option<String>> {
    let streams = Vec::from_iter(affected(client, stream, name, Effect::Drop).await?);
    by_retention(client, &streams, &|retention| _ = retention.cursors.remove(name)).await
}

pub(super) async fn set_policy(
    client: &Client,
    stream: StreamId,
    policy: Policy,
) -> Result<Option<String>> {
    let loss = by_retention(client, &[stream], &|retention| retention.policy = policy).await?;
    let current = client.handle().retention(stream).await?.policy;
    let is_lower = |new, old| new > 0 && (old == 0 || new < old);
    let keeps_less =
        is_lower(policy.age_ms, current.age_ms) || is_lower(policy.bytes, current.bytes);
    if loss.is_none() && keeps_less {
        return by_later_trim(client, stream).await;
    }
    if !policy.is_none() || current.is_none() {
        return Ok(loss);
    }
    // A user who only wants to see the policy must not remove it unnoticed.
    let loss =
        loss.as_deref().unwrap_or("lets retention delete records once all cursors pass them");
    Ok(Some(format!("removes the policy ({}), and {loss}", policy_text(current))))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Advance,
    Drop,
}

/// A change of a subscription's main cursor also applies to its other streams.
async fn affected(
    client: &Client,
    main: StreamId,
    name: &str,
    effect: Effect,
) -> Result<BTreeSet<StreamId>> {
    let consumer = name.to_owned();
    let find = move |ledger: &LedgerReplica| {
        let others = ledger.streams_of(&consumer).filter(|(_, tags)| {
            let inherits = effect == Effect::Advance && tags.inherits;
            tags.subscription.is_some_and(|id| id.main == main && (id.has_prefix || inherits))
        });
        BTreeSet::from_iter(others.map(|(stream, _)| stream).chain([main]))
    };
    Ok(client.handle().ledger_of(LedgerScope::consumer(name), find).await?.1)
}
