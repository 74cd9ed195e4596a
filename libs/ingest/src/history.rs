//! The facts about a capture's source that outgrow its position, in the stream `ingest/SOURCE/__history`.
//!
//! A fact is appended in the commit of a position, and never changes. The stream is created for the first.
//! Its retention policy drops the oldest facts. All that they could have said is then assumed.

use anyhow::{Context, Result};
use client::Transaction;
use client::async_client::Client;
use common::record::Record;
use common::retention::Policy;
use common::{Code, Refusal, StreamId, Version};
use serde::{Deserialize, Serialize};

use crate::position::{Gap, position_stream};
use crate::retry::{client_code, retry};
use crate::streams::{ensure_internal, scan, trimmed_through};

const FORMAT: u32 = 1;
/// Room for about 50,000 facts.
const POLICY: Policy = Policy { age_ms: 0, bytes: 8 << 20 };
pub(crate) const HISTORY_SUFFIX: &str = "/__history";

/// The versions after the first, through the second.
pub(crate) type Period = (u64, u64);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fact {
    Gap(Gap),
    /// The source did not run then, while another one may have.
    Idle(Period),
}

/// The stored facts, the gaps in order.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) gaps: Vec<Gap>,
    pub(crate) idle: Vec<Period>,
    /// The facts that were written through this version are gone.
    pub(crate) trimmed_through: Version,
}

pub(crate) struct History<'a> {
    client: &'a Client,
    name: String,
    /// The id of the position stream. Deleting only that resets the source, and leaves outdated facts.
    key: String,
    stream: Option<StreamId>,
    unwritten: Vec<Fact>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    #[serde(flatten)]
    fact: Fact,
}

pub(crate) fn history_stream(source: &str) -> String {
    position_stream(source) + HISTORY_SUFFIX
}

impl<'a> History<'a> {
    pub(crate) fn new(client: &'a Client, source: &str, positions: StreamId) -> Self {
        let (name, key) = (history_stream(source), positions.0.to_string());
        Self { client, name, key, stream: None, unwritten: Vec::new() }
    }

    pub(crate) async fn load(&self) -> Result<Recorded> {
        match retry(|| self.read()).await {
            Err(error) if self.is_unavailable(&error) => Ok(Recorded::default()),
            read => read.with_context(|| self.name.clone()),
        }
    }

    pub(crate) fn add(&mut self, facts: impl IntoIterator<Item = Fact>) {
        self.unwritten.extend(facts);
    }

    /// Moves the added facts into a commit.
    pub(crate) async fn write_into(&mut self, commit: &mut Transaction) -> Result<()> {
        for fact in std::mem::take(&mut self.unwritten) {
            let stream = match self.stream {
                Some(stream) => stream,
                None => match self.ensure_stream().await {
                    Err(error) if self.is_unavailable(&error) => return Ok(()),
                    ensured => *self.stream.insert(ensured?),
                },
            };
            let mut record = Record::append(encode(fact));
            record.key = self.key.clone().into();
            commit.record(stream, &record);
        }
        Ok(())
    }

    async fn ensure_stream(&self) -> Result<StreamId> {
        let stream = ensure_internal(self.client, &self.name).await?;
        retry(|| async { Ok(self.client.handle().set_policy(stream, POLICY).await?) }).await?;
        Ok(stream)
    }

    async fn read(&self) -> Result<Recorded> {
        let mut recorded = Recorded::default();
        let Some(stream) = self.client.find_stream(&self.name).await? else { return Ok(recorded) };
        scan(self.client, stream, Version::ZERO, self.client.read_version().await?, |found| {
            if found.record.key == self.key {
                match decode(&found.record.value)? {
                    Fact::Gap(gap) => recorded.gaps.push(gap),
                    Fact::Idle(period) => recorded.idle.push(period),
                }
            }
            Ok(())
        })
        .await?;
        recorded.trimmed_through = trimmed_through(self.client, stream).await?;
        recorded.idle.push((0, recorded.trimmed_through.0));
        Ok(recorded)
    }

    /// A source whose grants or long name allow only its position stream still works, with a warning.
    fn is_unavailable(&self, error: &anyhow::Error) -> bool {
        let is_refused = matches!(client_code(error), Some(Code::PermissionDenied | Code::BadName));
        if is_refused {
            let name = &self.name;
            tracing::warn!(
                "without {name}, old files that were left out or repeated go unnoticed: {error}"
            );
        }
        is_refused
    }
}

fn encode(fact: Fact) -> Vec<u8> {
    serde_json::to_vec(&Stored { format: FORMAT, fact }).expect("plain data encodes")
}

fn decode(value: &[u8]) -> Result<Fact, Refusal> {
    let stored = serde_json::from_slice(value).ok().filter(|of: &Stored| of.format == FORMAT);
    stored.map(|stored| stored.fact).ok_or_else(|| {
        Refusal::new(
            Code::Unsupported,
            format!("a record is not a history entry of format {FORMAT}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn format_1_is_stable_and_a_newer_one_is_refused() {
        let stored = Vec::from_iter(include_str!("history-1.jsonl").lines());
        let facts =
            [Fact::Gap((Lsn(0x15A_B780), Lsn(0x15A_C000))), Fact::Idle((20_000_100, 20_900_000))];
        assert_eq!(stored, facts.map(|fact| String::from_utf8(encode(fact)).unwrap()));
        assert_eq!(
            Vec::from_iter(stored.iter().map(|line| decode(line.as_bytes()).unwrap())),
            facts
        );
        let newer = stored[0].replace(":1,", ":2,");
        assert_eq!(decode(newer.as_bytes()).unwrap_err().code(), Code::Unsupported);
    }
}
