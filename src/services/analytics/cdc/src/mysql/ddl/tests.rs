//! Ordinary migrations, as Rails, Django, the online tools and people write them.

use mysql_common::constants::SqlMode;

use super::*;
use crate::mysql::online_copy::{OnlineCopy, original_of};

const COLUMNS: [(&str, &str); 11] = [
    ("id", "int"),
    ("name", "varchar(50)"),
    ("email", "varchar(50)"),
    ("code", "char(3)"),
    ("count", "int unsigned"),
    ("price", "decimal(10,2)"),
    ("born", "date"),
    ("created", "datetime"),
    ("seen", "timestamp"),
    ("state", "enum('new','done')"),
    ("hash", "binary(4)"),
];

/// Returns a table whose first column is its key, and whose other columns are nullable.
pub(in crate::mysql) fn declare(columns: &[(&str, &str)]) -> TableDeclaration {
    let key = columns[0].0;
    let columns = columns.iter().map(|&(name, declared)| ColumnDeclaration {
        name: name.to_owned(),
        data_type: DataType::from_catalog(declared, "utf8mb4").unwrap(),
        is_nullable: name != key,
        is_auto_increment: name == key,
        is_generated: false,
        is_unique: name == key || name == "email",
    });
    TableDeclaration {
        columns: columns.collect(),
        key: vec![key.to_owned()],
        charset: "utf8mb4".to_owned(),
    }
}

fn parse(text: &str, mode: SqlMode) -> Statement {
    let session = Session {
        database: "d".to_owned(),
        mode,
        is_mariadb: false,
        is_utf8: true,
        is_empty_string_null: false,
        uses_temporary_table: false,
    };
    Statement::parse(text, &session)
}

/// Describes a migration as `-dropped`, `old>new` and `filled=value`.
fn summarize(migrated: &Migrated) -> String {
    let changes = &migrated.changes;
    let dropped = changes.dropped.iter().map(|name| format!("-{name}"));
    let renamed = changes
        .renamed
        .iter()
        .map(|(old, new)| format!("{old}>{new}"));
    let fills = migrated.fills.iter();
    let filled = fills.map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value)));
    Vec::from_iter(dropped.chain(renamed).chain(filled)).join(" ")
}

/// Returns what a statement does to the table `d.t`. An empty result means that its rows stay.
fn outcome_in(text: &str, mode: SqlMode) -> String {
    let actions = parse(text, mode).actions.into_iter();
    let outcomes = actions
        .filter(|(table, _)| table == "d.t")
        .map(|(_, action)| match action {
            Action::Alter(alteration) => {
                let mut migration = Migration::new(&declare(&COLUMNS));
                match migration.apply(&alteration) {
                    Ok(()) => summarize(&migration.finish()),
                    Err(change) => format!("{:?}", change.effect),
                }
            }
            Action::ChangeRows(change) => format!("{:?}", change.effect),
            Action::Create { .. } => String::new(),
            other => format!("{other:?}"),
        });
    outcomes.collect()
}

#[track_caller]
fn assert_outcomes(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(
            outcome_in(text, SqlMode::MODE_STRICT_TRANS_TABLES),
            *expected,
            "{text}"
        );
    }
}

#[track_caller]
fn assert_clauses(clauses: &[&str], expected: &str) {
    for clause in clauses {
        assert_outcomes(&[(&format!("ALTER TABLE `t` {clause}"), expected)]);
    }
}

#[test]
fn indexes_constraints_and_options_keep_the_rows() {
    assert_clauses(
        &[
            "ADD INDEX `index_t_on_name` (`name`), ALGORITHM=INPLACE, LOCK=NONE",
            "ADD UNIQUE INDEX `i` USING BTREE (`name`(10), `code` DESC)",
            "ADD CONSTRAINT `t_name_uniq` UNIQUE (`name`, `code`)",
            "ADD CONSTRAINT `fk_rails_1` FOREIGN KEY (`count`) REFERENCES `u` (`id`)",
            "ADD CONSTRAINT c CHECK (price > 0)",
            "ADD FULLTEXT (name)",
            "DROP FOREIGN KEY `fk_rails_1`, DROP INDEX i, DROP CHECK c",
            "RENAME INDEX `a` TO `b`",
            "ALTER INDEX i INVISIBLE",
            "COMMENT 'the PRIMARY table, DROP PARTITION'",
            "COMMENT = 'x' ENGINE = InnoDB ROW_FORMAT = DYNAMIC",
            "AUTO_INCREMENT = 1000",
            "DEFAULT CHARSET = latin1 COLLATE = latin1_bin",
            "FORCE",
            "ORDER BY name, code",
            "ADD PARTITION (PARTITION p3 VALUES LESS THAN (30))",
            "REORGANIZE PARTITION a, b INTO (PARTITION c VALUES LESS THAN MAXVALUE)",
            "PARTITION BY HASH (id) PARTITIONS 4",
            "REMOVE PARTITIONING",
        ],
        "",
    );
}

