//! The restore, apart from its source: a backup or an archive only describes its streams and supplies blocks.
//!
//! ```text
//! StreamHistory --> Plan --> (Survey, to skip lost objects) --> Selection --> blocks, then the fork
//! ```
//!
//! A trim applies if what allowed it is restored too. Offsets have no holes, so a stream that lacks records
//! begins after the last of them, or ends early if no later record is there. Errors are texts, to which the
//! source adds its code.

mod catalog;
mod early_ends;
mod extents;
mod selection;
mod survey;

pub(crate) use self::catalog::RestoredCatalog;
pub use self::extents::{Plan, StreamHistory};
pub use self::selection::{ForkPoint, Selection};
pub use self::survey::Survey;

/// Epochs that the lost cluster may have used after its last manifest.
pub const EPOCH_MARGIN: u64 = 1000;
