//! Rows with a TTL. Every process expires them, some with memory for only one deadline.

use core::cell::{Cell, RefCell};

use ::tables::TtlExpirer;
use common::ages::VersionAges;
use millrace_client::{Database, Result};

use super::Application;

const TABLE: &str = "leases";

impl Application {
    /// Writes this process's row again, which must not expire by an earlier TTL.
    pub(super) async fn renew_lease(&self, db: &Database) -> Result<()> {
        let table = db.table(TABLE).await?;
        let is_last = self.workload.is_stopping.get();
        let ttl = (is_last || self.below(4) > 0).then(|| self.workload.tick + self.ticks(40));
        let began = self.executor.now();
        let put = db.run(async |tx| match ttl {
            Some(ttl) => tx.put_with_ttl(&table, self.lease_key(), "", ttl),
            None => tx.put(&table, self.lease_key(), ""),
        });
        // A put with an unknown outcome may still replace the next one.
        put.await.inspect_err(|_| self.lease_number.set(self.below(u64::MAX)))?;
        while is_last || self.below(3) > 0 {
            self.pause(20).await;
            if db.run(async |tx| tx.get(&table, self.lease_key()).await).await?.is_none() {
                // The clocks of processes drift.
                let lived = self.executor.now().since(began);
                assert!(ttl.is_some_and(|ttl| lived > ttl * 9 / 10), "I32: {lived:?} of {ttl:?}");
                self.count("tables.expired_leases");
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn expire_leases(&self, db: &Database, ages: &RefCell<VersionAges>) {
        let report = &|_: &str, error: client::Error| self.assert_transient(&error.into());
        let (interval, bytes_max) = (self.workload.tick * 40, (self.below(2) as usize) << 20);
        TtlExpirer { db, ages, interval, bytes_max, used_bytes: &Cell::new(0), report }.run().await;
    }

    fn lease_key(&self) -> [u8; 8] {
        self.lease_number.get().to_be_bytes()
    }
}
