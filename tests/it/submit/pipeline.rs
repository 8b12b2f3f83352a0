//! A randomised test of a three-step `--update` pipeline, run by two members of a lab. Despite edits, interruptions,
//! failures and restarts, it must give the same result as a plain shell loop in a fresh directory, and never compute a
//! job twice.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{PipeWriter, Write};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use rustix::process::Signal;

use crate::lab::{invited, lab};
use crate::support::account::Account;
use crate::support::process::TestProcess;
use crate::support::wait_until;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The directories that all jobs share: the input of the setup, an uploaded dataset, and a dataset that stays in place.
const SHARED: [&str; 3] = ["tool", "sent", "placed"];

const PREPARE: &str = "node submit --batch prepare --update --input prepare.sh -- sh prepare.sh";
const SWEEP: &str = "node each --batch sweep --update --after prepare --input model.sh --input {} \
    --setup 'cat tool/* >>built' --input tool --setup-input tool --dataset sent --dataset $HOME/placed \
    --checkpoint {}.half --output-dir saved";
/// What follows the options of [`SWEEP`].
const MODEL: &str = "'sh model.sh {}'";
const REPORT: &str = "node submit --batch report --update --after sweep --input merge.sh";

/// The whole pipeline as a plain shell loop, which prints the report.
const PLAIN_LOOP: &str = "
    rm -rf fresh; mkdir -p fresh/after/sweep; cp -r *.sh ? tool sent fresh; cd fresh
    sh prepare.sh; cat tool/* >>built
    for name in $(cat ../list); do
        sh model.sh $name >>after/sweep.stdout
        n=$((n + 1)); mkdir after/sweep/$n; mv out $name.half after/sweep/$n
    done
    sh merge.sh; cat report";

#[derive(Clone, Debug)]
enum ProjectEdit {
    /// Changes what the script of this step prints.
    Script(usize, u8),
    /// Changes the script of this step without changing what it prints.
    Comment(usize, u8),
    Data(&'static str, u8),
    /// Replaces the file in this directory of [`SHARED`] with one of another name.
    Shared(usize),
    Inputs(Vec<&'static str>),
    /// Keeps only the last input.
    Narrow,
    /// Adds all inputs that are missing.
    Widen,
    /// Reverts the files and inputs to their state this many rounds before the previous one.
    Revert(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum PipelineFault {
    None,
    /// The master is killed after the sweep.
    Restart,
    /// The named process is killed while the sweep is reading its inputs.
    RestartMidway(&'static str),
    /// The sweep is interrupted after this many inputs, by Ctrl-C if the flag is set and otherwise by `kill -9`.
    Interruption(usize, bool),
    /// The jobs for this input fail for an external reason.
    Failure(&'static str),
    /// The jobs time out after writing their checkpoint. If the flag is set, a dataset then changes.
    Timeout(bool),
    /// The user edits the saved report.
    EditedReport,
    /// The sweep is detached, and its results are fetched later.
    Detach,
    /// The sweep is detached with tight limits, which are raised while its jobs run.
    Limits,
}

#[derive(Clone, Debug, Default)]
struct PipelineProject {
    scripts: [u8; 3],
    comments: [u8; 3],
    data: BTreeMap<&'static str, u8>,
    shared: [u8; 3],
    inputs: Vec<&'static str>,
    /// The jobs that earlier rounds have completed.
    done: BTreeSet<(&'static str, String)>,
}

impl PipelineProject {
    fn edit(&mut self, edit: ProjectEdit, history: &[PipelineProject]) {
        match edit {
            ProjectEdit::Script(step, value) => self.scripts[step] = value,
            ProjectEdit::Comment(step, value) => self.comments[step] = value,
            ProjectEdit::Data(name, value) => _ = self.data.insert(name, value),
            ProjectEdit::Shared(dir) => self.shared[dir] += 1,
            ProjectEdit::Inputs(inputs) => self.inputs = inputs,
            ProjectEdit::Narrow => self.inputs = self.inputs.split_off(self.inputs.len() - 1),
            ProjectEdit::Widen => {
                self.inputs.extend(Vec::from_iter(NAMES.iter().filter(|name| !self.inputs.contains(name))))
            }
            ProjectEdit::Revert(rounds) => {
                let Some(earlier) = history.iter().rev().take(rounds + 1).next_back() else { return };
                // An in-place dataset is compared by modification times, so it cannot be reverted.
                let shared = [earlier.shared[0], earlier.shared[1], self.shared[2]];
                *self = PipelineProject { shared, done: std::mem::take(&mut self.done), ..earlier.clone() };
            }
        }
    }

    /// Writes the project's files, which updates their modification times. Each successful job appends its name to the
    /// file `.cache/ran`. The files that steer the jobs are there too, so that an update ignores them.
    fn write(&self, user: &Account) {
        let home = user.path("").display().to_string();
        let [prepare, model, merge] = self.scripts;
        let model = format!(
            "test ! -e {home}.cache/broken-$1 || exit 1
            test -s $1.half || echo {home} $1 $(cat base $1 built sent/* {home}placed/*) {model} >$1.half
            test ! -e {home}.cache/slow || exec sleep 1000
            while test -e {home}.cache/held; do echo $1 >{home}.cache/waiting-$1-$$; sleep 0.05; done
            tee out <$1.half"
        );
        let scripts = [
            ("prepare", format!("echo {prepare} > base; set -- prepare")),
            ("model", model),
            ("merge", format!("echo {merge} | cat - after/sweep.stdout after/sweep/*/out > report; set -- report")),
        ];
        let write = |name: &str, text: String| fs::write(user.path(name), text).unwrap();
        for ((name, script), comment) in scripts.into_iter().zip(self.comments) {
            write(&format!("{name}.sh"), format!("# {comment}\n{script}\necho $1 >> {home}.cache/ran\n"));
        }
        NAMES.iter().for_each(|name| write(name, format!("{}\n", self.data[name])));
        write("list", lines(&self.inputs));
        for (dir, n) in SHARED.iter().zip(self.shared) {
            user.ok(&format!("test -e {dir}/{n} || (rm -rf {dir}; mkdir {dir}; echo {n} >{dir}/{n})"));
        }
    }

    /// The pipeline's jobs, each as its name and a fingerprint of everything it depends on. Duplicate inputs are
    /// numbered.
    fn jobs(&self) -> BTreeSet<(&'static str, String)> {
        let output = |name: &&str| format!("{name} {} {:?} {:?}", self.data[name], &self.scripts[..2], self.shared);
        let step = |at: usize, inputs: &str| format!("{} {} {inputs}", self.comments[at], self.scripts[at]);
        let sweep = self.inputs.iter().enumerate().map(|(at, name)| {
            let nth = self.inputs[..at].iter().filter(|other| *other == name).count();
            (*name, step(1, &format!("{nth} {}", output(name))))
        });
        let outputs = String::from_iter(self.inputs.iter().map(output));
        sweep.chain([("prepare", step(0, "")), ("report", step(2, &outputs))]).collect()
    }

    fn changed(&self) -> Vec<&'static str> {
        self.jobs().difference(&self.done).map(|(name, _)| *name).collect()
    }
}

