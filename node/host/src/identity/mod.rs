//! Who a node is: an id and a cluster for good, and a number for each life, in one small file.
//!
//! ```text
//! millrace 1          format; 2 from feature level 5 on, which stops earlier releases
//! node 9f3c...        16 hex digits, drawn once
//! incarnation 12      grows by one at each start
//! cluster orders      once it has served there
//! checksum 1a2b3c4d   crc32c of the lines above; files of earlier builds have none
//! ```
//!
//! Node ids are small numbers in each cluster's definition: without the name a disk that was mounted in the
//! wrong place could pass for the right one, with other commits on it.
//!
//! A lost or damaged file is rebuilt. The id comes from the command line or the log's meta, and the
//! incarnation from the wall clock in milliseconds, which is far above any count of starts. If peers know a
//! higher one all the same, `rejoin` corrects it.

mod adopted;
pub(crate) mod register_copy;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use common::disk::File;
use common::joined::NODE_ID_MAX;
use common::register::RegisterState;
use common::{Code, Incarnation, NodeId, Peer, Refusal};
use logserver::format::meta::node_of;

use self::adopted::Adopted;
use crate::clock::{seed, wall};
use crate::small_file::{self, Stored};

/// The name that released `--log` filters select.
const LOG_TARGET: &str = "millrace_host::host::identity";

const FILE: &str = "identity";
const FORMAT_MIN: u64 = 1;
const FORMAT: u64 = 2;
/// Incarnations stay below this, so that counting on never overflows.
const INCARNATION_LIMIT: u64 = 1 << 62;

/// Who a directory's node may be.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Claim<'a> {
    /// Whoever it was; this one, when it is new.
    Fresh(u64),
    /// The node of a cluster, and no other.
    Defined(NodeId, &'a str),
}

/// What the file says.
struct Identity {
    format: u64,
    peer: Peer,
    /// None before it has served there.
    cluster: Option<String>,
}

/// Reads who this is, and begins a new life: the file is durable before this returns.
///
/// # Errors
/// When the file can't be read or written, or can't be rebuilt; a refusal when it is another node's, or
/// another cluster's.
pub(crate) fn begin_life(directory: &Path, claim: Claim<'_>) -> Result<Peer> {
    if let Some(adopted) = Adopted::read(directory)? {
        if matches!(claim, Claim::Fresh(_)) {
            let (path, node) = (directory.display(), adopted.node);
            let what = format!("{path} has become {node} of a cluster; start it with --cluster");
            return Err(Refusal::new(Code::IdentityClash, what).into());
        }
        adopted.write(directory)?;
    }
    let owner = log_owner(directory);
    let old = match (Identity::read(directory)?, claim) {
        // The log and the command line agree against the file.
        (Stored::Intact(old), Claim::Defined(node, _))
            if old.peer.node != node && owner == Some(node) =>
        {
            Identity {
                cluster: old.cluster,
                format: old.format,
                ..rebuild(directory, claim, owner)?
            }
        }
        (Stored::Intact(old), _) => old,
        (Stored::Missing, Claim::Fresh(id) | Claim::Defined(NodeId(id), _))
            if owner.is_none() && !has_segments(directory) =>
        {
            let peer = Peer { node: NodeId(id), incarnation: Incarnation::ZERO };
            Identity::new(peer)
        }
        (Stored::Missing | Stored::Damaged, _) => rebuild(directory, claim, owner)?,
    };
    if let Claim::Defined(node, cluster) = claim {
        let found = old.cluster.as_deref().unwrap_or(cluster);
        if (old.peer.node, found) != (node, cluster) {
            let path = directory.join(FILE);
            let (path, is) = (path.display(), old.peer.node);
            let is_standalone = old.cluster.is_none() && is.0 > 2 * NODE_ID_MAX;
            let hint = match (is_standalone, is == node) {
                (true, _) => "; see `millrace cluster adopt`",
                (false, true) => "; for a deliberate copy, see `millrace cluster fork`",
                (false, false) => "",
            };
            let what = format!(
                "{path} belongs to {is} of cluster {found:?}, not to {node} of cluster \
                {cluster:?}{hint}"
            );
            return Err(Refusal::new(Code::IdentityClash, what).into());
        }
    }
    let peer = Peer { incarnation: old.peer.incarnation.plus(1), ..old.peer };
    Identity { peer, ..old }.write(directory)?;
    Ok(peer)
}

/// Gives a restored directory a new node id.
pub fn create_identity(directory: &Path) -> Result<NodeId> {
    Ok(begin_life(directory, Claim::Fresh(seed()))?.node)
}

