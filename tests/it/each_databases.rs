//! Tests that jobs can query the user's SQLite database, and that no command damages it.

use std::process::Command;

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;
use crate::support::process::TestProcess;
use crate::support::wait_until;

/// Runs its arguments on `obs.db`. `crash` exits without closing it, and `wait` keeps it open.
const SQL: &str = "import os, sqlite3, sys, time
db = sqlite3.connect('obs.db', isolation_level=None)
for text in sys.argv[1:]:
    if text == 'crash': os._exit(0)
    if text == 'wait': print('open', flush=True); time.sleep(600)
    print(*[row[0] for row in db.execute(text if text != 'rows' else 'select x from t')], flush=True)
db.close()
";

/// A project whose database has the row 1. In WAL mode, that is only in the log.
fn project_with(mode: &str) -> MergeProject {
    let project = MergeProject::new();
    std::fs::write(project.fixture.directory.path().join("project/sql"), SQL).unwrap();
    project.sh(
        0,
        &format!("python3 sql 'pragma journal_mode={mode}' 'create table t(x)' 'insert into t values(1)' crash"),
    );
    project
}

/// The rows, read from a copy so that the files stay as they are.
const ROWS: &str = "rm -rf ../copy; mkdir ../copy; cp sql obs.db* ../copy; cd ../copy; python3 sql rows";

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn queries_see_the_logs_and_change_nothing() {
    let spill = "'pragma cache_size=1' begin 'update t set x=2' 'insert into t values(zeroblob(900000))' crash";
    for (mode, interrupted) in [("wal", "crash"), ("wal", spill), ("delete", spill)] {
        let project = project_with(mode);
        let before = project.sh(0, &format!("python3 sql {interrupted} > /dev/null; cksum obs.db?* obs.db"));
        for each in ["$M", "$0 each --input sql --input obs.db --output ."] {
            assert_eq!(project.sh(0, &format!("{each} 'python3 sql rows # {{}}' ::: a b c 2> /dev/null")), "1 1 1");
        }
        assert_eq!(project.sh(0, "cksum obs.db?* obs.db"), before);
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn an_open_database_is_neither_replaced_nor_restored() {
    let insert = r#"::: "python3 sql 'insert into t values(2)'""#;
    for mode in ["wal", "delete"] {
        let project = project_with(mode);
        project.sh(0, &format!("$M --batch first {insert}"));
        let mut notebook = Command::new("python3");
        notebook.args(["sql", "rows", "wait"]).current_dir(project.fixture.directory.path().join("project"));
        let notebook = TestProcess::spawn(&mut notebook);
        wait_until("the database is open", || notebook.stdout.text().contains("open"));
        project.sh(0, "$M ::: 'python3 sql rows'");
        assert_contains(&project.sh(1, &format!("$M {insert}")), "a program here has open");
        project.sh(0, "test -s .mutirao-conflicts/*/obs.db");
        for line in [&format!("$0 each --input sql --input obs.db --output obs.db {insert}"), "$0 batch undo first"] {
            assert_contains(&project.sh(1, line), "has this SQLite database open");
        }
        assert_eq!(project.sh(0, ROWS), "1 2");
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn the_files_of_a_database_are_saved_and_restored_together() {
    for each in ["$M", "$0 each --input sql --input obs.db --output obs.db"] {
        for end in ["", "crash"] {
            let project = project_with("wal");
            project.sh(0, &format!(r#"{each} --batch x ::: "python3 sql 'insert into t values(2)' {end}""#));
            assert_eq!(project.sh(0, ROWS), "1 2", "{each} {end}");
            project.sh(0, "$0 batch undo x");
            assert_eq!(project.sh(0, ROWS), "1", "{each} {end}");
            project.sh(0, "$0 batch undo x --redo; python3 sql 'insert into t values(3)' crash");
            assert_contains(&project.sh(1, "$0 batch undo x"), r#""obs.db" was edited"#);
            assert_eq!(project.sh(0, ROWS), "1 2 3", "{each} {end}");
        }
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn only_one_successful_job_writes_to_a_database() {
    let project = project_with("wal");
    project.sh(0, "python3 sql rows");
    project.sh(1, r#"$M ::: "python3 sql 'insert into t values(9)' crash; false""#);
    assert_contains(&project.sh(1, r#"$M "python3 sql 'insert into t values(2)' # {}" ::: a b"#), "conflicting");
    assert_eq!(project.sh(0, ROWS), "1 2");
}
