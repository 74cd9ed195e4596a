//! Reads a replication slot.
//!
//! Only stored checkpoints are confirmed. So the slot may be before the checkpoint, as after a crash of
//! PostgreSQL, but if it is after it, something else has consumed changes.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use bytes::{BufMut, BytesMut};
use postgres_protocol::message::frontend;

use super::connection::Connection;
use super::pgoutput::{Decoder, EPOCH_US};
use super::server::{FAILOVER_VERSION, parse_point};
use crate::checkpoint::{Checkpoint, Point};
use crate::live::database::{Event, Feed, diverged, history_lost, interrupted, unexpected};
use crate::live::socket::{Reader, within};
use crate::lsn::Lsn;
use crate::runtime::now_us;

/// The wait for a walsender to release the slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SlotFeed {
    connection: Connection,
    decoder: Decoder,
}

impl SlotFeed {
    pub(super) async fn open(
        mut connection: Connection,
        slot: &str,
        publication: &str,
        checkpoint: &Checkpoint,
        decoder: Decoder,
    ) -> Result<(Self, Point)> {
        // A fenced ingester that hangs, or a dead connection, would hold the slot until it times out.
        let sql = format!(
            "SELECT pg_terminate_backend(pid, {}) FROM pg_replication_slots JOIN pg_stat_activity \
             ON pid = active_pid WHERE slot_name = '{slot}' AND usename = current_user",
            RELEASE_TIMEOUT.as_millis()
        );
        connection.execute(&sql).await?;
        let confirmed = check_slot(&mut connection, slot, &checkpoint.at).await?;
        if checkpoint.slot_start.as_ref().is_some_and(|start| !confirmed.covers(start)) {
            return Err(diverged(format!(
                "the database has an older slot {slot} than the source created"
            )));
        }
        let sql = format!("SELECT failover FROM pg_replication_slots WHERE slot_name = '{slot}'");
        if connection.major >= FAILOVER_VERSION && connection.row(&sql).await? == ["f"] {
            connection.execute(&format!("ALTER_REPLICATION_SLOT \"{slot}\" (FAILOVER)")).await?;
        }
        let last =
            checkpoint.last.as_ref().map(|last| &last.from).filter(|from| from.covers(&confirmed));
        let sql = format!(
            "START_REPLICATION SLOT \"{slot}\" LOGICAL {} \
             (proto_version '1', publication_names '{publication}')",
            last.unwrap_or(&confirmed)
        );
        connection.execute(&sql).await?;
        Ok((Self { connection, decoder }, last.unwrap_or(&checkpoint.at).clone()))
    }
}

impl Feed for SlotFeed {
    fn decode(&mut self, events: &mut VecDeque<Event>) -> Result<bool> {
        let Some((tag, body)) = self.connection.buffered()? else { return Ok(false) };
        let mut reader = Reader(&body);
        match tag {
            b'd' => {}
            b'N' | b'S' => return Ok(true),
            _ => return Err(interrupted("it ended replication")),
        }
        match reader.byte()? {
            b'w' => {
                let _lsns_and_time = reader.take(24)?;
                self.decoder.decode(reader, events)?;
            }
            b'k' => events.push_back(Event::Reached(Point::Lsn(Lsn(reader.big_endian(8)?)))),
            other => return Err(unexpected(format!("replication message {other}"))),
        }
        Ok(true)
    }

    async fn receive(&mut self) -> Result<()> {
        self.connection.socket.receive().await
    }

    async fn confirm(&mut self, stored: &Point) -> Result<()> {
        let Point::Lsn(Lsn(lsn)) = *stored else {
            unreachable!("`open` has compared it with an LSN")
        };
        let mut status = vec![b'r'];
        // Written, flushed and applied; the time; a request for a keepalive.
        [lsn; 3].into_iter().for_each(|lsn| status.put_u64(lsn));
        status.put_i64(now_us() - EPOCH_US);
        status.put_u8(1);
        self.connection
            .send(|out| frontend::CopyData::new(&status[..]).map(|it| it.write(out)))
            .await
    }

    /// Waits until the server hangs up, by which time it has read the last confirmation.
    async fn close(self) {
        let (mut socket, mut message) = (self.connection.socket, BytesMut::new());
        frontend::terminate(&mut message);
        let drain = async {
            socket.send(&message).await?;
            while socket.receive().await.is_ok() {
                socket.input.clear();
            }
            Ok(())
        };
        let _closed_anyway = within(RELEASE_TIMEOUT, drain).await;
    }
}

/// The slot's confirmed position, if the slot still has all changes after `stored`.
async fn check_slot(connection: &mut Connection, slot: &str, stored: &Point) -> Result<Point> {
    let sql = format!(
        "SELECT confirmed_flush_lsn, wal_status, pg_current_wal_flush_lsn() FROM pg_replication_slots \
         WHERE slot_name = '{slot}'"
    );
    let Some([confirmed, status, head]) = connection.query(&sql).await?.pop() else {
        return Err(history_lost(format!(
            "the slot {slot} was dropped, or did not survive a failover"
        )));
    };
    if status == "lost" {
        return Err(history_lost(format!(
            "the slot {slot} was invalidated; see max_slot_wal_keep_size"
        )));
    }
    let (confirmed, head) = (parse_point(confirmed)?, parse_point(head)?);
    if !head.covers(stored) {
        return Err(diverged(format!(
            "the log is at {stored}, but the database's WAL ends at {head}"
        )));
    }
    if !stored.covers(&confirmed) {
        return Err(history_lost(format!(
            "the log is at {stored}, but the slot {slot} is at {confirmed}"
        )));
    }
    Ok(confirmed)
}