/// An epoch of this cluster serves here: from now on the directory is of use nowhere else.
///
/// # Errors
/// When the file can't be read or written.
pub fn belong_to(directory: &Path, cluster: &str) -> Result<()> {
    match Identity::read(directory)? {
        Stored::Intact(old @ Identity { cluster: None, .. }) => {
            Identity { cluster: Some(cluster.to_owned()), ..old }.write(directory)
        }
        _ => Ok(()),
    }
}

/// Makes a copied directory that of a node in the file of a new cluster. It can be repeated after a crash.
pub fn transfer_directory(directory: &Path, cluster: &str, register: &RegisterState) -> Result<()> {
    if let Stored::Intact(old) = Identity::read(directory)? {
        Identity { cluster: Some(cluster.to_owned()), ..old }.write(directory)?;
    }
    match directory.join("log").try_exists()? {
        true => register_copy::write_register_copy(directory, register),
        false => Ok(()),
    }
}

/// The node and cluster of a directory. Without an intact identity file, the log names the node.
///
/// # Errors
/// When the file can't be read, or has a newer format.
pub fn identity_of(directory: &Path) -> Result<Option<(NodeId, Option<String>)>> {
    Ok(match Identity::read(directory)? {
        Stored::Intact(identity) => Some((identity.peer.node, identity.cluster)),
        _ => log_owner(directory).map(|node| (node, None)),
    })
}

/// Refuses a directory whose identity has a newer format. Changes nothing.
pub fn check_format(directory: &Path) -> Result<()> {
    Adopted::read(directory)?;
    Identity::read(directory).map(drop)
}

/// Makes a standalone node's directory that of `node`. It can be repeated after a crash.
///
/// # Errors
/// When a file can't be read or written.
pub fn adopt_log(directory: &Path, node: NodeId) -> Result<()> {
    let log = id_in_meta(directory).context("corrupt_log: no meta file names the node")?;
    Adopted { node, log }.write(directory)?;
    let incarnation = match Identity::read(directory)? {
        Stored::Intact(old) => old.peer.incarnation,
        _ => Incarnation(wall().0 / 1000),
    };
    Identity::new(Peer { node, incarnation }).write(directory)
}

/// The id that the log files of `node` carry.
///
/// # Errors
/// When a file can't be read, or has a newer format.
pub fn id_in_log(directory: &Path, node: NodeId) -> Result<NodeId> {
    // A salvage writes the log anew, under the node's own id.
    let is_in_force = |of: &Adopted| of.node == node && id_in_meta(directory) != Some(node);
    Ok(Adopted::read(directory)?.filter(is_in_force).map_or(node, |adopted| adopted.log))
}

/// Makes the next incarnation follow `used`.
pub(crate) fn continue_after(directory: &Path, used: Incarnation) -> Result<()> {
    // A file that was lost meanwhile is rebuilt by the next start.
    let Stored::Intact(mut identity) = Identity::read(directory)? else { return Ok(()) };
    identity.peer.incarnation = used;
    identity.write(directory)
}

fn raise_format(directory: &Path) -> Result<()> {
    match Identity::read(directory)? {
        Stored::Intact(old) if old.format < FORMAT => {
            Identity { format: FORMAT, ..old }.write(directory)
        }
        _ => Ok(()),
    }
}

fn rebuild(directory: &Path, claim: Claim<'_>, owner: Option<NodeId>) -> Result<Identity> {
    let path = directory.join(FILE);
    let what = format!("{} is missing or damaged", path.display());
    let node = match (claim, owner) {
        (Claim::Defined(node, _), Some(owner)) if owner != node => {
            let detail = format!("{what}, and the log belongs to {owner}, not {node}");
            return Err(Refusal::new(Code::IdentityClash, detail).into());
        }
        (Claim::Defined(node, _), _) | (Claim::Fresh(_), Some(node)) => node,
        (Claim::Fresh(_), None) => {
            let detail = format!("{what}, and no meta file of the log names the node");
            return Err(Refusal::new(Code::Corrupt, detail)).context("corrupt_identity");
        }
    };
    tracing::warn!(target: LOG_TARGET, code = "identity_repaired", "{what}: rebuilding it for {node}");
    let incarnation = Incarnation(wall().0 / 1000);
    Ok(Identity::new(Peer { node, incarnation }))
}

/// The node that the log belongs to.
fn log_owner(directory: &Path) -> Option<NodeId> {
    let id = id_in_meta(directory)?;
    let adopted = Adopted::read(directory).ok().flatten().filter(|adopted| adopted.log == id);
    Some(adopted.map_or(id, |adopted| adopted.node))
}

/// The id in an intact meta slot of the log.
fn id_in_meta(directory: &Path) -> Option<NodeId> {
    (0..2).find_map(|slot| {
        let bytes = fs::read(directory.join("log").join(File::Meta(slot).name())).ok()?;
        node_of(&bytes)
    })
}

