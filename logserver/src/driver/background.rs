//! The background thread, which does slow operations, and the read thread, which exists only without
//! io_uring.
//!
//! Both execute one request at a time, and sleep while their inbox is empty.

use std::sync::Arc;

use common::disk::{DiskCompletion, DiskError, DiskOp, DiskOutput, DiskRequest, File};

use super::handoff::{Inbox, WakeSignal};
use super::plain;
use super::shared::Shared;
use super::space::{run_directory_op, when_space_allows};
use super::staging::{Staging, Write};

/// These writes are not on the commit path, so a small staging area is enough.
const STAGING_BYTES: usize = 1 << 20;

/// Executes the background queue in order.
pub(super) fn run(shared: &Arc<Shared>) {
    let mut staging = Staging::new(STAGING_BYTES);
    serve(shared, &shared.background, |request| match request.op {
        DiskOp::Write { file, offset, data, durable } => {
            let write = Write { id: request.id, offset, data };
            write_one(shared, &mut staging, file, write, durable).map(|()| DiskOutput::Done)
        }
        DiskOp::Read { .. } => read_one(shared, &request),
        op => run_directory_op(shared, &op),
    });
}

/// Executes reads for the plain engine, which cannot read while it writes.
pub(super) fn run_reads(shared: &Arc<Shared>) {
    serve(shared, &shared.reads, |request| read_one(shared, &request));
}

fn serve(
    shared: &Shared,
    inbox: &Inbox<DiskRequest>,
    mut carry_out: impl FnMut(DiskRequest) -> Result<DiskOutput, DiskError>,
) {
    let mut done = Vec::new();
    loop {
        let closed = inbox.is_closed();
        while let Some(request) = inbox.pop() {
            let id = request.id;
            done.push(DiskCompletion { id, result: carry_out(request) });
            shared.outbox.publish(&mut done);
        }
        if closed {
            return;
        }
        inbox.sleep(WakeSignal::wait);
    }
}

fn read_one(shared: &Shared, request: &DiskRequest) -> Result<DiskOutput, DiskError> {
    let DiskOp::Read { file, offset, bytes } = request.op else {
        unreachable!("only reads are queued as reads")
    };
    let data = plain::read(&shared.directory, file, offset, bytes)?;
    shared.counters.count_read(data.len() as u64);
    Ok(DiskOutput::Data(data))
}

fn write_one(
    shared: &Shared,
    staging: &mut Staging,
    file: File,
    write: Write,
    durable: bool,
) -> Result<(), DiskError> {
    let directory = &shared.directory;
    directory.check_not_failed()?;
    let handle = directory.handle(file)?;
    let bytes = write.padded_bytes();
    let end = handle.admit_write(file, write.offset, bytes)?;
    when_space_allows(shared, || {
        let written = plain::write(staging, &handle, std::slice::from_ref(&write), false);
        written.map_err(|error| directory.fail_write(file, error))
    })?;
    handle.note_written(end);
    if durable {
        directory.barrier(file, &handle)?;
    }
    shared.counters.count_writes(1, bytes, durable);
    Ok(())
}
