//! The key of a table that was declared without one.

use super::{Column, DataType, Schema};

/// The name of its first column.
pub const NAME: &str = "_rowid";
const RANDOM_BITS: u32 = 72;

/// That column.
#[must_use]
pub fn column() -> Column {
    Column::new(NAME, DataType::Uuid)
}

/// Whether the table has it as its key.
#[must_use]
pub fn is_key_of(schema: &Schema) -> bool {
    let is_row_id = |first: &Column| first.name == NAME && first.data_type == DataType::Uuid;
    schema.key == [NAME] && schema.columns.first().is_some_and(is_row_id)
}

/// The id from which a writer counts. It begins with the time, so a scan gives the order of the inserts.
#[must_use]
pub const fn first(now_us: u64, random: [u8; 16]) -> u128 {
    (now_us as u128) << RANDOM_BITS | u128::from_le_bytes(random) >> (u128::BITS - RANDOM_BITS)
}
