//! Applies the events of a replication feed to the sink.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;

use super::database::{Database, Event, Feed, diverged, interrupted, missing, unexpected};
use super::session::Session;
use super::socket::{SILENCE_MAX, within};
use super::state::TableState;
use crate::checkpoint::{Checkpoint, Header, Part, Point};
use crate::runtime::{Instant, now_us, timeout_at};

/// How often an idle checkpoint is stored and confirmed, and ownership and lag are checked.
const TICK: Duration = Duration::from_secs(1);

/// Checks that the feed repeats the history that the log has, up to the checkpoint.
struct Replay {
    end: Point,
    /// The checkpoint's last transaction, until it has been read again.
    expected: Option<Header>,
    is_skipping: bool,
}

impl<D: Database> Session<'_, '_, D> {
    /// Stores changes up to `until`, or without it until a table needs a snapshot.
    pub(super) async fn follow(&mut self, until: Option<&Point>) -> Result<()> {
        // Opening a feed disconnects the slot's current reader, which only the owner may do.
        self.sink.check_owner().await?;
        let checkpoint = self.checkpoint().clone();
        if let Some(Part { transaction, .. }) = &checkpoint.part
            && transaction.from.covers(&self.database.head().await?)
        {
            self.database.check_lag().await?;
            return Err(missing(transaction));
        }
        let (mut feed, start) = self.database.open_feed(&checkpoint, self.sink.synced()).await?;
        let expected = checkpoint.last.filter(|_| !start.covers(&checkpoint.at));
        let replay = Replay { end: checkpoint.at, expected, is_skipping: false };
        self.read(&mut feed, replay, until.cloned()).await?;
        self.confirm(&mut feed).await?;
        feed.close().await;
        Ok(())
    }

    async fn read(
        &mut self,
        feed: &mut D::Feed,
        mut replay: Replay,
        mut until: Option<Point>,
    ) -> Result<()> {
        let (mut events, interval) = (VecDeque::new(), self.options.catalog_interval);
        let [mut ticked, mut planned, mut heard] = [Instant::now(); 3];
        loop {
            while feed.decode(&mut events)? {
                while let Some(event) = events.pop_front() {
                    let is_boundary = matches!(event, Event::Reached(_) | Event::Commit(_));
                    if replay.is_new(&event)? {
                        if let Event::Change(table, change) = &event
                            && self.needs_index(table, change).await?
                        {
                            self.build_index(table, feed).await?;
                            // The feed was not read meanwhile.
                            heard = Instant::now();
                        }
                        self.apply(event).await?;
                        if is_boundary && self.has_reached(until.as_ref()) {
                            return Ok(());
                        }
                    }
                }
            }
            let deadline = ticked + TICK.min(interval);
            match self.sink.drive_until(timeout_at(deadline, feed.receive())).await? {
                Ok(received) => heard = received.map(|()| Instant::now())?,
                Err(_) if heard.elapsed() > SILENCE_MAX => return Err(interrupted("no heartbeat")),
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                self.tick(feed).await?;
                if until.is_none() && planned.elapsed() >= interval {
                    let plan = within(SILENCE_MAX, self.plan()).await?;
                    let is_due = plan.is_urgent()
                        || ((self.is_waiting || !plan.is_empty())
                            && !within(SILENCE_MAX, self.database.is_snapshot_blocked()).await?);
                    until = is_due.then(|| self.checkpoint().at.clone());
                    planned = Instant::now();
                }
                ticked = Instant::now();
            }
        }
    }

