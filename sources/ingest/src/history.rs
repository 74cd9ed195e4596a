//! The facts about a capture's source that outgrow its position, in the stream `ingest/SOURCE/__history`.
//!
//! A fact is appended in the commit of a position, and never changes. The stream is created for the first.
//!
//! A run that finds too many facts *compacts* them: it appends a summary of the oldest, which assumes all
//! that they could have said, and a copy of the others. Then it trims the rest. Release 0.3.0 reads that
//! correctly.

use anyhow::{Context, Result};
use client::Transaction;
use client::async_client::Client;
use common::record::Record;
use common::{Code, Refusal, StreamId, Version};
use serde::{Deserialize, Serialize};

use crate::position::{FORGOTTEN, Gap, position_stream};
use crate::retry::{client_code, retry};
use crate::streams::{ensure_internal, scan};

const FORMAT: u32 = 1;
/// With more facts of one kind, the history is compacted.
const FACTS_MAX: usize = 50_000;
/// Of each kind, or as many as fit one transaction.
const KEPT_COUNT: usize = 20_000;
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

/// The stored facts, each kind in order.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) gaps: Vec<Gap>,
    pub(crate) idle: Vec<Period>,
}

impl Recorded {
    fn add(&mut self, fact: Fact) {
        match fact {
            Fact::Gap(gap @ (FORGOTTEN, _)) => *self = Self { gaps: vec![gap], idle: Vec::new() },
            Fact::Gap(gap) => self.gaps.push(gap),
            Fact::Idle(period) => self.idle.push(period),
        }
    }

    /// The facts that replace these. The first is the summary of the gaps.
    fn compacted(&self, kept_count: usize) -> Vec<Fact> {
        let old_count = |count: usize| count.saturating_sub(kept_count);
        let summary_count = usize::from(self.gaps.first().is_some_and(|gap| gap.0 == FORGOTTEN));
        let (old_gaps, gaps) = self.gaps.split_at(old_count(self.gaps.len()).max(summary_count));
        let (old_idle, idle) = self.idle.split_at(old_count(self.idle.len()));
        let summary = (FORGOTTEN, old_gaps.last().map_or(FORGOTTEN, |(_, to)| *to));
        let idle =
            old_idle.last().map(|(_, end)| (0, *end)).into_iter().chain(idle.iter().copied());
        let gaps = [summary].into_iter().chain(gaps.iter().copied());
        gaps.map(Fact::Gap).chain(idle.map(Fact::Idle)).collect()
    }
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

    /// Compacts the history if that is due. `claim` makes a commit fail if another run has begun. A failure
    /// only leaves the history longer.
    pub(crate) async fn compact(&mut self, recorded: &Recorded, claim: &Transaction) {
        if recorded.gaps.len().max(recorded.idle.len()) <= FACTS_MAX {
            return;
        }
        let mut kept_count = KEPT_COUNT;
        while let Err(error) = self.replace(recorded.compacted(kept_count), claim.clone()).await {
            if client_code(&error) != Some(Code::TransactionTooLarge) || kept_count == 0 {
                return tracing::warn!("cannot compact {}: {error:#}", self.name);
            }
            kept_count /= 2;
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
                None => match ensure_internal(self.client, &self.name).await {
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

    async fn replace(&mut self, facts: Vec<Fact>, mut commit: Transaction) -> Result<()> {
        self.add(facts);
        self.write_into(&mut commit).await?;
        let Some(stream) = self.stream else { return Ok(()) };
        let before = self.client.commit(commit).await?.position.version.minus_saturating(1);
        Ok(self.client.handle().trim_up_to(stream, before).await?)
    }

    async fn read(&self) -> Result<Recorded> {
        let mut recorded = Recorded::default();
        let Some(stream) = self.client.find_stream(&self.name).await? else { return Ok(recorded) };
        scan(self.client, stream, Version::ZERO, self.client.read_version().await?, |found| {
            if found.record.key == self.key {
                recorded.add(decode(&found.record.value)?);
            }
            Ok(())
        })
        .await?;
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
    fn compaction_assumes_what_it_drops_and_keeps_an_earlier_summary() {
        let read = |facts: Vec<Fact>| {
            let mut recorded = Recorded::default();
            facts.into_iter().for_each(|fact| recorded.add(fact));
            recorded
        };
        let gaps =
            |count| Vec::from_iter((1..=count).map(|n| Fact::Gap((Lsn(2 * n), Lsn(2 * n + 1)))));
        let once = read(gaps(5)).compacted(2);
        assert_eq!(once, [&[Fact::Gap((FORGOTTEN, Lsn(7)))], &gaps(5)[3..]].concat());

        // The trim after the first one has failed.
        let idle = Vec::from_iter((1..=5).map(|n| Fact::Idle((2 * n, 2 * n + 1))));
        let twice = read([gaps(5), once.clone(), idle.clone()].concat()).compacted(3);
        assert_eq!(twice, [&once, &[Fact::Idle((0, 5))][..], &idle[2..]].concat());
    }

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
