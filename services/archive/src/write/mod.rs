//! Changes an archive: commits captured blocks, and merges, purges and repairs objects.

mod context;
mod index;
mod maintain;
mod pending;
mod purge;
mod repair;
mod term;
mod writer;

pub(crate) use self::context::Context;
pub use self::context::Settings;
pub(crate) use self::maintain::rewrite;
pub(crate) use self::term::Term;
pub(crate) use self::writer::{Writer, probe};
