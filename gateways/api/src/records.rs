//! Records in the API's form, and ReadStream.

use millrace_client::{Delivered, Offset, Op, ReadOptions, Record, Result};

use crate::read::position_text;
use crate::v1::{self, Event, ReadStreamRequest, ReadStreamResponse};
use crate::{Caller, Gateway, Permission};

/// What a read buffers before its response is counted. A low limit does not help: one record can be larger.
const READ_BYTES: usize = 512 << 10;

impl Gateway {
    pub async fn read_stream(
        &self,
        caller: &dyn Caller,
        request: ReadStreamRequest,
    ) -> Result<ReadStreamResponse> {
        let ReadStreamRequest { stream: name, offset, limit, reverse } = request;
        caller.require(Permission::Read(&name))?;
        caller.reserve(READ_BYTES)?;
        let options = if reverse { ReadOptions::new().reverse() } else { ReadOptions::new() };
        let options = offset.map_or(options, |offset| options.offset(Offset(offset)));
        let options = limit.map_or(options, |limit| options.limit(limit.into()));
        let read = || async { self.db.read_stream(&self.stream(&name).await?, options).await };
        let page = self.with_names(read).await?;
        Ok(ReadStreamResponse {
            records: page.records.into_iter().map(|record| encode_record(&name, record)).collect(),
            more: page.has_more,
            first_offset: page.offsets.start.0,
            next_offset: page.offsets.end.0,
        })
    }
}

pub(crate) fn record_of(event: &Event) -> Record {
    let op = match event.key {
        None => Op::Append,
        Some(_) if event.delete => Op::Delete,
        Some(_) => Op::Put,
    };
    let headers = event.headers.iter().map(|of| (of.name.clone(), of.value.clone())).collect();
    Record {
        op,
        key: event.key.clone().unwrap_or_default(),
        value: event.value.clone(),
        event_time_us: event.event_time_us,
        headers,
    }
}

pub(crate) fn encode_record(
    stream: &str,
    Delivered { offset, position, record, .. }: Delivered,
) -> v1::Record {
    let op = match record.op {
        Op::Append => v1::Op::Append,
        Op::Put => v1::Op::Put,
        Op::Delete => v1::Op::Delete,
    };
    v1::Record {
        stream: stream.to_owned(),
        offset: offset.0,
        position: position_text(position),
        op: op.into(),
        key: record.key,
        value: record.value,
        event_time_us: record.event_time_us,
        headers: record
            .headers
            .into_iter()
            .map(|(name, value)| v1::Header { name, value })
            .collect(),
    }
}
