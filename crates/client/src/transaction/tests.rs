//! Tests the rules for repeating a run. No master or worker takes part: a job is a function from the files that it is
//! sent to those that it writes.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use mutirao_files::attached::OutputsSummary;
use mutirao_files::local::LocalObjects;
use mutirao_files::{FileEntry, Object, Tree, TreeNode, TreePath, listing};
use mutirao_wire::{JobOptions, JobStatus, Json, Submit};

use super::*;
use crate::connection::Connection;
use crate::engine::results::{CollectedJob, CollectedStatus};
use crate::engine::saving::JobDescription;
use crate::engine::{BatchMode, BatchPlan, JobDraft, PlanSettings, new_key};
use crate::files::inputs::{Exclusions, InputFiles, InputNaming};
use crate::files::outputs::JobOutputs;

/// Runs `test` with a current directory and a state directory of its own. Those belong to a whole process, so the test
/// program starts itself again for it.
fn isolated(test: fn()) {
    const MARK: &str = "MUTIRAO_TEST_IS_ISOLATED";
    if env::var_os(MARK).is_some() {
        return test();
    }
    let home = tempfile::tempdir().unwrap();
    let project = home.path().join("project");
    fs::create_dir(&project).unwrap();
    let mut again = Command::new(env::current_exe().unwrap());
    again.args(["--exact", thread::current().name().unwrap()]).current_dir(project);
    let output = again.env(MARK, "1").env("HOME", home.path()).env_remove("XDG_STATE_HOME").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "{printed}");
}

fn write(files: &str) {
    files.split(' ').filter_map(|file| file.split_once('=')).for_each(|(name, text)| fs::write(name, text).unwrap());
}

fn read(names: &str) -> String {
    Vec::from_iter(names.split(' ').map(|name| fs::read_to_string(name).unwrap_or("-".into()))).join(" ")
}

/// One invocation of `each --batch b --input . --output .` whose job for `a` writes `NAME=TEXT` as `work` says.
#[derive(Clone, Copy)]
struct Invocation {
    work: fn(&str) -> String,
    is_update: bool,
    again: bool,
    /// The value after whose job the client is killed.
    killed_after: Option<&'static str>,
}

const EDIT: Invocation = Invocation {
    work: |value| format!("{value}={}{}", read("prefix"), read(value)),
    is_update: false,
    again: false,
    killed_after: None,
};

impl Invocation {
    /// Returns the values whose jobs have run, or the refusal.
    fn run(self, values: &str) -> Result<String, String> {
        let batch = BatchName::new("b").unwrap();
        // Receipts go to this address, at which nothing listens any more.
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string().parse().unwrap();
        let master = Connection::new(address, Duration::from_millis(100));
        let options = JobOptions { batch: Some(batch.clone()), ..JobOptions::default() };
        let mut plan = BatchPlan::new(master.duplicate(), options, BatchMode::Add, PlanSettings::default(), |_| {});
        let mut opened = Transaction::open(RunFiles {
            batch: Some(batch),
            destinations: vec![".".into()],
            template: Some("work {}".into()),
            merges: true,
            tracks_edits: true,
            is_update: self.is_update,
            again: self.again,
            ..RunFiles::default()
        });
        let mut scan = |opened: &mut Transaction<Opened>| {
            let mut all = InputFiles::find(&[".".into()], InputNaming::AsTyped, &Exclusions::default()).unwrap();
            opened.leave_out_outputs(&mut all);
            opened.share(&mut plan, all);
        };
        let jobs = || {
            values.split(' ').zip(1..).map(|(value, number)| JobFiles {
                number,
                values: value.into(),
                paths: vec![value.into()],
                line: format!("work {value}"),
                ..JobFiles::default()
            })
        };
        scan(&mut opened);
        if opened.earlier_jobs().is_some()
            && opened.examine(jobs().map(|job| (job, None))).map_err(|it| it.to_string())?
        {
            scan(&mut opened);
        }
        let transaction = opened.begin(&plan, false).unwrap();
        let mut ran = Vec::new();
        for job in jobs() {
            let Decision::Run(prepared) = transaction.decide(&job, Ok(None)).unwrap() else { continue };
            let submit = Submit::to("shell.run", &serde_json::Value::Null).unwrap();
            prepared.complete(&mut JobDraft::new(submit, JobOptions::default()), &[".".into()]).unwrap();
            let id = &JobId::new(format!("m-1-{}", &new_key()[..8])).unwrap();
            transaction.on_accepted(job.number, id, &[]);
            let result = result_with(&(self.work)(&job.values));
            let ended = CollectedJob {
                master: master.address(),
                id,
                info: &JobDescription { text: job.line.clone(), ..JobDescription::default() },
                status: CollectedStatus::Known(JobStatus::Ok),
                ended: true,
                result: Some(&result),
                reason: None,
                cause: Default::default(),
            };
            assert!(transaction.apply(&ended, &JobOutputs::new(&master, id, Some(&result), Arc::default())).unwrap());
            ran.push(job.values.clone());
            if self.killed_after == Some(&job.values) {
                return Ok(ran.join(" "));
            }
        }
        transaction.finish(plan.record, RunEnd { is_finished: true, is_complete: true, has_refusals: false });
        Ok(ran.join(" "))
    }
}

