//! Runs the checks of opening on a directory without changing it, so that tools agree with the server.

use std::collections::VecDeque;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fs, io};

use common::disk::{DiskCompletion, DiskError, DiskOp, DiskOutput, File};
use common::{
    Cx, Endpoint, Epoch, Halt, Incarnation, Knobs, NodeId, Output, Prng, Role, Time, Version,
    WallTime,
};

use super::Log;

/// The state that a log server would find in a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogSummary {
    /// The last version, inclusive.
    pub last: Version,
    /// The highest version that the log knows to be committed.
    pub known_committed: Version,
    /// The epoch of the newest lock.
    pub locked: Epoch,
    /// The latest epoch that recruited the log, or that it was catching up in.
    pub epoch: Epoch,
    /// The version that the log had when `epoch` began.
    pub epoch_start: Version,
    /// The newest published generation that the log is known to have been a member of; zero in meta format 1.
    pub member_of: Epoch,
}

/// Opens the log of `node` in `path` read-only.
///
/// # Errors
/// The halt that a single node would report.
pub fn open_read_only(path: &Path, node: NodeId) -> Result<LogSummary, Halt> {
    let (knobs, mut rng, mut out) = (Knobs::default(), Prng::new(0), Vec::new());
    let me = Endpoint { node, incarnation: Incarnation::ZERO, role: Role::LogServer };
    let mut cx =
        Cx { now: Time::ZERO, wall: WallTime(0), knobs: &knobs, rng: &mut rng, me, out: &mut out };
    let mut log = Log::new(node);
    log.open(&mut cx);
    let mut outputs = VecDeque::new();
    loop {
        outputs.extend(cx.out.drain(..));
        let request = match outputs.pop_front().expect("opening ends in a write or a halt") {
            Output::Disk(request) => request,
            Output::Halt(halt) => return Err(halt),
            _ => continue,
        };
        let result = match request.op {
            DiskOp::List => list(path),
            DiskOp::Read { file, offset, bytes } => read(&path.join(file.name()), offset, bytes),
            // Nothing is written before every check has passed.
            _ => break,
        };
        let result = result.map_err(|error| DiskError::Io { detail: error.to_string() });
        log.handle_disk(&mut cx, DiskCompletion { id: request.id, result });
    }
    let (epoch, epoch_start) = log.meta().latest_start();
    Ok(LogSummary {
        last: log.last(),
        known_committed: log.known_committed(),
        locked: log.locked(),
        epoch,
        epoch_start,
        member_of: log.meta().member_of(),
    })
}

fn list(path: &Path) -> io::Result<DiskOutput> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // A running node may rename the file meanwhile.
        let bytes = entry.metadata().ok().map(|metadata| metadata.len());
        files.extend(entry.file_name().to_str().and_then(File::parse).zip(bytes));
    }
    files.sort_unstable();
    Ok(DiskOutput::Listing { files, free_bytes: 0 })
}

fn read(path: &Path, offset: u64, bytes: u64) -> io::Result<DiskOutput> {
    let file = fs::File::open(path)?;
    let mut data = vec![0; bytes.min(file.metadata()?.len().saturating_sub(offset)) as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(DiskOutput::Data(data.into()))
}