fn lines(names: &[&str]) -> String {
    names.join("\n") + "\n"
}

/// Generates the rounds. Each says whether the second user runs it, and has its edits and a fault.
fn rounds() -> impl Strategy<Value = Vec<(bool, Vec<ProjectEdit>, PipelineFault)>> {
    let name = || prop::sample::select(&NAMES[..]);
    let edit = prop_oneof![
        (0..3usize, 0..3u8).prop_map(|(step, value)| ProjectEdit::Script(step, value)),
        (0..3usize, 0..3u8).prop_map(|(step, value)| ProjectEdit::Comment(step, value)),
        (name(), 0..3u8).prop_map(|(name, value)| ProjectEdit::Data(name, value)),
        (0..SHARED.len()).prop_map(ProjectEdit::Shared),
        prop::collection::vec(name(), 1..6).prop_map(ProjectEdit::Inputs),
        Just(ProjectEdit::Narrow),
        Just(ProjectEdit::Widen),
        Just(ProjectEdit::Revert(1)),
        (2..5usize).prop_map(ProjectEdit::Revert),
    ];
    let fault = prop_oneof![
        Just(PipelineFault::None),
        Just(PipelineFault::Restart),
        prop::sample::select(&["master", "worker"][..]).prop_map(PipelineFault::RestartMidway),
        (1..4usize, any::<bool>()).prop_map(|(count, is_gentle)| PipelineFault::Interruption(count, is_gentle)),
        name().prop_map(PipelineFault::Failure),
        any::<bool>().prop_map(PipelineFault::Timeout),
        Just(PipelineFault::EditedReport),
        Just(PipelineFault::Detach),
        Just(PipelineFault::Limits),
    ];
    prop::collection::vec((prop::bool::weighted(0.3), prop::collection::vec(edit, 0..3), fault), 24)
}

/// Starts a sweep with these inputs, and keeps its stdin open for more.
fn begin_sweep(user: &Account, inputs: &[&str]) -> (TestProcess, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(lines(inputs).as_bytes()).unwrap();
    let each = TestProcess::spawn_reading(&mut user.shell(&format!("exec {SWEEP} {MODEL}")), reader.into());
    wait_until("a job", || each.stderr.lines().iter().any(|line| line.starts_with("batch sweep")));
    (each, writer)
}

fn restart(lab: &Account, node: &str) {
    let before = lab.process(node).unwrap();
    lab.ok(&format!("kill -9 {before}"));
    wait_until(node, || lab.process(node).is_some_and(|now| now != before));
    lab.until("node member ls");
}

