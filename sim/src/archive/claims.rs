//! What the checker was told about the log. At the end, each claim is compared with what log servers
//! accepted.

use std::collections::BTreeMap;

use common::{Offset, StreamId, Version};

use crate::oracle::Violation;

/// A stream's blocks: the version, the first offset and the number of records of each.
pub(crate) type Blocks = BTreeMap<Version, (Offset, u32)>;

#[derive(Debug)]
pub(crate) struct Claim {
    /// The rule that it breaks if it is wrong.
    pub(super) rule: &'static str,
    pub(crate) stream: StreamId,
    pub(super) fact: Fact,
}

#[derive(Debug)]
pub(super) enum Fact {
    /// These are all blocks above the first version, through the second.
    Blocks(Version, Version, Blocks),
    /// The records after this version start at this offset.
    Position(Version, Offset),
    /// The records through this version reach at least this offset.
    Reaches(Version, Offset),
    /// The block that has the first offset starts at the second.
    Seek(Offset, Offset),
}

impl Claim {
    pub(crate) fn judge(&self, log: &Blocks) -> Result<(), Violation> {
        let Self { rule, stream, fact } = self;
        let end = |(base, count): &(Offset, u32)| base.plus(u64::from(*count));
        let is_true = match fact {
            Fact::Blocks(after, through, blocks) => {
                log.range(after.plus(1)..).take_while(|(version, _)| *version <= through).eq(blocks)
            }
            Fact::Position(version, offset) => {
                log.range(..=version).next_back().map_or(Offset::ZERO, |(_, block)| end(block))
                    == *offset
            }
            Fact::Reaches(version, offset) => {
                log.range(..=version).any(|(_, block)| end(block) >= *offset)
            }
            Fact::Seek(asked, found) => {
                log.values().find(|block| end(block) > *asked).is_some_and(|of| of.0 == *found)
            }
        };
        let detail = || format!("{stream}: {fact:?}, but the log has {log:?}");
        if is_true { Ok(()) } else { Err(Violation { rule, detail: detail() }) }
    }
}
