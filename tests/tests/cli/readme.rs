//! Runs the `sh` blocks of the README and of seven guide pages, each pasted whole. Those pages indent the
//! commands that need other hosts.

use tests::{Node, SMALL_FILES, free_address, run};

use super::shell::bash;
use crate::sql::Frontend;

const README: &str = include_str!("../../../README.md");
const APPLICATION_PAGES: [&str; 3] = [
    include_str!("../../../docs/src/guide/start.md"),
    include_str!("../../../docs/src/guide/transactions.md"),
    include_str!("../../../docs/src/guide/consuming.md"),
];
const CLUSTER_PAGES: [&str; 3] = [
    include_str!("../../../docs/src/guide/deploy.md"),
    include_str!("../../../docs/src/guide/operate.md"),
    include_str!("../../../docs/src/guide/backup.md"),
];
const SQL_PAGE: &str = include_str!("../../../docs/src/guide/sql.md");
const SHELL: &str = "```sh\n";
const GUIDE_PORTS: [u16; 4] = [7071, 7072, 7073, 7080];

#[test]
fn the_commands_work_when_pasted() {
    let (runnable, skipped): (Vec<_>, Vec<_>) =
        blocks(README, SHELL).partition(|block| block.starts_with("millrace "));
    // `scripts/check-install` covers building and installing, and the second command runs this test.
    let expected = [
        "cargo run --profile quick -p millrace -- quickstart\n",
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

#[test]
fn the_guide_runs_a_transaction_and_consumes_it() {
    let printed = paste(&APPLICATION_PAGES, "MILLRACE_SERVE_LISTEN");
    assert_eq!(printed.matches(r#""committed":true"#).count(), 2, "{printed}");
    let position = |record: &str| printed.lines().find_map(|line| line.strip_suffix(record));
    let row = position(" seats 0 put 12A order 7");
    assert!(row.is_some(), "{printed}");
    assert_eq!(position(" bookings 0 append order 7 has 12A"), row, "{printed}");
    // Only the two pulls with the cursor can print these.
    for record in ["bookings 1 append order 9 has 12C\n", "bookings 2 append order 7 is paid\n"] {
        assert_eq!(printed.matches(record).count(), 1, "{printed}");
    }
}

#[test]
fn the_guide_deploys_three_nodes_and_restores_them() {
    let printed = paste(&CLUSTER_PAGES, "MILLRACE_SERVE_HTTP");
    assert!(printed.contains("verified backup 1 "), "{printed}");
    let (_, restored) = printed.split_once("of backup 1 to green/node-1/data").unwrap();
    for line in ["replication  3\n", "min replicas 2\n", " orders 0 append from the shop\n"] {
        assert!(restored.contains(line), "{printed}");
    }
}

#[test]
fn the_guide_sells_an_item_in_sql() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontend = Frontend::start(&node);
    run(async {
        let client = frontend.connect().await;
        for statement in blocks(SQL_PAGE, "```sql\n").flat_map(str::lines) {
            client.batch_execute(statement).await.unwrap();
        }
    });
    let script = String::from_iter(blocks(SQL_PAGE, SHELL));
    let printed = bash(&format!("export MILLRACE_DIR='{}'\n{script}", node.directory().display()))
        .with_code(0)
        .stdout;
    let position = |record: &str| printed.lines().find_map(|line| Some(line.split_once(record)?.0));
    assert!(printed.starts_with(r#"{"sku":"tea","amount":4}"#), "{printed}");
    assert_eq!(
        position(" stock 1 put ").expect(&printed),
        position(" sales 0 put ").expect(&printed)
    );
}

/// Runs the pages in one shell on free ports, and returns their output. The variable `listener` sets the
/// address that the pages leave at its default.
fn paste(pages: &[&str], listener: &str) -> String {
    let mut script: String = pages.iter().flat_map(|page| blocks(page, SHELL)).collect();
    for port in GUIDE_PORTS {
        script = script.replace(&format!("127.0.0.1:{port}"), &free_address());
    }
    bash(&format!("export {listener}=127.0.0.1:0 no_proxy=127.0.0.1\n{script}")).with_code(0).stdout
}

fn blocks<'a>(page: &'a str, fence: &'a str) -> impl Iterator<Item = &'a str> {
    page.split(fence).skip(1).map(|rest| rest.split_once("```").unwrap().0)
}
