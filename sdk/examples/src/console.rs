//! Stands in for an RPC server: requests are lines of stdin, and each response starts with its line number.

use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::thread;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_client::Error;
use tokio::sync::mpsc;

#[derive(clap::Args)]
pub(crate) struct Console {
    /// Requests to run at the same time.
    #[arg(long, global = true, default_value = "1")]
    concurrency: NonZeroUsize,
}

impl Console {
    /// Passes the words of each request to `handle`, until stdin ends.
    pub(crate) async fn serve(self, handle: impl AsyncFn(&[&str]) -> Result<String>) -> Result<()> {
        let (sender, mut lines) = mpsc::channel(self.concurrency.get());
        thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.blocking_send(line)));
        let respond = async |(index, line): (usize, io::Result<String>)| {
            let line = line?.replace(';', " ; ");
            let response = handle(&Vec::from_iter(line.split_whitespace())).await;
            writeln!(io::stdout(), "{}: {}", index + 1, response.unwrap_or_else(describe))
        };
        let responses = stream::poll_fn(|cx| lines.poll_recv(cx)).enumerate().map(respond);
        Ok(responses.buffer_unordered(self.concurrency.get()).try_collect().await?)
    }
}

/// The first word tells the caller what to do next.
fn describe(error: anyhow::Error) -> String {
    match error.downcast_ref::<Error>() {
        Some(error) if error.is_outcome_unknown() => format!("unknown: {error}"),
        Some(error) if error.is_retryable() => format!("retry: {error}"),
        _ => format!("error: {error:#}"),
    }
}
