//! The records of a pull with `key` or `key_prefix`.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_client::{Delivered, Result, Schema, StreamId};

use crate::malformed;
use crate::v1::PullRequest;

pub(crate) struct KeyFilter {
    wanted: Bytes,
    is_prefix: bool,
    /// For each typed table, the wanted values as its keys spell them, without the closing bracket.
    typed: BTreeMap<StreamId, Bytes>,
}

impl KeyFilter {
    pub(crate) fn of(request: &PullRequest) -> Result<Option<Self>> {
        let (wanted, is_prefix) = match (&request.key, &request.key_prefix) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => return Err(malformed("key cannot be combined with key_prefix")),
            (Some(key), None) => (key.clone(), false),
            (None, Some(prefix)) => (prefix.clone(), true),
        };
        Ok(Some(Self { wanted, is_prefix, typed: BTreeMap::new() }))
    }

    pub(crate) fn note_schema(&mut self, stream: StreamId, schema: &Schema) {
        if schema.is_typed
            && let Ok(stored) = schema.stored_bound(&self.wanted)
        {
            let json = common::schema::key::to_json(&stored);
            self.typed.insert(stream, json.slice(..json.len().saturating_sub(1)));
        }
    }

    pub(crate) fn matches(&self, Delivered { stream, record, .. }: &Delivered) -> bool {
        let typed = self.typed.get(stream);
        let has_key = match (typed, record.key.strip_prefix(&typed.unwrap_or(&self.wanted)[..])) {
            (Some(_), Some(b"]")) | (None, Some([])) => true,
            (Some(_), Some([b'[' | b',', ..])) | (None, Some(_)) => self.is_prefix,
            _ => false,
        };
        has_key || client::row::is_truncate(record)
    }
}
