//! Requests the binlog, verifies its checksums and unpacks compressed transactions.
//!
//! After a crash, MariaDB leaves a torn, rolled-back transaction at the end of the file and sends it to
//! replicas. So on reaching the position at which a later file begins, the feed requests that position anew.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Cursor};
use std::pin::Pin;

use anyhow::Result;
use bytes::Bytes;
use mysql_common::packets::{ComBinlogDump, ComBinlogDumpGtid, Sid};

use super::binlog::{Decoder, HEADER_BYTES, kind};
use super::connection::{Connection, OK, serialize};
use super::source::MysqlSource;
use crate::checkpoint::{Checkpoint, Point};
use crate::live::database::{Event, Feed, interrupted, unexpected};
use crate::live::socket::{MESSAGE_BYTES_MAX, Reader};

/// Accepts checksums and MariaDB's GTID events, and asks for a heartbeat each second.
const REPLICA: &str = "SET @master_binlog_checksum = 'CRC32', @source_binlog_checksum = 'CRC32', \
    @master_heartbeat_period = 1000000000, @source_heartbeat_period = 1000000000, \
    @mariadb_slave_capability = 4";
const FIRST_EVENT_OFFSET: u32 = 4;

/// A connection that sends the binlog, its first packet, and for MariaDB the start of the next existing file.
type Dump = (Connection, Bytes, Option<Point>);

pub(in crate::live) struct BinlogFeed<'a> {
    source: &'a MysqlSource,
    connection: Connection,
    decoder: Decoder,
    has_checksums: bool,
    /// The remaining events of a compressed transaction, which are unpacked one at a time.
    payload: Option<Box<dyn BufRead + Send>>,
    next_file: Option<Point>,
    /// Kept here, so that `receive` is cancel safe.
    reopening: Option<Pin<Box<dyn Future<Output = Result<Dump>> + 'a>>>,
}

impl<'a> BinlogFeed<'a> {
    pub(super) async fn open(
        source: &'a MysqlSource,
        connection: Connection,
        start: &Point,
        mut decoder: Decoder,
    ) -> Result<Self> {
        let (connection, first, next_file) = request(connection, start).await?;
        decoder.set_file(file_name(&first));
        Ok(Self {
            source,
            connection,
            decoder,
            has_checksums: false,
            payload: None,
            next_file,
            reopening: None,
        })
    }

    /// Reads one transaction, and returns the checkpoint after it.
    pub(super) async fn skip_transaction(mut self) -> Result<Checkpoint> {
        let (mut events, mut last) = (VecDeque::new(), None);
        loop {
            match events.pop_front() {
                Some(Event::Begin(header)) => last = Some(header),
                Some(Event::Commit(at)) => return Ok(Checkpoint { last, ..Checkpoint::at(at) }),
                None if !self.decode(&mut events)? => self.receive().await?,
                _ => {}
            }
        }
    }

    fn is_at_next_file(&self) -> bool {
        self.next_file.is_some() && self.decoder.boundary() == self.next_file.as_ref()
    }

    fn verified(&self, event: Bytes) -> Result<Bytes> {
        if !self.has_checksums {
            return Ok(event);
        }
        let wrong =
            || unexpected("a binlog event with a wrong checksum; if it recurs, use --resnapshot");
        Ok(event.slice_ref(without_checksum(&event).ok_or_else(wrong)?))
    }
}

impl Feed for BinlogFeed<'_> {
    fn decode(&mut self, events: &mut VecDeque<Event>) -> Result<bool> {
        if self.is_at_next_file() {
            return Ok(false);
        }
        if let Some(payload) = &mut self.payload {
            match next_event(payload)
                .map_err(|error| unexpected(format!("a bad payload: {error}")))?
            {
                Some(event) => self.decoder.decode(&event, events)?,
                None => self.payload = None,
            }
            return Ok(true);
        }
        let Some(packet) = self.connection.buffered()? else { return Ok(false) };
        if packet.len() <= HEADER_BYTES || packet[0] != OK {
            return Err(interrupted("it ended replication"));
        }
        let event = packet.slice(1..);
        match event[4] {
            kind::FORMAT_DESCRIPTION => {
                self.has_checksums = matches!(event[..], [.., 1, _, _, _, _]);
                self.decoder.report_position(events);
            }
            kind::ROTATE => {
                self.decoder.set_file(file_name(&packet));
                self.decoder.report_position(events);
            }
            kind::HEARTBEAT | kind::HEARTBEAT_V2 => self.decoder.report_position(events),
            kind::PAYLOAD => self.payload = Some(open_payload(&self.verified(event)?)?),
            _ => self.decoder.decode(&self.verified(event)?, events)?,
        }
        Ok(true)
    }

    async fn receive(&mut self) -> Result<()> {
        let Some(start) = self.next_file.clone().filter(|_| self.is_at_next_file()) else {
            return self.connection.socket.receive().await;
        };
        let (source, host) = (self.source, self.connection.host);
        let reopen = async move { request(Connection::open(source, [host]).await?, &start).await };
        let dump = self.reopening.get_or_insert_with(|| Box::pin(reopen)).await;
        self.reopening = None;
        let first;
        (self.connection, first, self.next_file) = dump?;
        self.decoder.set_file(file_name(&first));
        Ok(())
    }

    async fn close(self) {}
}

