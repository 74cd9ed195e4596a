//! A batch of transactions gets no more and no less access than each of them alone.

use client::Transaction;
use common::Code;
use futures_util::future::join_all;
use tests::{Records, run};

use super::rig::{Login, Rig};

const POLICY: &str = "[principals.north]\nadmin = ['*']\n[principals.south]\nwrite = ['open']";

#[test]
fn a_denied_transaction_fails_alone() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let (north, south) = (rig.client("north").await, rig.client("south").await);
        let open = north.create_stream("open").await.unwrap();
        let closed = north.create_stream("closed").await.unwrap();
        let streams = Vec::from_iter((0..64).map(|at| if at % 8 == 3 { closed } else { open }));
        let commits = streams.iter().zip(0_u8..).map(|(stream, key)| {
            let mut transaction = Transaction::new();
            transaction.put(*stream, vec![key], "v");
            transaction.write_point(&client::conflict_key(*stream, &[key]));
            south.commit(transaction)
        });
        for (stream, result) in streams.iter().zip(join_all(commits).await) {
            let denial = (*stream == closed).then_some(Code::PermissionDenied);
            assert_eq!(result.err().map(|error| error.code()), denial);
        }
        assert_eq!(Records::of(&north, &[open]).await.all().len(), 56);
        assert_eq!(Records::of(&north, &[closed]).await.all().len(), 0);
    });
}
