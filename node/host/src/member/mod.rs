//! What a node that has joined knows of itself: one small file in its directory.
//!
//! ```text
//! DIR/member   { "format": 1, "disk": "9f3c...", "card": {...},          drawn before it first asks
//!                "joined": { "node": 4, "cluster": "blue", ... } }       once the register holds its card
//! ```
//!
//! With `joined` and the same card the node can start when nobody answers: the cluster may be down.
//!
//! The disk id cannot be recovered from anywhere else, so `member.copy` holds the same content, and either
//! file repairs the other. The key `checksum` covers all other keys; files of earlier builds have none.
//!
//! # Invariants
//! - The directory's [`DiskId`] is durable before the cluster hears of it, so that a crash while joining
//!   costs no second number.

pub(crate) mod place;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use common::joined::{DiskId, NODE_ID_MAX, NodeCard};
use common::{Code, NodeId, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::place::Place;
use crate::definition::DefinedNode;
use crate::small_file::{self, Stored};

const FILE: &str = "member";
const COPY: &str = "member.copy";
const FORMAT: u32 = 1;

/// The file's content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    format: u32,
    /// 16 hex digits.
    disk: String,
    card: Card,
    joined: Option<Standing>,
}

/// What the node says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Card {
    pub address: String,
    pub label: String,
    pub tls_name: String,
}

/// What the cluster has told it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Standing {
    /// Its number.
    pub node: u64,
    pub cluster: String,
    pub proxies: usize,
    /// All nodes, itself included.
    pub nodes: Vec<(u64, Card)>,
}

/// Keeps other processes from asking the cluster in this directory's name.
#[derive(Clone, Debug)]
pub struct MemberLock(#[expect(dead_code, reason = "it is held, not looked at")] Arc<File>);

impl MemberLock {
    /// Takes the lock of a directory, which is made when there is none.
    ///
    /// # Errors
    /// When another process has it, or the directory can't be written.
    pub fn take(directory: &Path) -> Result<Self> {
        crate::identity::check_format(directory)?;
        common::durable::create_dir_all(directory)
            .with_context(|| directory.display().to_string())?;
        let file = File::create(directory.join("member.lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Self(Arc::new(file))),
            Err(TryLockError::WouldBlock) => {
                bail!("the directory {} is in use by another process", directory.display())
            }
            Err(TryLockError::Error(error)) => Err(error).context("member.lock"),
        }
    }
}

impl Member {
    /// What the directory's file says, for this card. A new directory's file is durable before this returns.
    ///
    /// # Errors
    /// When it can't be read or written, or the directory is that of a node that did not join.
    pub fn open(directory: &Path, card: Card, fresh: DiskId) -> Result<Self> {
        let path = directory.join(FILE);
        let copy = small_file::read(&directory.join(COPY), parse)?;
        let first = small_file::read(&path, parse)?;
        let disk = match (&first, &copy) {
            // A file from before the join is older than one from after it.
            (Stored::Intact(Self { joined: None, .. }), Stored::Intact(old))
            | (Stored::Intact(old), _)
            | (_, Stored::Intact(old)) => {
                if first != copy {
                    let path = path.display();
                    tracing::warn!(
                        code = "member_repaired",
                        "{path} and {COPY} differ: rewriting both"
                    );
                    old.write(directory)?;
                }
                // Another card is written down once the register holds it: until then the old one stands.
                let joined = old.joined.clone().filter(|_| old.card == card);
                return Ok(Self { card, joined, ..old.clone() });
            }
            (Stored::Missing, Stored::Missing) => {
                if directory.join("identity").exists() {
                    let what = format!(
                        "cannot use --join: {} belongs to a standalone node or one in a cluster \
                        file",
                        directory.display()
                    );
                    return Err(Refusal::new(Code::IdentityClash, what).into());
                }
                format!("{:016x}", fresh.0)
            }
            _ => {
                let detail = format!("{} is damaged, and has no intact copy", path.display());
                return Err(Refusal::new(Code::Corrupt, detail)).context("corrupt_member");
            }
        };
        let member = Self { format: FORMAT, disk, card, joined: None };
        member.write(directory)?;
        Ok(member)
    }

    /// The directory's file, if its node was started with `--join`.
    ///
    /// # Errors
    /// When it can't be read, or is damaged.
    pub fn read(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FILE);
        match (small_file::read(&path, parse)?, small_file::read(&directory.join(COPY), parse)?) {
            (Stored::Intact(Self { joined: None, .. }), Stored::Intact(member))
            | (Stored::Intact(member), _)
            | (_, Stored::Intact(member)) => Ok(Some(member)),
            (Stored::Missing, Stored::Missing) => Ok(None),
            _ => anyhow::bail!("{} is damaged, and has no intact copy", path.display()),
        }
    }

    /// What it asks the cluster with.
    ///
    /// # Errors
    /// What is wrong with the card.
    pub fn card(&self) -> Result<NodeCard> {
        let disk = DiskId(u64::from_str_radix(&self.disk, 16).context("disk")?);
        let Card { address, label, tls_name } = self.card.clone();
        let card = NodeCard { disk, address, label, tls_name };
        card.check().map_err(anyhow::Error::msg)?;
        Ok(card)
    }

    /// What the node says of itself.
    pub fn own_card(&self) -> Card {
        self.card.clone()
    }

    /// The register holds the card: from now on the node starts by itself.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn take(&mut self, directory: &Path, standing: Standing) -> Result<()> {
        self.joined = Some(standing);
        self.write(directory)
    }

    /// Its place, once it has joined.
    pub fn place(&self, ca: PathBuf, lock: &MemberLock) -> Option<Place> {
        let standing = self.joined.as_ref()?;
        let known = |(id, card): &(u64, Card)| DefinedNode {
            id: NodeId(*id),
            address: card.address.clone(),
            label: card.label.clone(),
            tls_name: card.tls_name.clone(),
            identity: None,
        };
        Some(Place {
            node: NodeId(standing.node),
            cluster: standing.cluster.clone(),
            ca,
            nodes: standing.nodes.iter().map(known).collect(),
            checksum: None,
            proxies: standing.proxies,
            leads: None,
            lock: Some(lock.clone()),
        })
    }

    fn write(&self, directory: &Path) -> Result<()> {
        let mut json = serde_json::to_value(self)?;
        json["checksum"] = self.checksum()?.into();
        let bytes = serde_json::to_vec_pretty(&json)?;
        small_file::replace(directory, FILE, &bytes)?;
        small_file::replace(directory, COPY, &bytes)
    }

    fn checksum(&self) -> Result<u32> {
        Ok(crc32c::crc32c(&serde_json::to_vec(self)?))
    }
}

