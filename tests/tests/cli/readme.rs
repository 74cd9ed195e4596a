//! Runs the README's commands, each block pasted whole.

use super::shell::bash;

const README: &str = include_str!("../../../README.md");

#[test]
fn the_commands_work_when_pasted() {
    let blocks = README.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let (runnable, skipped): (Vec<_>, Vec<_>) =
        blocks.partition(|block| block.starts_with("millrace "));
    // `scripts/check-install` covers building and installing, and the second command runs this test.
    let expected = [
        "cargo run --release -p millrace -- quickstart\n",
        "bash scripts/test\n",
        "cargo install --locked --path server\n",
    ];
    assert_eq!(skipped, expected);
    let mut printed = String::new();
    for block in [&["millrace quickstart"], &runnable[..]].concat() {
        // The default port may be taken.
        let block = block.replace("millrace serve", "millrace serve --listen 127.0.0.1:0");
        printed += &bash(&block).with_code(0).stdout;
    }
    assert!(printed.contains("orders 0 append hello\n"), "{printed}");
    assert_eq!(printed.matches("serving: true").count(), 2, "{printed}");
}
