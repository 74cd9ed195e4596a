//! Keeps a partition that is slow or unreadable, as when the archive is down, from delaying the others.
//!
//! The gateway cannot tell which partition has delayed a shared read. So each that is left without records is
//! isolated: it is read alone, by a task that outlives the fetch, until one such read succeeds.

use core::cell::RefCell;
use core::future::poll_fn;
use core::pin::{Pin, pin};
use core::task::Poll;
use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::{Offset, StreamId, Time};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, MaybeDone, maybe_done, select};

use super::cursor::Cursor;
use super::part::Part;
use super::{BYTES_MIN, Range};
use crate::Gateway;
use crate::budget::Reservation;
use crate::error::Result;

/// While isolated reads and their results hold this many bytes, each connection has only one.
pub(crate) const ISOLATED_BYTES_MAX: usize = 32 << 20;
/// A read asks for at most this fraction of the free bytes.
const FREE_BYTES_DIVISOR: usize = 32;
/// Running reads of one connection. Retries get half, which leaves room for newly isolated partitions.
const READS_MAX: usize = 64;
/// Without a fetch of the partition. Clients leave it out for a while after an error.
const LIFETIME: Duration = Duration::from_secs(30);

/// The isolated partitions of one connection.
#[derive(Default)]
pub(super) struct Isolated(RefCell<BTreeMap<StreamId, Partition>>);

struct Partition {
    offset: Offset,
    fetched_at: Time,
    failed_at: Option<Time>,
    read: Option<Read>,
}

/// Dropping it cancels the read.
type Read = MaybeDone<oneshot::Receiver<(Result<Cursor>, Reservation)>>;

impl Isolated {
    pub(super) fn insert(&self, part: &Part, now: Time) {
        let partition =
            Partition { offset: part.cursor.offset, fetched_at: now, failed_at: None, read: None };
        self.0.borrow_mut().insert(part.range.state.stream, partition);
    }

    /// Gives `parts` the results of their reads, marks those that stay isolated, and starts the next reads.
    pub(super) fn update(&self, gateway: &Rc<Gateway>, parts: &mut [&mut Part]) {
        if self.0.borrow().is_empty() {
            return;
        }
        let now = gateway.runtime.now();
        parts.iter_mut().for_each(|part| self.deliver(part, now));
        self.0.borrow_mut().retain(|_, partition| now.since(partition.fetched_at) < LIFETIME);
        self.start_reads(gateway, parts);
    }

    /// Waits until [`Isolated::update`] has a result for one of `parts`.
    pub(super) async fn wait_for_result(&self, parts: &[&mut Part]) {
        poll_fn(|cx| {
            let mut all = self.0.borrow_mut();
            let has_result = parts.iter().any(|part| {
                let partition = all.get_mut(&part.range.state.stream);
                let read = partition.and_then(|partition| partition.read.as_mut());
                read.is_some_and(|read| read.poll_unpin(cx).is_ready())
            });
            if has_result { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn deliver(&self, part: &mut Part, now: Time) {
        let mut all = self.0.borrow_mut();
        let stream = part.range.state.stream;
        part.is_isolated = false;
        let Some(mut partition) = all.remove(&stream) else { return };
        if partition.offset != part.cursor.offset || !part.is_behind() {
            return;
        }
        match partition.take_result() {
            Some(Ok(cursor)) => {
                part.cursor = cursor;
                return;
            }
            Some(Err(failure)) => {
                part.failure = Some(failure);
                partition.failed_at = Some(now);
            }
            None => {}
        }
        part.is_isolated = true;
        partition.fetched_at = now;
        all.insert(stream, partition);
    }

    fn start_reads(&self, gateway: &Rc<Gateway>, parts: &[&mut Part]) {
        let mut all = self.0.borrow_mut();
        let mut has_read = false;
        let mut running_count = 0;
        for read in all.values_mut().filter_map(|partition| partition.read.as_mut()) {
            has_read = true;
            running_count += usize::from(read.now_or_never().is_none());
        }
        let mut next =
            Vec::from_iter(parts.iter().filter(|part| part.is_isolated && part.failure.is_none()));
        // A position near the end is the most likely to be on the disk.
        next.sort_by_key(|part| {
            (all[&part.range.state.stream].failed_at, part.range.end.0 - part.cursor.offset.0)
        });
        for part in next {
            let partition = all.get_mut(&part.range.state.stream).expect("the part is isolated");
            let limit = if partition.failed_at.is_some() { READS_MAX / 2 } else { READS_MAX };
            if running_count >= limit || (has_read && gateway.isolated_budget.free_bytes() == 0) {
                return;
            }
            if partition.read.is_none() {
                partition.read = Some(gateway.start_isolated_read(part));
                has_read = true;
                running_count += 1;
            }
        }
    }
}

impl Partition {
    fn take_result(&mut self) -> Option<Result<Cursor>> {
        let mut read = self.read.take_if(|read| read.now_or_never().is_some())?;
        let (result, _reservation) = Pin::new(&mut read).take_output()?.ok()?;
        Some(result)
    }
}

impl Gateway {
    fn start_isolated_read(self: &Rc<Self>, part: &Part) -> Read {
        let share = self.isolated_budget.free_bytes() / FREE_BYTES_DIVISOR;
        let bytes_max = part.bytes_max.min(share).max(BYTES_MIN);
        let reservation = self.isolated_budget.reserve(bytes_max);
        let (mut sender, receiver) = oneshot::channel();
        let gateway = self.clone();
        let range = part.range.clone();
        let mut cursor = Cursor::at(part.cursor.offset);
        cursor.resume.clone_from(&part.cursor.resume);
        self.runtime.spawn(Box::pin(async move {
            let read = pin!(gateway.read_alone(cursor, &range, bytes_max));
            let Either::Left((result, _)) = select(read, sender.cancellation()).await else {
                return;
            };
            drop(reservation);
            let held_bytes = result.as_ref().map_or(0, |cursor| cursor.held_bytes);
            let _cancelled = sender.send((result, gateway.isolated_budget.reserve(held_bytes)));
        }));
        maybe_done(receiver)
    }

    async fn read_alone(
        &self,
        mut cursor: Cursor,
        range: &Range,
        bytes_max: usize,
    ) -> Result<Cursor> {
        cursor.orient(range);
        if cursor.resume.is_none() {
            self.store.within_timeout(self.seek(&mut cursor, range)).await?;
        }
        if cursor.resume.is_some() {
            let cursors = BTreeMap::from([(range.state.stream, &mut cursor)]);
            self.store.within_timeout(self.pull(cursors, bytes_max)).await?;
        }
        Ok(cursor)
    }
}