#[test]
fn comments_defaults_and_wider_types_keep_the_rows() {
    assert_clauses(
        &[
            "MODIFY born date COMMENT 'it\\'s, NOT NULL'",
            "CHANGE `born` `born` date DEFAULT NULL COMMENT 'x'",
            "ALTER COLUMN `count` SET DEFAULT 0",
            "ALTER COLUMN `count` DROP DEFAULT",
            "MODIFY `name` varchar(255) NOT NULL",
            "MODIFY name longtext CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
            "MODIFY code varchar(3) FIRST",
            "MODIFY `count` bigint(20) NOT NULL DEFAULT '0'",
            "MODIFY price numeric(12, 2)",
            "MODIFY created datetime(6) DEFAULT CURRENT_TIMESTAMP(6) ON UPDATE now(6)",
            "MODIFY seen timestamp(6) NULL",
            "MODIFY state enum('new','open','done')",
            "MODIFY hash varbinary(8)",
            "MODIFY id int(11) NOT NULL AUTO_INCREMENT COMMENT 'key'",
            "CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_unicode_ci",
            "ADD `note` text",
            "ADD COLUMN `u` bigint NULL , ADD CONSTRAINT `f` FOREIGN KEY (`u`) REFERENCES `u`(`id`)",
            "ADD (a json DEFAULT NULL, b timestamp NULL)",
            "ADD COLUMN IF NOT EXISTS name int NOT NULL",
        ],
        "",
    );
}

#[test]
fn renames_drops_and_constant_defaults_need_only_a_marker() {
    for (clause, expected) in [
        ("RENAME COLUMN `name` TO `title`", "name>title"),
        (
            "CHANGE `name` `title` varchar(80) DEFAULT NULL",
            "name>title",
        ),
        ("MODIFY NAME varchar(50)", "name>NAME"),
        (
            "RENAME COLUMN name TO email, RENAME COLUMN email TO name",
            "email>name name>email",
        ),
        ("DROP COLUMN `name`, DROP code", "-name -code"),
        ("ADD name int, DROP name", "-name"),
        (
            "CHANGE email name varchar(50), DROP name",
            "-name email>name",
        ),
        ("ADD `flag` tinyint(1) DEFAULT FALSE NOT NULL", "flag=0"),
        ("ADD COLUMN `flag` bool DEFAULT b'1' NOT NULL", "flag=1"),
        ("ADD flag boolean NOT NULL DEFAULT true AFTER id", "flag=1"),
        ("ADD flag bit(1) DEFAULT b'1'", "flag=\u{1}"),
        ("ADD n int NOT NULL", "n=0"),
        ("ADD n int DEFAULT -07", "n=-7"),
        ("ADD n decimal(6,2) DEFAULT '1.5'", "n=1.50"),
        ("ADD n double precision DEFAULT 0.25 NOT NULL", "n=0.25"),
        ("ADD n float DEFAULT 0.0", "n=0"),
        ("ADD s varchar(9) DEFAULT 'it''s é' NOT NULL", "s=it's é"),
        ("ADD s varchar(9) NOT NULL", "s="),
        ("ADD s longtext DEFAULT ('x') NOT NULL", "s=x"),
        ("ADD e enum('a','b') NOT NULL", "e=a"),
        ("ADD day date DEFAULT '2026-01-02'", "day=2026-01-02"),
        (
            "ADD at datetime(6) DEFAULT '2026-01-02 03:04:05.5'",
            "at=2026-01-02 03:04:05.500000",
        ),
    ] {
        assert_clauses(&[clause], expected);
    }
}

#[test]
fn computed_values_of_a_new_column_need_a_read() {
    assert_clauses(
        &[
            "ADD at datetime(6) DEFAULT CURRENT_TIMESTAMP(6) NOT NULL",
            "ADD at timestamp",
            "ADD at timestamp NULL DEFAULT '2026-01-02 03:04:05'",
            "ADD day date NOT NULL",
            "ADD u binary(16) DEFAULT (uuid_to_bin(uuid()))",
            "ADD twice int AS (id * 2) STORED",
            "ADD n int AUTO_INCREMENT UNIQUE",
            "ADD n decimal(4,1) DEFAULT 1.25",
            "ADD e enum('a','b') DEFAULT 'A'",
            "ADD s varchar(9) CHARSET latin1 DEFAULT 'é'",
        ],
        "AddsColumn",
    );
}

#[test]
fn conversions_that_can_change_values_need_a_read() {
    assert_clauses(
        &[
            "MODIFY name int",
            "MODIFY name char(50)",
            "MODIFY name varchar(10)",
            "MODIFY price decimal(10,1)",
            "MODIFY born datetime",
            "MODIFY seen timestamp NOT NULL",
            "MODIFY state enum('NEW','done')",
            "MODIFY hash binary(8)",
            "MODIFY count int AUTO_INCREMENT",
            "ADD n int, ALTER n SET DEFAULT 7",
            "ADD s text CHARSET big5",
        ],
        "ChangesRows",
    );

    for clause in [
        "count tinyint",
        "count int",
        "born date NOT NULL",
        "name text CHARSET latin1",
    ] {
        let text = format!("ALTER TABLE t MODIFY {clause}");
        assert_eq!(outcome_in(&text, SqlMode::empty()), "ChangesRows", "{text}");
    }
}

