//! Classifies the SQL statements in the binlog by their effect on rows.
//!
//! Columns come from table maps and the catalog, so DDL needs no full parser. A doubtful statement gets the
//! stronger effect, which costs a snapshot.

use crate::change::TableName;

/// After ADD or DROP, these words name something that holds no values.
const NOT_COLUMNS: [&str; 11] = [
    "INDEX",
    "KEY",
    "UNIQUE",
    "FULLTEXT",
    "SPATIAL",
    "FOREIGN",
    "PRIMARY",
    "CHECK",
    "CONSTRAINT",
    "DEFAULT",
    "PARTITION",
];
const HARMLESS: [&str; 14] = [
    "ALTER",
    "ANALYZE",
    "CREATE",
    "DROP",
    "FLUSH",
    "GRANT",
    "OPTIMIZE",
    "RELEASE",
    "RENAME",
    "REPAIR",
    "REVOKE",
    "SAVEPOINT",
    "SET",
    "XA",
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Nothing,
    Begin,
    BeginXa,
    Commit,
    Rollback,
    RollbackToSavepoint,
    Truncate,
    AlterColumns,
    /// Rows of the named tables appear or disappear.
    ReplaceRows,
    /// It may have written to any table.
    Unknown,
}

pub(super) struct Statement {
    pub(super) effect: Effect,
    /// It gives the named table a foreign key that changes rows.
    pub(super) adds_cascade: bool,
    /// Schemas and names. An empty name stands for all tables of the schema.
    targets: Vec<(String, String)>,
    folds_case: bool,
    /// The client used another character set, so names outside ASCII are not recognized.
    is_garbled: bool,
}

struct Token {
    text: String,
    /// In upper case, or empty if the token was quoted.
    keyword: String,
}

impl Statement {
    pub(super) fn parse(sql: &[u8], database: &str, folds_case: bool) -> Self {
        let mut tokens = tokenize(&String::from_utf8_lossy(sql));
        // MariaDB's SET STATEMENT variable = value FOR statement.
        if tokens.iter().take(2).map(|token| &token.keyword).eq(["SET", "STATEMENT"]) {
            tokens =
                tokens.into_iter().skip_while(|token| token.keyword != "FOR").skip(1).collect();
        }
        let words: Vec<&str> = tokens.iter().map(|token| token.keyword.as_str()).collect();
        let (mut effect, is_garbled) = (effect(&words), str::from_utf8(sql).is_err());
        let keyword = words.iter().take(5).position(|word| *word == "TABLE").unwrap_or(0);
        let skipped = words
            .iter()
            .skip(keyword + 1)
            .take_while(|word| matches!(**word, "IF" | "EXISTS"))
            .count();
        let named = tokens.get(keyword + 1 + skipped..written_end(&words));
        let mut targets = qualified_names(named.unwrap_or_default(), database);
        let is_action =
            |words: &[&str]| matches!(words, ["ON", "DELETE" | "UPDATE", "CASCADE" | "SET"]);
        let adds_cascade = effect != Effect::ReplaceRows
            && words.first() == Some(&"ALTER")
            && words.windows(3).any(is_action);
        if adds_cascade || matches!(effect, Effect::Truncate | Effect::AlterColumns) {
            targets.truncate(1);
            effect = if is_garbled { Effect::ReplaceRows } else { effect };
        } else if words.iter().take(4).any(|word| matches!(*word, "DATABASE" | "SCHEMA")) {
            targets.extend(tokens.iter().map(|token| (token.text.clone(), String::new())));
        }
        Self { effect, adds_cascade, targets, folds_case, is_garbled }
    }

    pub(super) fn names(&self, table: &TableName) -> bool {
        let is_same = |written: &str, stored: &str| {
            written == stored
                || (self.folds_case && written.to_lowercase() == stored.to_lowercase())
                || (self.is_garbled && !stored.is_ascii())
        };
        let mut targets = self.targets.iter().filter(|(schema, _)| is_same(schema, &table.schema));
        targets.any(|(_, name)| name.is_empty() || is_same(name, &table.name))
    }
}

