//! The conditions of Transact.

use bytes::Bytes;
use common::message::Row;
use millrace_client::{Offset, Result, Transaction};

use crate::read::{position_text, read_checked};
use crate::selection::Selection;
use crate::{Caller, Gateway, Permission, malformed, v1};

/// Valid, and permitted for the caller.
pub(crate) enum Condition<'a> {
    /// A test of the selection's first row.
    Row {
        table: &'a str,
        selection: Selection<'a>,
        test: Test<'a>,
    },
    NextOffset {
        stream: &'a str,
        offset: Offset,
    },
}

#[derive(Clone, Copy)]
pub(crate) enum Test<'a> {
    Equals(&'a Bytes),
    Position(&'a str),
    Exists(bool),
}

impl Gateway {
    /// The indexes of the conditions that do not hold.
    pub(crate) async fn failed_conditions(
        &self,
        tx: &Transaction,
        conditions: &[Condition<'_>],
    ) -> Result<Vec<u32>> {
        let holding = self.read_slots.read_all(conditions, |one| self.holds(tx, one)).await?;
        Ok((0..).zip(holding).filter_map(|(index, holds)| (!holds).then_some(index)).collect())
    }

    /// Also returns the bytes that it has fetched.
    async fn holds(&self, tx: &Transaction, condition: &Condition<'_>) -> Result<(bool, usize)> {
        match condition {
            Condition::Row { table, selection, test } => {
                let table = self.table(table).await?;
                let mut query = selection.query(&table)?;
                query.rows_max = 1;
                let page = read_checked(tx, &table, &query).await?;
                Ok((test.passes(page.rows.first()), page.bytes()))
            }
            Condition::NextOffset { stream, offset } => {
                Ok((tx.next_offset(&self.stream(stream).await?).await? == *offset, 0))
            }
        }
    }
}

impl<'a> Condition<'a> {
    pub(crate) fn new(caller: &dyn Caller, asked: &'a v1::Condition) -> Result<Self> {
        let v1::Condition {
            table,
            key,
            prefix,
            begin,
            end,
            equals,
            position,
            exists,
            stream,
            next_offset,
        } = asked;
        if next_offset.is_some() || !stream.is_empty() {
            let alone = v1::Condition {
                stream: stream.clone(),
                next_offset: *next_offset,
                ..<_>::default()
            };
            let Some(offset) = next_offset.filter(|_| *asked == alone && !stream.is_empty()) else {
                return Err(malformed(
                    "stream and next_offset need each other, and no other field",
                ));
            };
            caller.require(Permission::Describe(stream))?;
            return Ok(Self::NextOffset { stream, offset: Offset(offset) });
        }
        // A condition reveals values too.
        caller.require(Permission::Read(table))?;
        if [key, prefix, begin, end].iter().all(|field| field.is_none()) {
            return Err(malformed("a condition needs key, prefix, begin or end"));
        }
        let test = match (key, equals, position, exists) {
            (_, _, Some(text), _) if !is_position(text) => {
                Err(malformed("position is not from a row or a write"))
            }
            (Some(_), Some(value), None, None) => Ok(Test::Equals(value)),
            (Some(_), None, Some(position), None) => Ok(Test::Position(position)),
            (_, None, None, Some(exists)) => Ok(Test::Exists(*exists)),
            _ => Err(malformed(
                "a condition needs one of equals, position and exists; the first two need a key",
            )),
        };
        Ok(Self::Row { table, selection: Selection::new(key, [prefix, begin, end])?, test: test? })
    }
}

impl Test<'_> {
    pub(crate) fn passes(self, row: Option<&Row>) -> bool {
        match self {
            Self::Equals(value) => row.is_some_and(|row| row.value == value),
            Self::Position(text) => row.is_some_and(|row| position_text(row.position) == text),
            Self::Exists(exists) => row.is_some() == exists,
        }
    }
}

fn is_position(text: &str) -> bool {
    text.len() == 20 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
