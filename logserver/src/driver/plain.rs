//! Reads and writes with blocking system calls, for the background queue and for hosts without io_uring.

use std::io::{self, IoSlice};

use bytes::Bytes;
use common::disk::{DiskError, File};
use rustix::io::ReadWriteFlags;

use super::directory::{Directory, Handle, io_error};
use super::staging::{Feed, Pages, RUN_BYTES_MAX, Run, Staging, Write};

/// Writes a group run by run and returns the number of kernel writes. With `dsync`, each is its own barrier.
pub(super) fn write(
    staging: &mut Staging,
    handle: &Handle,
    writes: &[Write],
    dsync: bool,
) -> io::Result<u64> {
    let mut feed = Feed::new(writes);
    let mut kernel_writes = 0;
    while feed.fill(staging) {
        for &run in staging.runs() {
            kernel_writes += write_run(staging, run, handle, dsync)?;
        }
    }
    Ok(kernel_writes)
}

/// Writes one run and returns the number of kernel writes.
pub(super) fn write_run(
    staging: &Staging,
    run: Run,
    handle: &Handle,
    dsync: bool,
) -> io::Result<u64> {
    let flags = if dsync { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
    let (mut bytes, mut offset) = (staging.run_bytes(run), run.offset);
    let mut kernel_writes = 0;
    while !bytes.is_empty() {
        let slices = [IoSlice::new(bytes)];
        kernel_writes += 1;
        match rustix::io::retry_on_intr(|| rustix::io::pwritev2(handle, &slices, offset, flags))? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => (bytes, offset) = (&bytes[written..], offset + written as u64),
        }
    }
    Ok(kernel_writes)
}

/// Reads `bytes` at `offset`, or fewer at the end of the file.
pub(super) fn read(
    directory: &Directory,
    file: File,
    offset: u64,
    bytes: u64,
) -> Result<Bytes, DiskError> {
    let handle = directory.handle(file)?;
    let wanted = handle.admit_read(file, offset, bytes)?;
    let mut buffer = Pages::zeroed(wanted);
    let mut filled = 0;
    while filled < wanted {
        let end = buffer.bytes().len().min(filled + RUN_BYTES_MAX);
        let target = &mut buffer.bytes_mut()[filled..end];
        let count = rustix::io::pread(&*handle, target, offset + filled as u64)
            .map_err(|errno| io_error("read", file, errno))?;
        if count == 0 {
            return Err(io_error("read", file, io::Error::from(io::ErrorKind::UnexpectedEof)));
        }
        filled += count;
    }
    Ok(Bytes::from_owner(buffer).slice(..wanted))
}