async fn request(mut connection: Connection, start: &Point) -> Result<Dump> {
    let next_file =
        if connection.is_mariadb { next_file(&mut connection, start).await? } else { None };
    // The server disconnects another replica with the same id. Configured ids are usually small.
    let server_id = RandomState::new().hash_one(0) as u32 | 1 << 31;
    connection.execute(REPLICA).await?;
    let request = if connection.is_mariadb {
        connection.execute(&format!("SET @slave_connect_state = '{start}'")).await?;
        serialize(&ComBinlogDump::new(server_id).with_pos(FIRST_EVENT_OFFSET))
    } else {
        let sids: Result<Vec<Sid<'_>>, _> =
            start.to_string().split_terminator(',').map(str::parse).collect();
        serialize(
            &ComBinlogDumpGtid::new(server_id).with_pos(FIRST_EVENT_OFFSET.into()).with_sids(sids?),
        )
    };
    connection.command(&request).await?;
    // The response is an error, or an event with the first file's name.
    let first = connection.packet().await?;
    Ok((connection, first, next_file))
}

/// The name in a packet with a rotate event. The first comes before it is known if events have checksums.
fn file_name(packet: &[u8]) -> &[u8] {
    const OFFSET_BYTES: usize = 8;
    let event = packet.get(1..).unwrap_or_default();
    without_checksum(event).unwrap_or(event).get(HEADER_BYTES + OFFSET_BYTES..).unwrap_or_default()
}

/// `None` unless the event ends in its checksum.
fn without_checksum(event: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = event.split_last_chunk()?;
    let mut crc = flate2::Crc::new();
    crc.update(body);
    (crc.sum() == u32::from_le_bytes(*checksum)).then_some(body)
}

async fn next_file(connection: &mut Connection, after: &Point) -> Result<Option<Point>> {
    let mut next = None;
    for [file] in connection.query("SHOW BINARY LOGS").await?.into_iter().rev() {
        let name: String = file.bytes().map(|byte| format!("{byte:02x}")).collect();
        let sql = format!("SELECT BINLOG_GTID_POS(x'{name}', {FIRST_EVENT_OFFSET})");
        let [text] = connection.query(&sql).await?.pop().unwrap_or_default();
        let start = Point::Mariadb(text.try_into().map_err(unexpected)?);
        if after.covers(&start) {
            break;
        }
        next = Some(start);
    }
    Ok(next)
}

fn open_payload(event: &Bytes) -> Result<Box<dyn BufRead + Send>> {
    const COMPRESSION_FIELD: usize = 2;
    let (mut reader, mut is_zstd) = (Reader(event), false);
    reader.take(HEADER_BYTES)?;
    while let field @ 1.. = reader.count()? {
        is_zstd |= reader.counted()? == [0] && field == COMPRESSION_FIELD;
    }
    let data = Cursor::new(event.slice_ref(reader.0));
    Ok(if is_zstd {
        Box::new(BufReader::new(zstd::Decoder::with_buffer(data)?))
    } else {
        Box::new(data)
    })
}

fn next_event(payload: &mut impl BufRead) -> Result<Option<Vec<u8>>> {
    if payload.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut event = vec![0; HEADER_BYTES];
    payload.read_exact(&mut event)?;
    let size = Reader(&event[9..]).little_endian(4)? as usize;
    anyhow::ensure!((HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&size), "an event of {size} bytes");
    event.resize(size, 0);
    payload.read_exact(&mut event[HEADER_BYTES..])?;
    Ok(Some(event))
}