fn inject_fault(fault: PipelineFault, lab: &Account, user: &Account, project: &mut PipelineProject) {
    let changed = project.changed();
    let sweep = |options: &str, fails: bool| {
        user.ok(&format!("{SWEEP} {options} {MODEL} <list || code=$?; test ${{code-0}} = {}", u8::from(fails)));
    };
    // A detached update does not wait to see whether its dependencies change.
    let detached = format!("node batch show prepare --wait; {}", SWEEP.replace("--output-dir saved", "--detach"));
    match fault {
        PipelineFault::None | PipelineFault::EditedReport => {}
        PipelineFault::Detach => {
            user.ok(&format!(
                "{detached} {MODEL} <list; rm -rf later; node batch results sweep --wait --output-dir later"
            ));
            user.ok(&format!("cp .cache/ran ran.before; ({PLAIN_LOOP}); mv ran.before .cache/ran"));
            assert_eq!(user.ok("sort later/*/files/out"), user.ok("sort fresh/after/sweep/*/out"));
        }
        PipelineFault::Limits => {
            let count = changed.iter().filter(|name| NAMES.contains(name)).count();
            user.ok(&format!(
                "touch .cache/held; {detached} --job-timeout 500 --memory 100M --priority 3 {MODEL} <list"
            ));
            user.until(&format!("test $(ls .cache | grep -c ^waiting-) = {}", count.min(3)));
            let raised = "--job-timeout 900 --memory 200M --priority 6";
            let report = user.ok(&format!("{detached} {raised} {MODEL} <list 2>&1"));
            assert!(report.contains(" 0 to run"), "{report}");
            user.ok("rm .cache/held; node batch show sweep --wait; rm -f .cache/waiting-*");
        }
        PipelineFault::Restart => {
            sweep("", false);
            restart(lab, "master");
        }
        PipelineFault::RestartMidway(node) => {
            let (mut each, mut input) = begin_sweep(user, &project.inputs[..1]);
            restart(lab, node);
            input.write_all(lines(&project.inputs[1..]).as_bytes()).unwrap();
            drop(input);
            assert!(each.wait().0.success());
        }
        PipelineFault::Interruption(count, is_gentle) => {
            let (mut each, _input) = begin_sweep(user, &project.inputs[..count.min(project.inputs.len())]);
            each.signal(if is_gentle { Signal::INT } else { Signal::KILL });
            each.wait();
            user.ok("! node batch results sweep");
        }
        PipelineFault::Failure(name) => {
            user.ok(&format!("touch .cache/broken-{name}"));
            sweep("", changed.contains(&name));
            if changed.contains(&name) && changed.contains(&"report") {
                assert!(user.ok(&format!("{REPORT} -- sh merge.sh")).contains("DELAYED"));
            }
            user.ok("rm .cache/broken-*");
        }
        PipelineFault::Timeout(is_edited) => {
            user.ok("touch .cache/slow");
            sweep("--job-timeout 1 --attempts 1", NAMES.iter().any(|name| changed.contains(name)));
            user.ok("rm .cache/slow");
            if is_edited {
                project.edit(ProjectEdit::Shared(1), &[]);
                project.write(user);
            }
        }
    }
}

fn check(seed: u64) {
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
    let lab = lab("lab");
    lab.ok("node up --slots 3");
    let mut users = ["--client ana", "--client bob"].map(|role| {
        let project = PipelineProject {
            data: NAMES.map(|name| (name, 0)).into(),
            inputs: NAMES.into(),
            ..PipelineProject::default()
        };
        (invited(&lab, role, ""), project, Vec::new())
    });
    let rounds = rounds().new_tree(&mut runner).unwrap().current();
    for (round, (is_second, edits, fault)) in rounds.into_iter().enumerate() {
        println!("seed {seed}, second person: {is_second}, {edits:?}, {fault:?}");
        let (user, project, history) = &mut users[usize::from(is_second)];
        edits.into_iter().for_each(|edit| project.edit(edit, history));
        project.write(user);
        user.ok(&format!("mkdir -p .cache; : >.cache/ran; {PREPARE}"));
        inject_fault(fault, &lab, user, project);
        let has_remark = fault == PipelineFault::EditedReport && !project.done.is_empty();
        if has_remark {
            user.ok(&format!("echo remark {round} >>report"));
        }
        user.ok(&format!("{PREPARE}; {SWEEP} {MODEL} <list; {REPORT} --output report -- sh merge.sh"));

        let ran = user.ok("sort .cache/ran");
        let mut ran = Vec::from_iter(ran.lines());
        let mut changed = project.changed();
        // A killed node may lose the result of a finished job, which then runs again.
        if matches!(fault, PipelineFault::RestartMidway(_)) {
            ran.dedup();
            changed.dedup();
        }
        assert_eq!(user.ok("cat report"), user.ok(PLAIN_LOOP));
        // The folders of jobs whose inputs are gone stay.
        let folders = r#"node batch results sweep --json | sed 's|.*"JOB_ID":"\([^"]*\)".*|saved/\1/files/out|'"#;
        assert_eq!(user.ok(&format!("sort $({folders})")), user.ok("sort fresh/after/sweep/*/out"));
        assert_eq!(ran, changed);
        if has_remark {
            user.ok(&format!("grep -x 'remark {round}' .report.edited-*"));
        }
        project.done.extend(project.jobs());
        history.push(project.clone());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn updates_equal_a_fresh_run_and_rerun_only_what_has_changed() {
    check(1);
}

#[test]
#[ignore = "takes a minute or more: .ci/run ignored"]
fn updates_equal_a_fresh_run_for_many_seeds() {
    (2..6).for_each(check);
}
