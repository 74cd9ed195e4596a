//! Locks and feeds, for a service whose database is a count of records.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use millrace_client::{Error, RunOptions, Service, Stream, Transaction, Version};

use super::*;

async fn counting_service(db: &Database) -> (Service, Stream, Rc<Cell<usize>>) {
    let (stream, count) = (db.stream("s").await.unwrap(), Rc::new(Cell::new(0)));
    let (service, feed) = db.service("counter", &[&stream], Version::ZERO).await.unwrap();
    let applied = count.clone();
    tokio::task::spawn_local(feed.run(move |update| {
        applied.set(
            applied.get() + update.batches.iter().map(|batch| batch.records.len()).sum::<usize>(),
        );
        async { Ok(()) }
    }));
    (service, stream, count)
}

fn lock(tx: &Transaction, mode: &str) -> Result<()> {
    match mode {
        "read" => tx.read_lock("x"),
        "write" => tx.write_lock("x"),
        _ => tx.append_lock("x"),
    }
}

#[test]
fn locks_conflict_by_mode_and_a_retry_sees_the_winner() {
    with_node(async |_, db| {
        let (service, stream, count) = counting_service(&db).await;
        let modes = ["read", "write", "append"];
        for (first, second) in modes.iter().flat_map(|first| modes.map(|second| (*first, second))) {
            let mut attempts = service.attempts(RunOptions::new());
            let (tx, before) = (attempts.begin().await.unwrap(), count.get());
            service
                .run(async |tx| lock(&tx, first).and(tx.append(&stream, "first")))
                .await
                .unwrap();
            let outcome =
                attempts.finish(lock(&tx, second).and(tx.append(&stream, "second"))).await.unwrap();
            assert_eq!(
                outcome.is_none(),
                first != "read" && second != "append",
                "{first}, then {second}"
            );
            if outcome.is_none() {
                attempts.begin().await.unwrap();
                assert_eq!(count.get(), before + 1);
            }
        }
    });
}

#[test]
fn a_refusal_on_outdated_state_runs_again() {
    with_node(async |_, db| {
        let (service, stream, count) = counting_service(&db).await;
        let refused = service.run(async |tx| {
            tx.write_lock("x")?;
            tx.append(&stream, "never")?;
            let seen = count.get();
            if seen == 0 {
                db.run(async |tx| tx.append_lock("x").and(tx.append(&stream, "other"))).await?;
            }
            Err::<(), _>(Error::abort(format!("saw {seen}")))
        });
        assert_eq!(refused.await.unwrap_err().to_string(), "226 aborted: saw 1");
        assert_eq!(db.offsets(&stream).await.unwrap().end.0, 1);
    });
}

#[test]
fn an_idle_service_is_not_too_old_and_its_cursor_follows() {
    with_node(async |_, db| {
        let (service, stream, count) = counting_service(&db).await;
        let mark = db.append(&stream, "a").await.unwrap().version;
        while db.latest_version().await.unwrap()
            <= mark.plus(common::Knobs::default().life_versions)
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let committed = service.run_with(RunOptions::new(), async |tx| {
            tx.write_lock("x").and(tx.append(&stream, "b"))
        });
        db.wait_applied("counter", &[&stream], committed.await.unwrap().version).await.unwrap();
        assert_eq!(count.get(), 2);
    });
}

#[test]
fn of_two_feeds_with_one_name_one_fails() {
    with_node(async |_, db| {
        let stream = db.stream("s").await.unwrap();
        let open = async || db.service("c", &[&stream], Version::ZERO).await.unwrap().1;
        let (first, second) = (open().await, open().await);
        db.append(&stream, "a").await.unwrap();
        let ended = tokio::select! {
            ended = first.run(async |_| Ok(())) => ended,
            ended = second.run(async |_| Ok(())) => ended,
        };
        assert_eq!(code(ended), Code::CursorMoved);
    });
}