fn effect(words: &[&str]) -> Effect {
    match words {
        [] => Effect::Nothing,
        ["BEGIN"] => Effect::Begin,
        ["XA", "START", ..] => Effect::BeginXa,
        ["COMMIT"] | ["XA", "COMMIT" | "ROLLBACK", ..] => Effect::Commit,
        ["ROLLBACK"] => Effect::Rollback,
        ["ROLLBACK", ..] => Effect::RollbackToSavepoint,
        ["TRUNCATE", ..] => Effect::Truncate,
        ["ALTER", "TABLE" | "ONLINE" | "IGNORE", ..] => alteration(words),
        ["DROP" | "RENAME", "TABLE" | "TABLES" | "DATABASE" | "SCHEMA", ..]
        | ["CREATE", "OR", "REPLACE", "TABLE" | "DATABASE" | "SCHEMA", ..] => Effect::ReplaceRows,
        // Hosted servers log their heartbeats in the system schema as statements.
        ["INSERT" | "REPLACE", "INTO", "MYSQL", ".", ..] | ["DELETE", "FROM", "MYSQL", ".", ..] => {
            Effect::Nothing
        }
        [verb, ..] if HARMLESS.contains(verb) => Effect::Nothing,
        _ => Effect::Unknown,
    }
}

/// Where a write stops naming the tables that it writes, and goes on to values and tables that it reads.
fn written_end(words: &[&str]) -> usize {
    let ends: &[&str] = match words.first() {
        Some(&("INSERT" | "REPLACE")) => &["(", "VALUES", "VALUE", "SELECT", "SET"],
        Some(&"UPDATE") => &["SET"],
        Some(&"DELETE") => &["WHERE"],
        _ => &[],
    };
    words.iter().position(|word| ends.contains(word)).unwrap_or(words.len())
}

fn alteration(words: &[&str]) -> Effect {
    let mut effect = Effect::Nothing;
    for pair in words.windows(2) {
        match pair {
            ["RENAME", "INDEX" | "KEY"] => {}
            ["RENAME", "COLUMN"] | ["CHANGE" | "MODIFY", _] | ["CONVERT", "TO"] => {
                effect = Effect::AlterColumns
            }
            [
                "DROP" | "TRUNCATE" | "EXCHANGE" | "REORGANIZE" | "CONVERT" | "DISCARD" | "IMPORT",
                "PARTITION",
            ]
            | ["DISCARD" | "IMPORT", "TABLESPACE"]
            | ["IGNORE" | "CONVERT", "TABLE"]
            | ["IGNORE", "ONLINE"]
            | ["RENAME", _] => return Effect::ReplaceRows,
            ["ADD" | "DROP", next] if !NOT_COLUMNS.contains(next) => effect = Effect::AlterColumns,
            _ => {}
        }
    }
    // A key column that is dropped and added again has the same definition, but other values.
    if effect == Effect::AlterColumns && words.contains(&"PRIMARY") {
        Effect::ReplaceRows
    } else {
        effect
    }
}

/// Reads each token, or each two joined by a dot, as a table's name.
fn qualified_names(mut tokens: &[Token], database: &str) -> Vec<(String, String)> {
    let mut names = Vec::new();
    loop {
        let (schema, name, rest) = match tokens {
            [schema, dot, name, rest @ ..] if dot.keyword == "." => {
                (schema.text.as_str(), name, rest)
            }
            [name, rest @ ..] => (database, name, rest),
            [] => return names,
        };
        names.extend((!name.text.is_empty()).then(|| (schema.to_owned(), name.text.clone())));
        tokens = rest;
    }
}

