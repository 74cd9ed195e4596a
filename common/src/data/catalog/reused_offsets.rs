//! What happens when a native reader names an offset that a restore or salvage may have assigned again.
//!
//! An offset does not show which history it is from, so only an operator knows when no reader still stores
//! a lost one. The choice is the name of an empty internal stream, `__offsets/FORK/CHOICE`.

use super::{Catalog, Fork};
use crate::{Code, Offset, Refusal, StreamId};

pub(super) const PREFIX: &str = "__offsets/";

/// An operator's choice. Without one, readers get a warning, because released programs expect no error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ReusedOffsets {
    /// Such offsets fail with [`Code::AbandonedVersion`] until they are allowed.
    Refuse,
    /// No reader has the offset of a record that was lost so far.
    Allow,
}

impl ReusedOffsets {
    /// The stream whose existence records this choice.
    #[must_use]
    pub fn stream_name(self, fork: &Fork) -> String {
        let choice = match self {
            Self::Refuse => "refuse",
            Self::Allow => "allow",
        };
        format!("{PREFIX}{}/{choice}", fork.version.0)
    }
}

impl Catalog {
    /// Checks an offset that a reader may have stored before a fork, and returns a warning if it did not
    /// survive that fork.
    ///
    /// # Errors
    /// Instead of the warning, under [`ReusedOffsets::Refuse`].
    pub fn check_offset(
        &self,
        stream: StreamId,
        offset: Offset,
    ) -> Result<Option<String>, Refusal> {
        let has =
            |fork, choice: ReusedOffsets| self.find_internal(&choice.stream_name(fork)).is_some();
        let open = self.forks.values().rev().take_while(|fork| !has(fork, ReusedOffsets::Allow));
        // A stream that is newer than the fork may replace a lost one.
        let end = |fork: &Fork| fork.ends.get(&stream).copied().unwrap_or_default();
        let Some(fork) = open.clone().find(|fork| end(fork) < offset && offset < Offset(u64::MAX))
        else {
            return Ok(None);
        };
        let detail = format!(
            "offset {} of {stream} skips records if it was stored before the restore or salvage at {}; \
             in that case, continue at {}. See `millrace cluster reused-offsets --help`",
            offset.0,
            fork.version,
            end(fork).0
        );
        match open.into_iter().any(|fork| has(fork, ReusedOffsets::Refuse)) {
            true => Err(Refusal::new(Code::AbandonedVersion, detail)),
            false => Ok(Some(detail)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Version;
    use crate::catalog::Kind;

    #[test]
    fn allowing_covers_the_earlier_forks_and_refusing_lasts_until_then() {
        let (mut catalog, stream) = (Catalog::default(), StreamId(17));
        // Offsets 0 to 4: accepted, accepted with a warning, or refused.
        for (version, end, choice, expected) in [
            (1, 2, None, "...ww"),
            (2, 3, Some("__offsets/2/refuse"), "...rr"),
            (3, 1, None, "..rrr"),
            (4, 1, Some("__offsets/4/allow"), "....."),
            (5, 3, None, "....w"),
        ] {
            let ends = [(stream, Offset(end))].into();
            let fork = Fork { ends, ..Fork::new(Version::ZERO, Version(version)) };
            catalog.apply(&fork.records(catalog.clone(), catalog.next_id())[0]).unwrap();
            if let Some(name) = choice {
                catalog
                    .apply(&catalog.creation_of_kind(name, catalog.next_id(), Kind::Internal))
                    .unwrap();
            }
            let outcomes = (0..5).map(|at| match catalog.check_offset(stream, Offset(at)) {
                Ok(None) => '.',
                Ok(Some(_)) => 'w',
                Err(_) => 'r',
            });
            assert_eq!(String::from_iter(outcomes), expected, "after fork {version}");
        }
        assert!(catalog.check_offset(StreamId(18), Offset(1)).unwrap().is_some());
        assert_eq!(catalog.check_offset(stream, Offset(u64::MAX)), Ok(None));
    }
}