/// The result of a command that has written `NAME=TEXT`.
fn result_with(file: &str) -> Json {
    let (name, text) = file.split_once('=').unwrap();
    let content = Object::of(text.as_bytes());
    let mut tree = Tree::default();
    tree.insert(TreePath::parse(name).unwrap(), TreeNode::File(FileEntry::plain(content))).unwrap();
    let mut local = LocalObjects::default();
    local.contents.insert(content, text.into());
    let root = listing::write(&tree, &mut local.listings);
    let mut result = Json::trusted(r#"{"EXIT":0}"#);
    assert!(OutputsSummary::attach(&mut result, 1, &tree, root, &local).unwrap());
    result
}

#[test]
fn a_killed_run_is_resumed_without_a_second_edit_and_a_complete_one_runs_again() {
    isolated(|| {
        write("prefix=+ a=1 b=2");
        assert_eq!(Invocation { killed_after: Some("a"), ..EDIT }.run("a b").unwrap(), "a");
        assert_eq!((EDIT.run("a b").unwrap(), read("a b")), ("b".into(), "+1 +2".into()));
        assert_eq!((EDIT.run("a b").unwrap(), read("a b")), ("a b".into(), "++1 ++2".into()));
    });
}

#[test]
fn an_update_edits_only_new_inputs_unless_it_starts_again() {
    isolated(|| {
        let update = Invocation { is_update: true, ..EDIT };
        write("prefix=+ a=1");
        assert_eq!(update.run("a").unwrap(), "a");
        write("b=2");
        assert_eq!((update.run("a b").unwrap(), read("a b")), ("b".into(), "+1 +2".into()));
        assert_eq!(Invocation { again: true, ..update }.run("a b").unwrap(), "a b");
    });
}

#[test]
fn outdated_changes_of_a_killed_run_are_taken_back_before_their_jobs_run_again() {
    isolated(|| {
        let other = Invocation {
            work: |value| format!("{value}.db={}{}", read("prefix"), read(&format!("{value}.db"))),
            ..EDIT
        };
        write("prefix=+ a.db=1 b.db=2");
        Invocation { killed_after: Some("a"), ..other }.run("a b").unwrap();
        write("prefix=*");
        assert_eq!((other.run("a b").unwrap(), read("a.db b.db")), ("a b".into(), "*1 *2".into()));
    });
}

#[test]
fn a_result_that_the_user_has_edited_since_stops_the_repeated_run() {
    isolated(|| {
        write("prefix=+ a=1 b=2");
        Invocation { killed_after: Some("a"), ..EDIT }.run("a b").unwrap();
        write("a=mine");
        assert!(EDIT.run("a b").unwrap_err().contains("nothing was started"));
        assert_eq!(read("a b"), "mine 2");
    });
}

#[test]
fn an_undo_of_a_resumed_run_ends_at_the_original_files() {
    isolated(|| {
        write("prefix=+ a=1 b=2");
        Invocation { killed_after: Some("a"), ..EDIT }.run("a b").unwrap();
        EDIT.run("a b").unwrap();
        assert!(undo(UndoTarget::Batch("b", 1), false).is_ok());
        assert_eq!(read("a b"), "1 2");
    });
}
