//! The limits that the manual states.

pub(crate) const STATEMENT_BYTES_MAX: usize = 4 << 20;
pub(crate) const NESTING_MAX: usize = 40;
/// Between two commas. It bounds the depth of a chain such as `1 + 1 + ...`, and so the stack.
pub(crate) const EXPRESSION_TOKENS_MAX: usize = 4000;
pub(crate) const STACK_BYTES: usize = 256 << 20;
pub(crate) const TERMS_MAX: usize = 2_000_000;
/// So much of a constant counts as a term.
pub(crate) const TERM_BYTES: usize = 128;
pub(crate) const LIKE_STEPS_MAX: usize = 100_000_000;
pub(crate) const COLUMNS_MAX: usize = 1600;
/// Padding takes memory that no stored size bounds.
pub(crate) const PADDED_CHARS_MAX: u64 = 1024;
/// Of the written keys and rows, of a message, and of a COPY's input. It is the cluster's default.
pub(crate) const TRANSACTION_BYTES_MAX: usize = 48 << 20;
/// Of the statements, parameters and input that a transaction keeps for a replay.
pub(crate) const HISTORY_BYTES_MAX: usize = 128 << 20;
pub(crate) const RESULT_BYTES_MAX: usize = 128 << 20;
pub(crate) const SAVEPOINTS_MAX: usize = 10_000;
/// Of the rows that a transaction writes between its first and its last savepoint.
pub(crate) const SAVED_BYTES_MAX: usize = 256 << 20;
/// Of the text of a connection's prepared statements.
pub(crate) const PREPARED_BYTES_MAX: usize = 16 << 20;
pub(crate) const PORTALS_MAX: usize = 64;
/// A larger table is read from the nodes.
pub(crate) const CACHED_TABLE_BYTES_MAX: usize = 256 << 20;
