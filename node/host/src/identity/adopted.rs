//! The file `adopted`: the log of this cluster node was written by a standalone node.
//!
//! ```text
//! millrace 1          format
//! node 1              the id in the cluster
//! log 9f3c...         16 hex digits: the standalone node's id
//! checksum 1a2b3c4d   crc32c of the lines above
//! ```
//!
//! Every page of a log names its node, so the log keeps the old id instead of being rewritten. The file has a
//! copy, because the log does not open without it.

use std::path::Path;

use anyhow::Result;
use common::NodeId;

use crate::small_file::{self, Stored};

const FILES: [&str; 2] = ["adopted", "adopted.copy"];
const FORMAT: u64 = 1;

/// What the file says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Adopted {
    pub(super) node: NodeId,
    pub(super) log: NodeId,
}

impl Adopted {
    /// `None` if neither copy is intact.
    pub(super) fn read(directory: &Path) -> Result<Option<Self>> {
        for name in FILES {
            if let Stored::Intact(adopted) = small_file::read(&directory.join(name), Self::parse)? {
                return Ok(Some(adopted));
            }
        }
        Ok(None)
    }

    /// Writes the copies that differ. Both are durable when this returns.
    pub(super) fn write(self, directory: &Path) -> Result<()> {
        for name in FILES {
            if small_file::read(&directory.join(name), Self::parse)? != Stored::Intact(self) {
                small_file::replace(directory, name, self.text().as_bytes())?;
            }
        }
        Ok(())
    }

    fn parse(bytes: &[u8]) -> Result<Option<Self>> {
        let text = String::from_utf8_lossy(bytes);
        let field = |name, radix| {
            let digits = text.lines().find_map(|line| line.strip_prefix(name))?;
            u64::from_str_radix(digits, radix).ok()
        };
        small_file::check_format(field("millrace ", 10), FORMAT)?;
        let ids = field("node ", 10).zip(field("log ", 16));
        let adopted = ids.map(|(node, log)| Self { node: NodeId(node), log: NodeId(log) });
        Ok(adopted.filter(|adopted| adopted.text() == text))
    }

    fn text(self) -> String {
        let fields = format!("millrace {FORMAT}\nnode {}\nlog {:016x}\n", self.node.0, self.log.0);
        small_file::with_checksum(&fields)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const STORED: &str = "millrace 1\nnode 1\nlog 9f3c000000000abc\nchecksum 26c6088d\n";

    #[test]
    fn format_1_is_read_and_either_copy_repairs_the_other() {
        let adopted = Adopted { node: NodeId(1), log: NodeId(0x9f3c_0000_0000_0abc) };
        for (intact, damaged) in [(FILES[0], FILES[1]), (FILES[1], FILES[0])] {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join(damaged), STORED.replace("abc", "abd")).unwrap();
            assert_eq!(Adopted::read(directory.path()).unwrap(), None);
            fs::write(directory.path().join(intact), STORED).unwrap();
            assert_eq!(Adopted::read(directory.path()).unwrap(), Some(adopted));
            adopted.write(directory.path()).unwrap();
            assert_eq!(fs::read_to_string(directory.path().join(damaged)).unwrap(), STORED);
        }
    }
}
