//! Kafka's topic configs: their defaults, their validation, and the meaning of those that have an effect.

use core::time::Duration;
use std::collections::BTreeMap;

use common::retention::Policy;

use self::Kind::{AtLeast, ListOf, OneOf, Ratio, Text};
use crate::error::{Kafka, Result, fail};
use crate::records::Timestamps;

const VALUE_BYTES_MAX: usize = 256;
const NEVER: &str = "9223372036854775807";
const BOOLEAN: Kind = OneOf(&["true", "false"]);

#[derive(Clone, Copy)]
pub(super) enum Kind {
    AtLeast(i64),
    Ratio,
    OneOf(&'static [&'static str]),
    ListOf(&'static [&'static str]),
    Text,
}

/// Name, default and kind.
pub(super) const DEFINITIONS: &[(&str, &str, Kind)] = &[
    ("cleanup.policy", "delete", ListOf(&["compact", "delete"])),
    ("max.message.bytes", "1048588", AtLeast(0)),
    ("message.timestamp.type", "CreateTime", OneOf(&["CreateTime", "LogAppendTime"])),
    ("millrace.commit.version.header", "false", BOOLEAN),
    ("retention.bytes", "-1", AtLeast(i64::MIN)),
    ("retention.ms", "-1", AtLeast(-1)),
    ("delete.retention.ms", "86400000", AtLeast(0)),
    ("max.compaction.lag.ms", NEVER, AtLeast(1)),
    ("min.cleanable.dirty.ratio", "0.5", Ratio),
    ("min.compaction.lag.ms", "0", AtLeast(0)),
    ("segment.bytes", "1073741824", AtLeast(14)),
    ("segment.ms", "604800000", AtLeast(1)),
    // The others are stored and reported, so that tools which set them work, and have no effect.
    ("compression.gzip.level", "-1", AtLeast(-1)),
    ("compression.lz4.level", "9", AtLeast(1)),
    (
        "compression.type",
        "producer",
        OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
    ),
    ("compression.zstd.level", "3", AtLeast(-131_072)),
    ("file.delete.delay.ms", "60000", AtLeast(0)),
    ("flush.messages", "1", AtLeast(1)),
    ("flush.ms", "0", AtLeast(0)),
    ("follower.replication.throttled.replicas", "", Text),
    ("index.interval.bytes", "4096", AtLeast(0)),
    ("leader.replication.throttled.replicas", "", Text),
    ("local.retention.bytes", "-2", AtLeast(-2)),
    ("local.retention.ms", "-2", AtLeast(-2)),
    ("message.timestamp.after.max.ms", NEVER, AtLeast(0)),
    ("message.timestamp.before.max.ms", NEVER, AtLeast(0)),
    ("min.insync.replicas", "1", AtLeast(1)),
    ("preallocate", "false", BOOLEAN),
    ("remote.storage.enable", "false", OneOf(&["false"])),
    ("segment.index.bytes", "10485760", AtLeast(4)),
    ("segment.jitter.ms", "0", AtLeast(0)),
    ("unclean.leader.election.enable", "false", BOOLEAN),
];

/// A topic's validated overrides.
#[derive(Clone, Copy)]
pub(crate) struct Settings<'a>(pub(crate) &'a BTreeMap<String, String>);

impl<'a> Settings<'a> {
    pub(crate) fn text(self, name: &str) -> &'a str {
        self.0
            .get(name)
            .map_or_else(|| definition(name).map_or("", |found| found.0), String::as_str)
    }

    /// Negative means unlimited.
    pub(crate) fn number(self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(u64::MAX)
    }

    pub(crate) fn duration(self, name: &str) -> Duration {
        Duration::from_millis(self.number(name))
    }

    pub(crate) fn compacts(self) -> bool {
        self.text("cleanup.policy").contains("compact")
    }

    pub(crate) fn deletes(self) -> bool {
        self.text("cleanup.policy").contains("delete")
    }

    pub(crate) fn shows_versions(self) -> bool {
        self.text("millrace.commit.version.header") == "true"
    }

    pub(crate) fn timestamps(self) -> Timestamps {
        match self.text("message.timestamp.type") {
            "LogAppendTime" => Timestamps::LogAppendTime,
            _ => Timestamps::CreateTime,
        }
    }

    /// Never empty: without a policy, a native cursor would trim what Kafka consumers have not read.
    pub(crate) fn policy(self) -> Policy {
        let bound =
            |name| if self.number(name) >= i64::MAX as u64 { 0 } else { self.number(name).max(1) };
        let policy = Policy { age_ms: bound("retention.ms"), bytes: bound("retention.bytes") };
        if policy.is_none() || !self.deletes() { Policy::UNLIMITED } else { policy }
    }
}

/// Returns the value to store.
pub(super) fn validate(name: &str, value: Option<&str>) -> Result<String> {
    let (_, kind) = definition(name)?;
    let Some(value) = value.map(str::trim).filter(|value| value.len() <= VALUE_BYTES_MAX) else {
        return fail(
            Kafka::InvalidConfig,
            format!("{name} needs a value of at most {VALUE_BYTES_MAX} bytes"),
        );
    };
    let expected = match kind {
        AtLeast(min) if !value.parse().is_ok_and(|number: i64| number >= min) => {
            format!("an integer of at least {min}")
        }
        Ratio if !value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)) => {
            "a number from 0 to 1".to_owned()
        }
        OneOf(words) if !words.contains(&value) => format!("one of {}", words.join(", ")),
        ListOf(words) if !items(value).all(|word| words.contains(&word)) => {
            format!("a list of {}", words.join(", "))
        }
        _ => return Ok(value.to_owned()),
    };
    fail(Kafka::InvalidConfig, format!("{name} ({value:?}) must be {expected}"))
}

pub(super) fn definition(name: &str) -> Result<(&'static str, Kind)> {
    match DEFINITIONS.iter().find(|definition| definition.0 == name) {
        Some((_, default, kind)) => Ok((default, *kind)),
        None => fail(Kafka::InvalidConfig, format!("unknown topic config {name:?}")),
    }
}

pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        for (name, default, _) in DEFINITIONS {
            assert_eq!(validate(name, Some(default)).as_deref(), Ok(*default));
        }
    }

    #[test]
    fn retention_applies_only_where_the_cleanup_policy_deletes() {
        for (cleanup, ms, expected) in [
            ("delete", "-1", Policy::UNLIMITED),
            ("delete", NEVER, Policy::UNLIMITED),
            ("delete", "0", Policy { age_ms: 1, bytes: 0 }),
            ("compact", "5", Policy::UNLIMITED),
            ("compact, delete", "5", Policy { age_ms: 5, bytes: 0 }),
        ] {
            let configs =
                [("cleanup.policy".into(), cleanup.into()), ("retention.ms".into(), ms.into())];
            assert_eq!(Settings(&configs.into()).policy(), expected, "{cleanup} {ms}");
        }
    }
}
