//! Replays the `console` blocks of the book's page.

use tests::Node;

use super::processes::Processes;

const PAGE: &str = include_str!("../../../../docs/src/examples.md");

#[test]
fn the_transcripts_are_current() {
    let directory = tempfile::tempdir().unwrap();
    let _node = Node::start(&directory.path().join("data"), &[]);
    let blocks = PAGE.split("```console\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let transcripts =
        Vec::from_iter(blocks.flat_map(|block| block.split("$ millrace-examples ").skip(1)));
    assert_eq!(transcripts.len(), 4);
    for transcript in transcripts {
        let lines = Vec::from_iter(transcript.lines());
        let mut example = Processes::start(directory.path(), &lines[..1]);
        for (number, pair) in (1..).zip(lines[1..].chunks(2)) {
            assert_eq!(format!("{number}: {}", example.call(0, pair[0])), pair[1]);
        }
    }
}
