//! Checks the records of typed streams.

use core::cell::LazyCell;
use core::fmt;
use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::value::Literal;
use super::{Column, Schema, excerpt, key, mismatch, plain_row};
use crate::Refusal;
use crate::data::change::{Change, is_of_captured_change};
use crate::record::RecordRef;

/// A longer search for a member builds an index.
const SEARCHED_COLUMNS_MAX: usize = 32;

/// The JSON of a row's members, by column.
pub(super) type Members<'a> = SmallVec<[Option<&'a str>; 8]>;

struct MemberVisitor<'a>(&'a Schema);

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl Schema {
    /// Checks a record of any writer but the stream's source.
    #[doc(hidden)]
    pub fn check_record(&self, record: &RecordRef<'_>) -> Result<(), Refusal> {
        self.check_has_no_source()?;
        let change = Change::of(record);
        if change == Change::Truncate {
            return Ok(());
        }
        if record.headers().any(is_of_captured_change) {
            return Err(mismatch(
                "it takes only whole rows, without the headers of captured changes",
            ));
        }
        let expected = match change {
            Change::Delete { .. } if self.key.is_empty() => {
                return Err(mismatch("it has no key to delete by"));
            }
            _ if self.key.is_empty() => return self.check_row(record.value).map(drop),
            Change::Delete { key } => {
                self.stored_key(key::decode(key).unwrap_or_default().as_bytes()).ok().map(Vec::from)
            }
            _ => Some(self.check_row(record.value)?),
        };
        match expected {
            Some(expected) if expected == record.key => Ok(()),
            Some(expected) if key::is_stored(record.key) => {
                let show = |stored| excerpt(&key::decode(stored).unwrap_or_default());
                let (given, own) = (show(record.key), show(&expected));
                Err(mismatch(format!(
                    "the key is {given}, but the columns {:?} are {own}",
                    self.key
                )))
            }
            _ => Err(mismatch(
                "a typed table takes puts and deletes of a key; give one with a current command line or \
                 SDK, the API or Kafka. If the key has changed, open the table again",
            )),
        }
    }

    /// Refuses a stream that only its source may write.
    #[doc(hidden)]
    pub fn check_has_no_source(&self) -> Result<(), Refusal> {
        let Some(source) = &self.source else { return Ok(()) };
        Err(mismatch(format!("only a current ingester of the source {source:?} writes its rows")))
    }

    /// Returns the row's stored key.
    #[doc(hidden)]
    pub fn check_row(&self, row: &[u8]) -> Result<Vec<u8>, Refusal> {
        let members =
            plain_row::split(&self.columns, row).map_or_else(|| self.parse_members(row), Ok)?;
        let values = || self.columns.iter().zip(members.iter().map(|json| json.unwrap_or("null")));
        for (column, json) in values() {
            if json == "null" {
                if column.not_null {
                    return Err(mismatch(format!("column {:?} must not be null", column.name)));
                }
            } else if !Literal::new(json).is_some_and(|value| value.fits(&column.data_type)) {
                return Err(column.refuse(json));
            }
        }
        let mut stored = Vec::with_capacity(32);
        for (column, json) in
            self.key.iter().filter_map(|name| values().find(|of| of.0.name == *name))
        {
            self.encode_value(column, json, &mut stored)?;
        }
        Ok(stored)
    }

    pub(super) fn parse_members<'a>(&self, row: &'a [u8]) -> Result<Members<'a>, Refusal> {
        let mut parser = serde_json::Deserializer::from_slice(row);
        let invalid = |error: serde_json::Error| {
            let (shown, at) = (excerpt(&String::from_utf8_lossy(row)), error.column());
            mismatch(format!("the row is not a JSON object, at character {at}: {shown}"))
        };
        let members = parser.deserialize_map(MemberVisitor(self)).map_err(invalid)??;
        parser.end().map_err(invalid).map(|()| members)
    }
}

impl Column {
    pub(super) fn refuse(&self, json: &str) -> Refusal {
        let Self { name, data_type, .. } = self;
        mismatch(format!(
            "column {name:?} takes {data_type}{}, not {}",
            data_type.hint(),
            excerpt(json)
        ))
    }
}

impl<'de> Visitor<'de> for MemberVisitor<'_> {
    type Value = Result<Members<'de>, Refusal>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let columns = &self.0.columns;
        let (mut result, mut next) = (Ok(Members::from_elem(None, columns.len())), 0);
        let by_name =
            LazyCell::new(|| BTreeMap::from_iter(columns.iter().map(|of| &*of.name).zip(0..)));
        while let Some((Name(name), json)) = map.next_entry::<_, &RawValue>()? {
            let Ok(members) = &mut result else { continue };
            // Most rows have the schema's order.
            let near = (next..columns.len())
                .chain(0..next)
                .take(SEARCHED_COLUMNS_MAX)
                .find(|at| columns[*at].name == name);
            let problem = match near.or_else(|| by_name.get(&*name).copied()) {
                None => "does not exist",
                Some(at) if members[at].is_some() => "is in the row twice",
                Some(at) => {
                    members[at] = Some(json.get());
                    next = at + 1;
                    continue;
                }
            };
            result = Err(mismatch(format!("column {:?} {problem}", excerpt(&name))));
        }
        Ok(result)
    }
}
