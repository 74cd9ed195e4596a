//! The file `damage`: where this node has found damage that is not repaired. After a restart, those places
//! count as damaged until they are read again, which happens first.
//!
//! ```text
//! millrace 1
//! segment 7                   a segment with corrupt blocks
//! archive 24041935            the last version of a missing or damaged object
//! checksum 5e6f7a8b           crc32c of the lines above
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use common::{SegmentId, Version};

use crate::small_file::{self, Stored};

const FILE: &str = "damage";
const FORMAT: u64 = 1;

pub(super) struct DamageFile {
    directory: PathBuf,
    stored: KnownDamage,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct KnownDamage {
    pub(super) segments: BTreeSet<SegmentId>,
    pub(super) archived: BTreeSet<Version>,
}

impl DamageFile {
    /// If the file itself is damaged, the scrubs find its entries again.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        let stored = match small_file::read(&directory.join(FILE), KnownDamage::parse)? {
            Stored::Intact(damage) => damage,
            Stored::Missing | Stored::Damaged => KnownDamage::default(),
        };
        Ok(Self { directory: directory.to_owned(), stored })
    }

    pub(super) const fn stored(&self) -> &KnownDamage {
        &self.stored
    }

    /// After an error, the next call tries again.
    pub(super) fn save_if_changed(&mut self, damage: KnownDamage) {
        if damage == self.stored {
            return;
        }
        match small_file::replace(&self.directory, FILE, damage.text().as_bytes()) {
            Ok(()) => self.stored = damage,
            Err(error) => tracing::debug!("the list of damage is not stored yet: {error:#}"),
        }
    }
}

impl KnownDamage {
    fn parse(bytes: &[u8]) -> Result<Option<Self>> {
        let text = String::from_utf8_lossy(bytes);
        let numbers = |name: &'static str| {
            text.lines().filter_map(move |line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        small_file::check_format(numbers("millrace ").next(), FORMAT)?;
        let damage = Self {
            segments: numbers("segment ").map(SegmentId).collect(),
            archived: numbers("archive ").map(Version).collect(),
        };
        Ok((damage.text() == text).then_some(damage))
    }

    fn text(&self) -> String {
        let mut lines = format!("millrace {FORMAT}\n");
        lines.extend(self.segments.iter().map(|segment| format!("segment {}\n", segment.0)));
        lines.extend(self.archived.iter().map(|version| format!("archive {}\n", version.0)));
        small_file::with_checksum(&lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_a_changed_line_is_noticed() {
        let text = small_file::with_checksum("millrace 1\nsegment 7\narchive 24041935\n");
        let damage =
            KnownDamage { segments: [SegmentId(7)].into(), archived: [Version(24_041_935)].into() };
        assert_eq!(KnownDamage::parse(text.as_bytes()).unwrap(), Some(damage));
        assert_eq!(KnownDamage::parse(text.replace("t 7", "t 8").as_bytes()).unwrap(), None);
    }
}
