//! Counts the messages of commits and compactions.

use common::record::Record;
use common::{IdempotencyId, Offset, Prng};

use super::shell::Shell;
use crate::internal::TemporaryDirectory;
use crate::snapshot::{Compaction, compact, load};
use crate::{RecordRun, Transaction, row};

#[test]
fn an_id_that_is_known_to_be_unused_costs_one_request() {
    let (mut shell, handle) = Shell::new();
    let stream = shell.run(handle.create_of_kind("s".to_owned(), <_>::default())).unwrap();
    let version = shell.run(handle.read_version()).unwrap();
    shell.fake.seen.clear();
    let mut transaction = Transaction::new();
    transaction.append(stream, "v").unused_idempotency_id(IdempotencyId([1; 16]), version);
    shell.run(handle.commit(transaction)).unwrap();
    assert_eq!(shell.fake.seen, ["CommitRequest"]);
}

#[test]
fn with_a_temporary_file_ten_times_the_keys_take_no_more_passes() {
    let directory = tempfile::tempdir().unwrap();
    let with_reserve = |reserve_bytes| TemporaryDirectory {
        path: directory.path().into(),
        reserve_bytes,
        free_bytes: |_| Ok(1 << 20),
    };
    let (kept, in_memory) = compacted(usize::MAX, None);
    for key_bytes_max in [20_000, 2000] {
        let (found, pass_count) = compacted(key_bytes_max, Some(with_reserve(0)));
        assert_eq!((&found, pass_count), (&kept, in_memory + 1));
    }
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    let (found, pass_count) = compacted(2000, Some(with_reserve(1 << 20)));
    assert!(found == kept && pass_count > in_memory + 20, "{pass_count}");
}

/// The offsets that stay, and the passes over the stream.
fn compacted(
    key_bytes_max: usize,
    temporary_directory: Option<TemporaryDirectory>,
) -> (Vec<Offset>, usize) {
    let (mut shell, handle) = Shell::new();
    let stream = shell.run(handle.create_of_kind("s".to_owned(), <_>::default())).unwrap();
    let (mut prng, mut transaction) = (Prng::new(1), Transaction::new());
    for _ in 0..1000 {
        let [key, old] = [(); 2].map(|()| prng.below(400).to_string());
        let mut record = Record::put(key.clone(), "{}");
        let partial = (row::PARTIAL.0.into(), row::PARTIAL.1.into());
        match prng.below(12) {
            0 => record = Record::append(""),
            1 => record = Record::delete(key),
            2 => record.headers = vec![partial],
            3 => record.headers = vec![partial, (row::OLD_KEY.into(), old.into())],
            _ => {}
        }
        transaction.record(stream, &record);
    }
    shell.run(handle.commit(transaction)).unwrap();
    let settings = Compaction { key_bytes_max, temporary_directory, ..Compaction::default() };
    shell.run(compact(&handle, stream, &settings)).unwrap();
    let pass_count = shell.fake.scanned.iter().filter(|of| **of == stream).count();
    let add = |offsets: &mut Vec<Offset>, run: &RecordRun| {
        offsets.push(run.offset);
        Ok(())
    };
    (shell.run(load(&handle, &[stream], add)).unwrap().0, pass_count)
}
