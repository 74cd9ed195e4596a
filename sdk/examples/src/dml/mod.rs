//! Millrace between the frontends and the engine of a streaming database, with one stream per SQL table.
//!
//! A statement is durable once it is committed. It does not wait for the engine's next checkpoint.

pub(crate) mod engine;
pub(crate) mod frontend;

use millrace_client::{Database, Result, Stream};
use serde::{Deserialize, Serialize};

/// The name of the engine's cursor.
const ENGINE: &str = "engine";

/// A record of either stream.
#[derive(Serialize, Deserialize)]
enum Change {
    Insert { customer: String, amount: u32 },
    Delete { customer: String, amount: u32 },
}

async fn open_streams(db: &Database) -> Result<[Stream; 2]> {
    Ok([db.stream("orders").await?, db.stream("payments").await?])
}