#[test]
fn new_keys_and_unknown_clauses_replace_the_rows() {
    assert_clauses(
        &["DROP PARTITION p0, p1", "TRUNCATE PARTITION ALL"],
        "RemovesRows",
    );
    assert_clauses(
        &[
            "MODIFY id bigint AUTO_INCREMENT",
            "RENAME COLUMN id TO key_id",
            "DROP id",
            "DROP PRIMARY KEY, ADD PRIMARY KEY (id, code)",
            "COMMENT = '' ENGINE = BLACKHOLE",
            "REORGANIZE PARTITION p, q INTO (PARTITION p VALUES IN (1))",
            "EXCHANGE PARTITION p WITH TABLE u",
            "IMPORT TABLESPACE",
            "ADD SYSTEM VERSIONING",
            "ADD n int UNHEARD_OF",
        ],
        "ReplacesRows",
    );
}

#[test]
fn finds_the_tables_of_other_statements() {
    assert_outcomes(&[
        ("TRUNCATE other.t", ""),
        ("DROP TEMPORARY TABLE t", ""),
        ("CREATE TABLE u LIKE t", ""),
        ("CREATE TABLE IF NOT EXISTS t (a int)", ""),
        ("CREATE UNIQUE INDEX i ON t (name)", ""),
        ("OPTIMIZE TABLE t", ""),
        ("ALTER TABLE u ADD t int NOT NULL", ""),
        ("/*!40000 ALTER TABLE `t` DISABLE KEYS */", ""),
        ("/*M! TRUNCATE t */", ""),
        ("RENAME TABLE t TO u, u TO t", ""),
        ("INSERT INTO u SELECT * FROM t", ""),
        ("/* x */ TRUNCATE -- y\n TABLE `d` . \"t\";", "Truncate"),
        ("SET STATEMENT a=1 FOR /*!50000 TRUNCATE .t*/", "Truncate"),
        (
            "DROP TABLE IF EXISTS `u`,`t` /* generated by server */",
            "Remove",
        ),
        ("RENAME TABLE a TO b, t TO c", "Remove"),
        ("ALTER TABLE t RENAME u", "Remove"),
        (
            "RENAME TABLE t TO old, new TO t",
            "Replace { source: \"d.new\" }",
        ),
        ("ALTER TABLE new RENAME TO t", "ReplacesRows"),
        (
            "ALTER TABLE u EXCHANGE PARTITION p WITH TABLE t",
            "ReplacesRows",
        ),
        ("ALTER IGNORE TABLE t ADD UNIQUE (name)", "ReplacesRows"),
        ("CREATE OR REPLACE TABLE t (a int)", "ReplacesRows"),
        ("DROP INDEX `PRIMARY` ON t", "ReplacesRows"),
        ("INSERT IGNORE INTO t VALUES (1)", "Write"),
        ("UPDATE u JOIN d.t USING (id) SET n = 1", "Write"),
        ("DELETE FROM t WHERE id = 1", "Write"),
        ("LOAD DATA INFILE 'f' INTO TABLE `t`", "Write"),
    ]);
    let dropped = parse("DROP SCHEMA IF EXISTS d", SqlMode::empty()).dropped_database;
    assert_eq!(dropped.as_deref(), Some("d"));
}

#[test]
fn statement_with_too_many_tokens_is_not_taken_for_its_start() {
    let clauses = "ADD INDEX (name), ".repeat(30_000) + "DROP PARTITION p";
    assert_clauses(&[&clauses], "ReplacesRows");
}

#[test]
fn online_tool_keeps_the_rows_only_if_its_copy_can_hold_them() {
    let swap = |clause: &str, is_by_tool| {
        let text = format!("ALTER TABLE `d`.`_t_new` {clause}");
        let statement = parse(&text, SqlMode::MODE_STRICT_TRANS_TABLES);
        let [(name, Action::Alter(alteration))] = &statement.actions[..] else {
            panic!("{statement:?}");
        };
        assert_eq!(original_of(name).as_deref(), Some("d.t"));
        let copy = OnlineCopy::new(name, &declare(&COLUMNS), is_by_tool);
        Some(summarize(&copy.alter(alteration)?.swap(name)?))
    };

    assert_eq!(swap("ENGINE=InnoDB", true).unwrap(), "");
    assert_eq!(
        swap("MODIFY count bigint, ADD INDEX (name)", true).unwrap(),
        ""
    );
    assert_eq!(
        swap("DROP name, ADD n int DEFAULT 7", true).unwrap(),
        "-name n=7"
    );
    assert_eq!(swap("ENGINE=InnoDB", false), None);
    for clause in [
        "ADD UNIQUE (name)",
        "ADD CHECK (price > 0)",
        "DROP email",
        "MODIFY email varchar(50) COLLATE utf8mb4_general_ci",
        "MODIFY count smallint",
        "MODIFY born date NOT NULL",
        "RENAME COLUMN name TO title",
        "DROP name, ADD name text",
    ] {
        assert_eq!(swap(clause, true), None, "{clause}");
    }
}
