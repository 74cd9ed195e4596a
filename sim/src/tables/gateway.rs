//! Callers of the API. Each write is sent twice with one id, and both copies are dropped and sent again at
//! random.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::v1::{
    self, CommitRequest, PullRequest, Query, ReadRequest, TransactRequest, WriteResponse,
};
use api::{Gateway, Unrestricted};
use futures_util::TryStreamExt;
use futures_util::future::join;
use millrace_client::{Code, Result, Version};

use super::Application;
use super::history::{Call, Outcome, Scan, Step};

const TABLE: &str = "table";

impl Application {
    /// Reads in two calls, and then writes with a commit or with conditions.
    pub(super) async fn call_gateway(&self, gateway: &Gateway, call: Call) -> Result<Outcome> {
        let (key, scan) = (self.key(), Scan { limit: 1 + self.below(4) as usize, ..self.scan() });
        let all = || Query { table: TABLE.into(), ..<_>::default() };
        let read = |version, query, ranges| {
            gateway.read(&Unrestricted, ReadRequest { version, reads: vec![query], ranges })
        };
        let mut first = read(None, Query { key: Some(key.clone()), ..all() }, Vec::new()).await?;
        let (mut read_version, mut got) = (first.version, first.results.remove(0));
        let found = got.rows.pop().map(|row| row.value);
        let (mut steps, is_interactive) =
            (vec![Step::Get(key.clone(), found.clone())], self.below(2) == 0);
        if self.below(4) == 0 {
            assert_refusal_is_current(gateway, read_version).await?;
        }
        self.pause(2).await;
        if is_interactive {
            let (begin, end, limit) =
                (Some(scan.begin.clone()), scan.end.clone(), Some(scan.limit as u32));
            let query = Query { begin, end, limit, reverse: scan.is_reverse, ..all() };
            // With its ranges, the transaction advances to the latest version.
            let ranges = if self.below(3) == 0 { got.ranges.clone() } else { Vec::new() };
            let mut second = read(Some(read_version), query, ranges).await?;
            let result = second.results.remove(0);
            read_version = second.version;
            self.think().await;
            got.ranges.extend(result.ranges);
            steps.push(Step::Scan(
                result.rows.into_iter().map(|row| (row.key, row.value)).collect(),
                scan,
            ));
        }
        let (written, value) = (self.key(), self.value());
        steps.push(Step::Write(written.clone(), value.clone()));
        let attempt =
            self.workload.history.borrow_mut().record(call, steps, Some(Version(read_version)));
        let writes = vec![v1::Write {
            table: TABLE.into(),
            key: Some(written),
            delete: value.is_none(),
            value,
            ..<_>::default()
        }];
        let (request_id, value) =
            (attempt.to_string(), (attempt as u64).to_be_bytes().to_vec().into());
        let appends = vec![v1::Event { stream: "journal".into(), value, ..<_>::default() }];
        let response = if is_interactive {
            let request = CommitRequest {
                request_id,
                read_version,
                ranges: got.ranges,
                writes,
                appends,
                retry_token: self.retry_token.take(),
            };
            let response = self
                .send_twice(async || gateway.commit(&Unrestricted, request.clone()).await)
                .await;
            self.retry_token.set(response.retry_token.clone());
            response
        } else {
            let (key, exists) = (Some(key), found.is_none().then_some(false));
            let conditions = vec![v1::Condition {
                table: TABLE.into(),
                key,
                exists,
                equals: found,
                ..<_>::default()
            }];
            let request = TransactRequest {
                part: None,
                request_id,
                conditions,
                reads: Vec::new(),
                writes,
                appends,
            };
            self.send_twice(async || gateway.transact(&Unrestricted, request.clone()).await).await
        };
        self.count(if response.committed { "api.commits" } else { "api.refusals" });
        Ok(if response.committed {
            Outcome::Committed(Version(response.version), attempt)
        } else {
            Outcome::NotCommitted
        })
    }