/// For a node that becomes one of a cluster file.
#[doc(hidden)]
pub fn remove_member(directory: &Path) -> Result<()> {
    for path in [COPY, FILE].map(|name| directory.join(name)).iter().filter(|path| path.exists()) {
        std::fs::remove_file(path).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn parse(bytes: &[u8]) -> Result<Option<Member>> {
    let Ok(json) = serde_json::from_slice::<Value>(bytes) else { return Ok(None) };
    small_file::check_format(json["format"].as_u64(), FORMAT.into())?;
    let Ok(member) = Member::deserialize(&json) else { return Ok(None) };
    let is_node = |id: u64| id <= NODE_ID_MAX;
    let has_valid_ids =
        |joined: &Standing| is_node(joined.node) && joined.nodes.iter().all(|(id, _)| is_node(*id));
    let is_intact = member.format == FORMAT
        && (json["checksum"].is_null() || json["checksum"] == member.checksum()?)
        && u64::from_str_radix(&member.disk, 16).is_ok()
        && member.joined.as_ref().is_none_or(has_valid_ids);
    Ok(is_intact.then_some(member))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn card(address: &str) -> Card {
        let (label, tls_name) = (String::new(), "n".to_owned());
        Card { address: address.to_owned(), label, tls_name }
    }

    #[test]
    fn a_directory_keeps_its_disk_and_asks_again_with_another_card() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path();
        let lock = MemberLock::take(directory).unwrap();
        assert!(MemberLock::take(directory).is_err(), "it is taken");
        let mut member = Member::open(directory, card("a:1"), DiskId(7)).unwrap();
        assert_eq!(member.card().unwrap().disk, DiskId(7));
        assert!(member.place(PathBuf::new(), &lock).is_none(), "it has not joined");
        let nodes = vec![(1, card("z:1")), (4, card("a:1"))];
        let standing = Standing { node: 4, cluster: "blue".to_owned(), proxies: 2, nodes };
        member.take(directory, standing).unwrap();
        let again = Member::open(directory, card("a:1"), DiskId(8)).unwrap();
        assert_eq!(again, member);
        let place = again.place(PathBuf::new(), &lock).unwrap();
        assert_eq!((place.node, place.nodes.len(), place.leads), (NodeId(4), 2, None));
        let moved = Member::open(directory, card("b:2"), DiskId(9)).unwrap();
        assert_eq!(Member::open(directory, card("a:1"), DiskId(9)).unwrap(), member, "not yet");
        assert_eq!(moved.card().unwrap().disk, DiskId(7), "the same directory");
        assert!(
            moved.place(PathBuf::new(), &lock).is_none(),
            "the cluster does not know where it is now"
        );
    }

    #[test]
    fn a_directory_of_another_kind_and_a_damaged_file_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("identity"), "").unwrap();
        let refused = Member::open(temp.path(), card("a:1"), DiskId(7)).unwrap_err();
        let code = refused.downcast_ref().map(Refusal::code);
        assert_eq!(code, Some(Code::IdentityClash), "{refused}");
        fs::write(temp.path().join(FILE), "{").unwrap();
        let damaged = Member::open(temp.path(), card("a:1"), DiskId(7)).unwrap_err();
        assert!(format!("{damaged:#}").contains("is damaged"), "{damaged:#}");
    }

    #[test]
    fn either_file_repairs_the_other_and_a_newer_format_is_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        let open = |fresh| Member::open(temp.path(), card("a:1"), DiskId(fresh));
        let read = |name| fs::read_to_string(temp.path().join(name)).unwrap();
        let mut member = open(7).unwrap();
        let older = read(FILE);
        let nodes = vec![(4, card("a:1"))];
        let standing = Standing { node: 4, cluster: "blue".to_owned(), proxies: 2, nodes };
        member.take(temp.path(), standing).unwrap();
        let good = read(FILE);
        let (flipped, zeroed) = (good.replace("0007", "0006"), "\0".repeat(good.len()));
        for name in [FILE, COPY] {
            let path = temp.path().join(name);
            for bad in [Some(&flipped[..]), Some(&zeroed), Some(&good[..40]), Some(&older), None] {
                bad.map_or_else(|| fs::remove_file(&path), |bad| fs::write(&path, bad)).unwrap();
                assert_eq!((open(8).unwrap(), read(name)), (member.clone(), good.clone()));
            }
        }
        let without_checksum = serde_json::to_vec(&member).unwrap();
        assert_eq!(parse(&without_checksum).unwrap(), Some(member));
        let newer = r#"{"format": 2}"#;
        fs::write(temp.path().join(FILE), newer).unwrap();
        assert_eq!(open(8).unwrap_err().downcast_ref().map(Refusal::code), Some(Code::Unsupported));
        assert_eq!(read(FILE), newer);
    }
}