    async fn apply(&mut self, event: Event) -> Result<()> {
        let sink = &mut *self.sink;
        let is_open = sink.batcher.transaction().is_some();
        match event {
            Event::Reached(point) if !is_open => sink.batcher.advance(point)?,
            Event::Located(position) => sink.binlog_position = position,
            Event::Begin(header) => sink.batcher.begin(header)?,
            Event::Commit(point) => sink.batcher.commit(point)?,
            Event::Change(..) if !is_open => {
                return Err(unexpected("a change outside a transaction"));
            }
            Event::Change(table, change) if sink.is_synced(&table) => {
                return sink.write(&table, change).await;
            }
            Event::Unsynced(table, reason) if sink.is_synced(&table) => {
                sink.require_snapshot(&table, reason);
            }
            Event::Unverified(table, reason) => {
                if let Some(TableState::Synced(definition)) = sink.tables().get(&table)
                    && !definition.is_unverified()
                {
                    tracing::warn!("{table} will be compared with a snapshot: {reason}");
                    sink.set_state(&table, TableState::Synced(definition.unverified()));
                }
            }
            // Only the schema tells bytes from text.
            Event::Altered(table) if self.options.embeds_schemas && sink.is_synced(&table) => {
                sink.require_snapshot(&table, "its columns changed");
            }
            Event::Altered(table) => {
                if let Some(TableState::Synced(definition)) = sink.tables().get(&table) {
                    sink.set_state(&table, TableState::altered(definition));
                }
            }
            Event::Described(table) => {
                if let Some(TableState::Synced(definition)) = sink.tables().get(&table) {
                    self.database.note_described(definition);
                }
                // A stream with unknown rows is checked again after each DDL.
                if let Some(None) = sink.indexes.get(&table) {
                    sink.indexes.remove(&table);
                }
            }
            Event::Unreadable(table, error) if sink.is_synced(&table) => {
                return Err(error.context(format!("table {table}")));
            }
            Event::Reached(_) | Event::Change(..) | Event::Unsynced(..) | Event::Unreadable(..) => {
            }
        }
        sink.submit().await
    }

    fn has_reached(&self, until: Option<&Point>) -> bool {
        let Checkpoint { at, part, .. } = self.checkpoint();
        let is_open = self.sink.batcher.transaction().is_some();
        !is_open && part.is_none() && until.is_some_and(|until| at.covers(until))
    }

    async fn tick(&mut self, feed: &mut D::Feed) -> Result<()> {
        self.sink.check_owner().await?;
        self.confirm(feed).await?;
        let asked_us = now_us();
        let head = within(SILENCE_MAX, self.database.head()).await?;
        let (at, earlier) = (self.checkpoint().at.clone(), self.sampled_head.take());
        // Other tables may keep the head moving, so an earlier sample counts too.
        let samples = earlier.into_iter().chain([(head.clone(), asked_us)]);
        let (reached, ahead): (Vec<_>, Vec<_>) = samples.partition(|(head, _)| at.covers(head));
        self.sampled_head = ahead.into_iter().next();
        self.sink.metrics.update(|progress| {
            progress.backlog = at.distance_to(&head);
            progress.complete_at_us =
                progress.complete_at_us.max(reached.last().map(|(_, us)| *us));
        });
        Ok(())
    }

    async fn confirm(&mut self, feed: &mut D::Feed) -> Result<()> {
        // Persist before confirming: the database discards what is confirmed.
        self.sink.flush().await?;
        feed.confirm(&self.sink.stored().expect("`prepare` has stored a checkpoint").at).await
    }

    const fn checkpoint(&self) -> &Checkpoint {
        self.sink.batcher.checkpoint().expect("`prepare` has stored a checkpoint")
    }
}

impl Replay {
    fn is_new(&mut self, event: &Event) -> Result<bool> {
        if self.is_skipping {
            self.is_skipping = !matches!(event, Event::Commit(_));
            return Ok(false);
        }
        match (event, &self.expected) {
            (Event::Reached(point), _) if !point.covers(&self.end) => Ok(false),
            (Event::Begin(header), Some(expected)) if header == expected => {
                (self.expected, self.is_skipping) = (None, true);
                Ok(false)
            }
            (Event::Begin(_) | Event::Reached(_), Some(expected)) => Err(missing(expected)),
            (Event::Begin(Header { from, id, .. }), None) if !from.covers(&self.end) => Err(
                diverged(format!("the database has a new transaction {id} before {}", self.end)),
            ),
            _ => Ok(true),
        }
    }
}