    /// Copies the table in pages of one version, with pauses in which the rows change.
    pub(super) async fn scan_in_pages(&self, gateway: &Gateway) -> Result<()> {
        let (mut version, mut begin, mut rows) = (None, None, Vec::new());
        loop {
            let limit = Some(1 + self.below(8) as u32);
            let reads = vec![Query { table: TABLE.into(), begin, limit, ..<_>::default() }];
            let request = ReadRequest { version, reads, ranges: Vec::new() };
            let mut response = gateway.read(&Unrestricted, request).await?;
            let page = response.results.remove(0);
            version = Some(response.version);
            begin = page.rows.last().map(|last| [&last.key[..], b"\0"].concat().into());
            rows.extend(page.rows.into_iter().map(|row| (row.key, row.value)));
            if !page.more {
                self.workload.history.borrow_mut().record_copy(Version(response.version), rows);
                return Ok(());
            }
            self.pause(20).await;
        }
    }

    /// Copies the table with several short pulls. Without a cursor, a compaction may overtake them.
    pub(super) async fn pull_table(&self, gateway: &Gateway) -> Result<()> {
        let (mut request, mut rows) =
            (PullRequest { streams: vec![TABLE.into()], ..<_>::default() }, BTreeMap::new());
        let copy = async {
            for _ in 0..6 {
                let mut responses = gateway.pull(Arc::new(Unrestricted), request.clone()).await?;
                for _ in 0..=self.below(12) {
                    let Some(response) = responses.try_next().await? else { break };
                    for record in response.records {
                        match record.op() {
                            v1::Op::Put => rows.insert(record.key, record.value),
                            _ => rows.remove(&record.key),
                        };
                    }
                    request.resume_token = response.resume_token;
                    if response.partial {
                        self.count("api.partial_responses");
                    } else {
                        let rows = Vec::from_iter(rows.clone());
                        self.workload
                            .history
                            .borrow_mut()
                            .record_copy(Version(response.version), rows);
                    }
                }
                self.pause(20).await;
            }
            Result::<()>::Ok(())
        };
        copy.await.or_else(|error| if error.code() == Code::Trimmed { Ok(()) } else { Err(error) })
    }

    pub(super) async fn send_twice(
        &self,
        send: impl AsyncFn() -> Result<WriteResponse>,
    ) -> WriteResponse {
        let copy = async || {
            self.executor.sleep(self.ticks(10)).await;
            match self.or_cancel(Box::pin(send())).await {
                Some(Ok(response)) => response,
                _ => Box::pin(self.retrying(&send)).await,
            }
        };
        let (one, other) = join(copy(), copy()).await;
        let outcome = |of: &WriteResponse| WriteResponse {
            is_repeat: false,
            offsets: Vec::new(),
            ..of.clone()
        };
        assert_eq!(outcome(&one), outcome(&other), "I16: one id has two outcomes");
        assert!(one.is_repeat || other.is_repeat, "I16: both copies have decided {one:?}");
        assert!(one.offsets.is_empty() || other.offsets.is_empty() || one.offsets == other.offsets);
        one
    }
}

/// Without an id, a failed condition commits nothing, so no resolver checks what it has read.
async fn assert_refusal_is_current(gateway: &Gateway, earlier_read: u64) -> Result<()> {
    let key = || Some("never written".into());
    let condition =
        v1::Condition { table: TABLE.into(), key: key(), exists: Some(true), ..<_>::default() };
    let write = v1::Write { table: TABLE.into(), key: key(), delete: true, ..<_>::default() };
    let request =
        TransactRequest { conditions: vec![condition], writes: vec![write], ..<_>::default() };
    let WriteResponse { committed, version, .. } = gateway.transact(&Unrestricted, request).await?;
    assert!(!committed, "a false condition has committed at {version}");
    assert!(version >= earlier_read, "I29: refused at {version}, after a read at {earlier_read}");
    Ok(())
}
