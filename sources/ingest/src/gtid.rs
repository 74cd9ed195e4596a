//! Positions in the binlog, in the text forms of MySQL and MariaDB.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

const INVALID: &str = "an invalid GTID position";

/// MySQL's `UUID:1-5:8,UUID:TAG:1-2`: sorted, inclusive ranges for each UUID, or UUID and tag.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct GtidSet(BTreeMap<String, Vec<(u64, u64)>>);

/// MariaDB's `DOMAIN-SERVER-SEQUENCE,..`: the last server and sequence number of each domain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Domains(pub(crate) BTreeMap<u64, (u64, u64)>);

impl GtidSet {
    pub(crate) fn insert(&mut self, origin: String, range: (u64, u64)) {
        let ranges = self.0.entry(origin).or_default();
        ranges.insert(ranges.partition_point(|other| *other < range), range);
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
    }

    /// For each origin, the set without that origin's last transaction.
    pub(crate) fn predecessors(&self) -> impl Iterator<Item = Self> {
        self.0.keys().map(|origin| {
            let mut set = self.clone();
            let mut ranges = set.0.remove(origin).unwrap_or_default();
            let shortened = ranges.pop().filter(|(first, last)| first < last);
            ranges.extend(shortened.map(|(first, last)| (first, last - 1)));
            ranges.into_iter().for_each(|range| set.insert(origin.clone(), range));
            set
        })
    }

    /// The number of transactions that only `other` has.
    pub(crate) fn distance_to(&self, other: &Self) -> u64 {
        let size = |first: u64, last: u64| last.saturating_add(1).saturating_sub(first);
        let ranges =
            other.0.iter().flat_map(|(origin, ranges)| ranges.iter().map(move |it| (origin, *it)));
        let missing = ranges.map(|(origin, (first, last))| {
            let own = self.0.get(origin).into_iter().flatten();
            size(first, last) - own.map(|own| size(first.max(own.0), last.min(own.1))).sum::<u64>()
        });
        missing.fold(0, u64::saturating_add)
    }
}

impl Domains {
    /// For each domain, the position before its last transaction if the same server wrote the one before.
    pub(crate) fn predecessors(&self) -> impl Iterator<Item = Self> {
        self.0.iter().map(|(&domain, &(server, sequence))| {
            let mut domains = self.0.clone();
            domains.insert(domain, (server, sequence.saturating_sub(1)));
            domains.retain(|_, (_, sequence)| *sequence > 0);
            Self(domains)
        })
    }

    pub(crate) fn distance_to(&self, other: &Self) -> u64 {
        let own = |domain| self.0.get(domain).map_or(0, |(_, sequence)| *sequence);
        let missing =
            other.0.iter().map(|(domain, (_, sequence))| sequence.saturating_sub(own(domain)));
        missing.fold(0, u64::saturating_add)
    }
}

impl TryFrom<String> for GtidSet {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-:,\n".contains(&byte)) {
            return Err(INVALID);
        }
        let mut set = Self::default();
        for item in text.split_terminator(',') {
            let (uuid, parts) = item.trim().split_once(':').ok_or(INVALID)?;
            let mut origin = uuid.to_owned();
            for part in parts.split(':') {
                if part.starts_with(|first: char| first.is_ascii_digit()) {
                    let (first, last) = part.split_once('-').unwrap_or((part, part));
                    set.insert(
                        origin.clone(),
                        first.parse().ok().zip(last.parse().ok()).ok_or(INVALID)?,
                    );
                } else {
                    origin = format!("{uuid}:{part}");
                }
            }
        }
        Ok(set)
    }
}

impl TryFrom<String> for Domains {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let parse = |item: &str| {
            let mut numbers = item.splitn(3, '-').map(|number| number.parse().ok());
            Some((numbers.next()??, (numbers.next()??, numbers.next()??)))
        };
        text.split_terminator(',').map(parse).collect::<Option<_>>().map(Self).ok_or(INVALID)
    }
}

impl fmt::Display for GtidSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (origin, ranges)) in self.0.iter().enumerate() {
            write!(f, "{}{origin}", if index == 0 { "" } else { "," })?;
            ranges.iter().try_for_each(|(first, last)| write!(f, ":{first}-{last}"))?;
        }
        Ok(())
    }
}

impl fmt::Display for Domains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items = self
            .0
            .iter()
            .map(|(domain, (server, sequence))| format!("{domain}-{server}-{sequence}"));
        f.write_str(&items.collect::<Vec<_>>().join(","))
    }
}

impl From<GtidSet> for String {
    fn from(set: GtidSet) -> Self {
        set.to_string()
    }
}

impl From<Domains> for String {
    fn from(domains: Domains) -> Self {
        domains.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_agree_with_bit_masks() {
        let set = |mask: u32| {
            let mut set = GtidSet::default();
            let numbers = [3, 0, 5, 1, 4, 2].into_iter().filter(|bit| mask >> bit & 1 == 1);
            numbers.for_each(|number| set.insert("a:tag".to_owned(), (number, number)));
            set
        };
        for (own, other) in (0..64 * 64).map(|both| (both / 64, both % 64)) {
            assert_eq!(set(own).distance_to(&set(other)), u64::from((other & !own).count_ones()));
            assert_eq!(set(own).to_string().try_into(), Ok(set(own)));
        }
        let parsed = GtidSet::try_from("b:1-3:4:t:7,\na:2".to_owned()).unwrap();
        assert_eq!(parsed.to_string(), "a:2-2,b:1-4,b:t:7-7");
    }
}
