//! Repeats an idempotent request to the leader while recoveries follow each other.
//!
//! Only a serving leader confirms a change. Draining the leader takes four recoveries, which together can
//! outlast one timeout.

use client::{Client, Error};
use common::{Code, Epoch};

const ATTEMPTS_MAX: u32 = 5;

pub(super) async fn call_leader<T>(
    client: &Client,
    call: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    repeat_in_new_epochs(async || Ok(client.cluster().await?.epoch), call).await
}

async fn repeat_in_new_epochs<T>(
    epoch: impl AsyncFn() -> Result<Epoch, Error>,
    call: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    for _ in 1..ATTEMPTS_MAX {
        let before = epoch().await?;
        match call().await {
            Err(error) if error.code() == Code::TimedOut && epoch().await? > before => {}
            result => return result,
        }
    }
    call().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn only_a_timeout_during_which_an_epoch_began_is_repeated() {
        for (code, recovery_count, expected) in [
            (Code::TimedOut, 0, 1),
            (Code::TimedOut, 2, 3),
            (Code::TimedOut, 99, 5),
            (Code::NodeNeeded, 2, 1),
        ] {
            let calls = Cell::new(0_u64);
            let epoch = async || Ok(Epoch(calls.get().min(recovery_count)));
            let call = async || {
                calls.set(calls.get() + 1);
                Err::<(), _>(Error::new(code, "refused"))
            };
            let result = repeat_in_new_epochs(epoch, call).await;
            assert_eq!((result.map_err(|error| error.code()), calls.get()), (Err(code), expected));
        }
    }
}
