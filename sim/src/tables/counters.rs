//! Adds to one counter from all processes, through the SDK and the API. Each must count once.

use std::collections::BTreeSet;

use api::Unrestricted;
use api::v1::{TransactRequest, Write};
use futures_util::future::join_all;
use millrace_client::Result;

use super::{Application, Connection};

const TABLE: &str = "counters";
const KEY: &str = "hits";

#[derive(Debug, Default)]
pub(super) struct Adds {
    /// Those that are not known to have failed.
    possible_count: i64,
    sums: BTreeSet<i64>,
}

impl Application {
    pub(super) async fn add_concurrently(&self, open: &Connection) -> Result<()> {
        let table = open.db.table(TABLE).await?;
        let uses_api = self.below(2) == 0;
        let add = async |_| {
            let adds = || self.workload.adds.borrow_mut();
            let before = adds().sums.last().copied();
            adds().possible_count += 1;
            let added = if uses_api {
                Some(Ok(self.add_by_api(open).await))
            } else {
                self.or_cancel(Box::pin(open.db.add(&table, KEY, 1))).await
            };
            let Some(added) = added else { return Ok(()) };
            let sum = added.inspect_err(|error| {
                adds().possible_count -= i64::from(!error.is_outcome_unknown())
            })?;
            let Adds { possible_count, sums } = &mut *adds();
            assert!(sum <= *possible_count, "I16: the sum is {sum} after {possible_count} adds");
            assert!(before < Some(sum) && sums.insert(sum), "I17: an add before {sum} is lost");
            self.count("tables.adds");
            Ok(())
        };
        self.pause(30).await;
        join_all((0..=self.below(3)).map(add)).await.into_iter().collect()
    }

    async fn add_by_api(&self, Connection { gateway, .. }: &Connection) -> i64 {
        let write =
            Write { table: TABLE.into(), key: Some(KEY.into()), add: Some(1), ..<_>::default() };
        let request_id = format!("add {}", self.below(u64::MAX));
        let request = TransactRequest { request_id, writes: vec![write], ..<_>::default() };
        self.send_twice(async || gateway.transact(&Unrestricted, request.clone()).await).await.sums
            [0]
    }
}
