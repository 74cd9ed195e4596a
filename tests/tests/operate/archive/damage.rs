//! Objects that are lost or damaged: repairs, the scrub, `backup verify`, and restores of what is intact.

use tests::copy;

use super::*;

#[test]
fn lost_flipped_and_truncated_objects_are_uploaded_again_before_their_records_are_evicted() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &["--archive", &scratch.text("archive")]);
    let history = run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
    node.stop();
    scratch.remove_objects_with(&history.records[30].value);
    scratch.flip(&history.records[100].value);
    for path in paths_with(&scratch.path("archive"), &history.records[170].value) {
        fs::write(path, "").unwrap();
    }
    assert_eq!(scratch.verify().with_code(5).json().len(), 3);

    let node = scratch.start_with_archive("old", "archive", &[]);
    wait_until_evicted(&node, &history);
    wait_until(|| status(&node)["damage"].is_null());
    history.check_on(&node);
    assert!(number(&scratch.verify().with_code(0).one_json(), "bytes") > 4 * BUDGET_BYTES);
}

#[test]
fn the_scrub_reports_damage_that_nobody_reads_until_those_records_are_trimmed() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&["--archive-purge-interval=1s"]);
    node.stop();
    scratch.flip(&history.records[10 * NAMES.len()].value);
    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=1s"]);
    wait_for_problem(&node, "archive_damaged");
    node.stop();
    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=1s"]);
    assert!(status(&node)["damage"].is_string(), "a restart does not forget it");
    history.only(1).check_on(&node);
    let found = scratch.verify().with_code(5).one_json();
    assert_eq!(found["streams"][0], history.streams[0].0);
    let through = number(&found, "through");
    node.cli(&["stream", "trim", "a", "--through", &through.to_string()]);
    wait_until(|| status(&node)["damage"].is_null() && scratch.verify().code == Some(0));
}

#[test]
fn the_catalog_in_a_lost_object_is_uploaded_again_although_its_other_records_are_gone() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    let value = "a record that shares its object with the catalog";
    node.cli(&["stream", "create", "small"]);
    node.cli(&["append", "small", value]);
    let history = run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
    node.stop();
    let node = scratch.start_with_archive("old", "archive", &[]);
    wait_until_evicted(&node, &history);
    // A running node could still copy the record into another object.
    node.stop();
    scratch.remove_objects_with(value);
    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=1s"]);
    wait_for_problem(&node, "archive_damaged");
    wait_for_manifests(&node, 5);
    let report = scratch.restore("archive", "new", &["--accept-loss"]).with_code(0).one_json();
    assert_eq!(report["lost"][0]["name"], "small", "{report}");
    history.check_on(&scratch.start("new", &[]));
}

#[test]
fn what_is_intact_is_restored_on_request_and_the_rest_is_listed() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    let node = scratch.start_with_archive("old", "archive", &[]);
    let name = "a-stream-whose-creation-gets-lost";
    node.cli(&["stream", "create", name]);
    node.cli(&["append", name, "kept"]);
    node.cli(&["stream", "create", "later"]);
    node.stop();
    scratch.flip(name);
    scratch.flip(&history.records[10 * NAMES.len()].value);
    scratch.flip(&history.records.last().unwrap().value);

    assert_failed(&scratch.restore("archive", "new", &[]), "--accept-loss");
    let report = scratch.restore("archive", "new", &["--accept-loss"]).with_code(0).one_json();
    let lost = Vec::from_iter(report["lost"].as_array().unwrap().iter().map(|lost| &lost["name"]));
    assert_eq!(lost, ["(catalog)", "a", "c", "recovered-19"], "{report}");
    let node = scratch.start("new", &[]);
    history.only(1).check_on(&node);
    let offsets = |name| {
        Vec::from_iter(
            node.cli(&["pull", name]).json().iter().map(|record| number(record, "offset")),
        )
    };
    assert_eq!(offsets("a"), Vec::from_iter(11..4 * BUDGET_COMMITS));
    assert_eq!(offsets("c"), Vec::from_iter(0..4 * BUDGET_COMMITS - 1));
    assert_eq!(node.cli(&["pull", "recovered-19"]).one_json()["value"], "kept");
    node.cli(&["append", "later", "works"]);
}

#[test]
fn a_copy_whose_objects_lag_its_manifests_restores_an_older_version_and_says_so() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    copy(&scratch.path("archive"), &scratch.path("copy"));
    let node = scratch.start_with_archive("old", "archive", &[]);
    node.cli(&["append", "a", "not copied"]);
    node.stop();
    fs::remove_dir_all(scratch.path("copy/archive/manifests")).unwrap();
    copy(&scratch.path("archive/archive/manifests"), &scratch.path("copy/archive/manifests"));
    let restored = scratch.restore("copy", "new", &[]).with_code(0);
    assert!(restored.stderr.contains("restore_fallback"), "{restored:?}");
    history.check_on(&scratch.start("new", &[]));
}

#[test]
fn a_pull_takes_only_its_evicted_blocks_from_the_archive() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    let row = "a row of a table, which stays on the disk";
    node.cli(&["table", "create", "t"]);
    node.cli(&["table", "put", "t", "key", row]);
    run(async { history.write(&node.client().await, 3 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    node.stop();
    scratch.flip(row);
    // A copy does not own the archive, so nothing repairs that.
    copy(&scratch.path("old"), &scratch.path("copy"));
    let node = scratch.start_with_archive("copy", "archive", &[]);
    let mut expected = Vec::from_iter(history.records.iter().map(|record| record.value.as_str()));
    expected.insert(4 * BUDGET_COMMITS as usize * NAMES.len(), row);
    let pulled = node.cli(&["pull", "a", "b", "c", "t"]).json();
    assert!(pulled.iter().map(|record| record["value"].as_str().unwrap()).eq(expected));
    assert_failed(&scratch.verify(), "archive_damaged");
}

impl Scratch {
    fn verify(&self) -> Ended {
        millrace(&["backup", "verify", &self.text("archive"), "-o=json"])
    }

    fn remove_objects_with(&self, value: &str) {
        paths_with(&self.path("archive"), value)
            .iter()
            .for_each(|path| fs::remove_file(path).unwrap());
    }

    fn flip(&self, value: &str) {
        for path in paths_with(&self.path("archive"), value) {
            let mut bytes = fs::read(&path).unwrap();
            let at = bytes.windows(32).position(|bytes| bytes == &value.as_bytes()[..32]).unwrap();
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
}