fn tokenize(mut sql: &str) -> Vec<Token> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$') || !c.is_ascii();
    let mut tokens = Vec::new();
    while let Some(first) = sql.chars().next() {
        let is_dashes =
            sql.strip_prefix("--").is_some_and(|rest| rest.starts_with(char::is_whitespace));
        sql = if first.is_ascii_whitespace() {
            &sql[1..]
        } else if let Some(code) =
            ["/*!", "/*M!", "*/"].iter().find_map(|mark| sql.strip_prefix(mark))
        {
            // The server executes the text of a versioned comment.
            code.trim_start_matches(|c: char| c.is_ascii_digit() && first == '/')
        } else if let Some(comment) = sql.strip_prefix("/*") {
            comment.split_once("*/").unwrap_or_default().1
        } else if first == '#' || is_dashes {
            sql.split_once('\n').unwrap_or_default().1
        } else if matches!(first, '`' | '"' | '\'') {
            let (text, rest) = unquote(&sql[1..], first);
            tokens.push(Token { text, keyword: String::new() });
            rest
        } else {
            let (text, rest) = sql.split_at(sql.find(|c| !is_word(c)).unwrap_or(sql.len()).max(1));
            tokens.push(Token { text: text.to_owned(), keyword: text.to_ascii_uppercase() });
            rest
        };
    }
    tokens
}

/// The text up to the closing quote, and what follows that.
fn unquote(sql: &str, quote: char) -> (String, &str) {
    let (mut text, mut rest) = (String::new(), sql.chars());
    while let Some(next) = rest.next() {
        if (next == quote && rest.as_str().starts_with(quote)) || (next == '\\' && quote != '`') {
            text.extend(rest.next());
        } else if next == quote {
            break;
        } else {
            text.push(next);
        }
    }
    (text, rest.as_str())
}

#[cfg(test)]
mod tests {
    use super::Effect::{AlterColumns, Nothing, ReplaceRows, Truncate, Unknown};
    use super::*;

    #[test]
    fn statements_have_their_effect_on_the_right_table() {
        let table = TableName { schema: "shop".into(), name: "t".into() };
        for (sql, expected) in [
            ("truncate t", Truncate),
            ("/* u */ TRUNCATE -- x\n TABLE `shop` . \"t\" # y", Truncate),
            ("SET STATEMENT lock_wait_timeout=1 FOR TRUNCATE t WAIT 1", Truncate),
            ("TRUNCATE other.t", Nothing),
            ("TRUNCATE t.u", Nothing),
            ("TRUNCATE `t``x`", Nothing),
            ("TRUNCATE T", Nothing),
            ("ALTER TABLE t ADD INDEX i (a), DROP KEY j, COMMENT 'it\\'s DROP x'", Nothing),
            ("ALTER TABLE u ADD t int", Nothing),
            ("ALTER TABLE IF EXISTS t DROP `key`", AlterColumns),
            ("/*!50100 ALTER TABLE t DROP PARTITION p */", ReplaceRows),
            ("ALTER TABLE u EXCHANGE PARTITION p WITH TABLE t", ReplaceRows),
            ("ALTER TABLE t DROP id, ADD id serial PRIMARY KEY", ReplaceRows),
            ("RENAME TABLE a TO b, c TO shop.t", ReplaceRows),
            ("DROP DATABASE IF EXISTS shop", ReplaceRows),
            ("DROP /*!40005 TEMPORARY */ TABLE t", Nothing),
            ("INSERT INTO mysql.heartbeat VALUES (1)", Nothing),
            ("WITH x AS (SELECT 1) DELETE FROM u", Unknown),
        ] {
            let statement = Statement::parse(sql.as_bytes(), "shop", false);
            let applies = statement.effect == Unknown || statement.names(&table);
            assert_eq!(if applies { statement.effect } else { Nothing }, expected, "{sql}");
        }
        for (sql, is_written) in [
            ("REPLACE INTO sums.all (db, tbl) SELECT 'shop', 't' FROM shop.t", false),
            ("UPDATE sums.all SET n = 1 WHERE tbl = 't'", false),
            ("INSERT INTO t SELECT * FROM u", true),
            ("UPDATE u JOIN t USING (id) SET t.n = 1", true),
        ] {
            assert_eq!(
                Statement::parse(sql.as_bytes(), "shop", false).names(&table),
                is_written,
                "{sql}"
            );
        }
        assert!(Statement::parse(b"TRUNCATE Shop.T", "", true).names(&table));
    }
}
