//! Kafka's topic configs: their defaults, their validation, and the meaning of those that have an effect.

use core::time::Duration;
use std::collections::BTreeMap;

use common::retention::Policy;

use self::Kind::{AtLeast, Boolean, IntAtLeast, List, ListOf, OneOf, Ratio, Text};
use crate::error::{Kafka, Result, fail};
use crate::records::{Codec, Timestamps};

const VALUE_BYTES_MAX: usize = 256;
const FIRST_WITHOUT_EFFECT: &str = "compression.gzip.level";
const NEVER: &str = "9223372036854775807";
/// Kafka 4 has dropped these and refuses them, so they are reported only where they are set.
pub(super) const KAFKA_3_CONFIGS: [&str; 3] = [
    "message.downconversion.enable",
    "message.format.version",
    "message.timestamp.difference.max.ms",
];

#[derive(Clone, Copy)]
pub(super) enum Kind {
    AtLeast(i64),
    /// The same, where Kafka has only 32 bits.
    IntAtLeast(i64),
    List,
    Boolean,
    Ratio,
    OneOf(&'static [&'static str]),
    ListOf(&'static [&'static str]),
    Text,
}

/// Name, default and kind.
pub(super) const DEFINITIONS: &[(&str, &str, Kind)] = &[
    ("cleanup.policy", "delete", ListOf(&["compact", "delete"])),
    (
        "compression.type",
        "producer",
        OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
    ),
    ("max.message.bytes", "1048588", IntAtLeast(0)),
    ("message.timestamp.type", "CreateTime", OneOf(&["CreateTime", "LogAppendTime"])),
    ("millrace.commit.version.header", "false", Boolean),
    ("retention.bytes", "-1", AtLeast(i64::MIN)),
    ("retention.ms", "-1", AtLeast(-1)),
    ("delete.retention.ms", "86400000", AtLeast(0)),
    ("max.compaction.lag.ms", NEVER, AtLeast(1)),
    ("min.cleanable.dirty.ratio", "0.5", Ratio),
    ("min.compaction.lag.ms", "0", AtLeast(0)),
    ("segment.bytes", "1073741824", IntAtLeast(14)),
    ("segment.ms", "604800000", AtLeast(1)),
    // The others are stored and reported, so that tools which set them work, and have no effect.
    (FIRST_WITHOUT_EFFECT, "-1", IntAtLeast(-1)),
    ("compression.lz4.level", "9", IntAtLeast(1)),
    ("compression.zstd.level", "3", IntAtLeast(-131_072)),
    ("file.delete.delay.ms", "60000", AtLeast(0)),
    ("flush.messages", "1", AtLeast(1)),
    ("flush.ms", "0", AtLeast(0)),
    ("follower.replication.throttled.replicas", "", List),
    ("index.interval.bytes", "4096", IntAtLeast(0)),
    ("leader.replication.throttled.replicas", "", List),
    ("local.retention.bytes", "-2", AtLeast(-2)),
    ("local.retention.ms", "-2", AtLeast(-2)),
    ("message.downconversion.enable", "true", Boolean),
    ("message.format.version", "3.0-IV1", Text),
    ("message.timestamp.after.max.ms", NEVER, AtLeast(0)),
    ("message.timestamp.before.max.ms", NEVER, AtLeast(0)),
    ("message.timestamp.difference.max.ms", NEVER, AtLeast(0)),
    ("min.insync.replicas", "1", IntAtLeast(1)),
    ("preallocate", "false", Boolean),
    ("remote.log.copy.disable", "false", Boolean),
    ("remote.log.delete.on.disable", "false", Boolean),
    ("remote.storage.enable", "false", Boolean),
    ("segment.index.bytes", "10485760", IntAtLeast(4)),
    ("segment.jitter.ms", "0", AtLeast(0)),
    ("unclean.leader.election.enable", "false", Boolean),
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

    /// `None` for the producers' codec.
    pub(crate) fn codec(self) -> Option<Codec> {
        Codec::from_name(self.text("compression.type"))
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
        AtLeast(min) | IntAtLeast(min) if !value.parse().is_ok_and(|number: i64| number >= min) => {
            format!("an integer of at least {min}")
        }
        Ratio if !value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)) => {
            "a number from 0 to 1".to_owned()
        }
        Boolean => match value.to_lowercase() {
            word if word.parse::<bool>().is_ok() => return Ok(word),
            _ => "one of true, false".to_owned(),
        },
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

/// Kafka's number for the type of a config. Those of brokers and groups are told by their value.
pub(super) fn type_of(name: &str, value: &str) -> i8 {
    match definition(name).map(|(_, kind)| kind) {
        Ok(Boolean) => 1,
        Err(_) if value.parse::<bool>().is_ok() => 1,
        Ok(IntAtLeast(_)) => 3,
        Ok(AtLeast(_)) => 5,
        Err(_) if value.parse::<i64>().is_ok() => 5,
        Ok(Ratio) => 6,
        Ok(List | ListOf(_)) => 7,
        Ok(OneOf(_) | Text) | Err(_) => 2,
    }
}

pub(super) fn has_effect(name: &str) -> bool {
    DEFINITIONS.iter().take_while(|of| of.0 != FIRST_WITHOUT_EFFECT).any(|of| of.0 == name)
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