fn has_segments(directory: &Path) -> bool {
    let mut entries = fs::read_dir(directory.join("log")).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with("segment-"))
}

impl Identity {
    const fn new(peer: Peer) -> Self {
        Self { format: FORMAT_MIN, peer, cluster: None }
    }

    fn read(directory: &Path) -> Result<Stored<Self>> {
        small_file::read(&directory.join(FILE), |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let format = text.lines().next().and_then(|line| line.strip_prefix("millrace "));
            small_file::check_format(format.and_then(|format| format.parse().ok()), FORMAT)?;
            Ok(Self::parse(&text))
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let mut field = |name: &str| lines.next()?.strip_prefix(name);
        let format = field("millrace ")?.parse().ok().filter(|format| *format >= FORMAT_MIN)?;
        let node = NodeId(u64::from_str_radix(field("node ")?, 16).ok()?);
        let incarnation = Incarnation(field("incarnation ")?.parse().ok()?);
        let cluster = field("cluster ").map(str::to_owned);
        // A damaged line break must not turn the checksum into part of the cluster's name.
        let has_checksum = text.contains("checksum ");
        let identity = Self { format, peer: Peer { node, incarnation }, cluster };
        let expected = if has_checksum { identity.text() } else { identity.fields() };
        (text == expected && incarnation.0 < INCARNATION_LIMIT).then_some(identity)
    }

    fn fields(&self) -> String {
        let Peer { node: NodeId(node), incarnation: Incarnation(incarnation) } = self.peer;
        let format = self.format;
        let mut text = format!("millrace {format}\nnode {node:016x}\nincarnation {incarnation}\n");
        if let Some(cluster) = &self.cluster {
            text += &format!("cluster {cluster}\n");
        }
        text
    }

    fn text(&self) -> String {
        small_file::with_checksum(&self.fields())
    }

    fn write(&self, directory: &Path) -> Result<()> {
        small_file::replace(directory, FILE, self.text().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_stays_and_lives_are_counted() {
        let directory = tempfile::tempdir().unwrap();
        let first = begin_life(directory.path(), Claim::Fresh(77)).unwrap();
        assert_eq!((first.node, first.incarnation), (NodeId(77), Incarnation(1)));
        let second = begin_life(directory.path(), Claim::Fresh(99)).unwrap();
        assert_eq!((second.node, second.incarnation), (NodeId(77), Incarnation(2)));
        let error = begin_life(directory.path(), Claim::Defined(NodeId(7), "a")).unwrap_err();
        let code = error.downcast_ref().map(Refusal::code);
        assert_eq!(code, Some(Code::IdentityClash), "{error}");
        let third = begin_life(directory.path(), Claim::Defined(NodeId(77), "a")).unwrap();
        assert_eq!(third.incarnation, Incarnation(3), "a refusal is no life");
        // Who was started in the wrong place and never served there is at home elsewhere.
        let at_home = Claim::Defined(NodeId(77), "b");
        assert!(begin_life(directory.path(), at_home).is_ok());
        belong_to(directory.path(), "b").unwrap();
        let error = begin_life(directory.path(), Claim::Defined(NodeId(77), "a")).unwrap_err();
        assert!(
            error.to_string().contains("of cluster \"b\", not to n77 of cluster \"a\""),
            "{error}"
        );
        assert_eq!(begin_life(directory.path(), at_home).unwrap().incarnation, Incarnation(5));
        fs::write(directory.path().join(FILE), "hello").unwrap();
        let error = begin_life(directory.path(), Claim::Fresh(1)).unwrap_err();
        assert_eq!(error.downcast_ref().map(Refusal::code), Some(Code::Corrupt), "{error}");
    }

    #[test]
    fn files_without_a_checksum_are_read_and_no_damage_changes_the_peer() {
        let released = "millrace 1\nnode 0000000000000002\nincarnation 12\ncluster blue\n";
        let identity = Identity::parse(released).unwrap();
        assert_eq!(identity.peer, Peer { node: NodeId(2), incarnation: Incarnation(12) });
        let text = identity.text();
        assert!(text.starts_with(released), "earlier builds read the first four lines");
        for bit in 0..text.len() * 8 {
            let mut flipped = text.clone().into_bytes();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Identity::parse(&String::from_utf8_lossy(&flipped)).is_none(), "bit {bit}");
            assert!(Identity::parse(&text[..bit / 8]).is_none_or(|cut| cut.peer == identity.peer));
        }
        assert!(Identity::parse(&released.replace("12", &u64::MAX.to_string())).is_none());
    }
}
