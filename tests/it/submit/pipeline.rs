//! Whatever is edited, interrupted, broken or restarted, the same three lines with `--update` give the result of a plain
//! shell loop in a fresh directory, and never compute a job twice. Two members of a lab take turns with them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{PipeWriter, Write};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use rustix::process::Signal;

use crate::lab::{invited, lab};
use crate::support::account::Account;
use crate::support::process::Process;
use crate::support::wait_until;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The input of the setup, a dataset that travels, and one that stays.
const SHARED: [&str; 3] = ["tool", "sent", "placed"];

const PREPARE: &str = "node submit --batch prepare --update --input prepare.sh -- sh prepare.sh";
const SWEEP: &str = "node each --batch sweep --update --after prepare --input model.sh --input {} \
    --setup 'cat tool/* >>built' --input tool --setup-input tool --dataset sent --dataset $HOME/placed \
    --checkpoint {}.half --output-dir saved 'sh model.sh {}'";
const REPORT: &str = "node submit --batch report --update --after sweep --input merge.sh";

/// Prints the report.
const PLAIN_LOOP: &str = "
    rm -rf fresh; mkdir -p fresh/after/sweep; cp -r *.sh ? tool sent fresh; cd fresh
    sh prepare.sh; cat tool/* >>built
    for name in $(cat ../list); do
        sh model.sh $name >>after/sweep.stdout
        n=$((n + 1)); mkdir after/sweep/$n; mv out $name.half after/sweep/$n
    done
    sh merge.sh; cat report";

#[derive(Clone, Debug)]
enum Edit {
    /// Changes what the script of this step prints.
    Script(usize, u8),
    /// Changes that script, but not what it prints.
    Comment(usize, u8),
    Data(&'static str, u8),
    /// Replaces the file in this directory of [`SHARED`] with one of another name.
    Shared(usize),
    Inputs(Vec<&'static str>),
    /// Keeps only the last input.
    Narrow,
    /// Adds all inputs that are missing.
    Widen,
    /// Goes back to the files and inputs of this many rounds before the last one.
    Revert(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    None,
    /// The master is killed after the sweep.
    Restart,
    /// This node is killed while the sweep reads its inputs.
    RestartMidway(&'static str),
    /// The sweep is stopped after this many inputs, by Ctrl-C or else by `kill -9`.
    Interruption(usize, bool),
    /// The jobs of this input fail for a reason outside their files.
    Failure(&'static str),
    /// The jobs run out of time after their checkpoint. Then perhaps a dataset changes.
    Timeout(bool),
    /// The user has written into the saved report.
    Remark,
    /// The sweep is detached, and its results are fetched later.
    Detach,
    /// The sweep is detached with tight limits, which are raised while its jobs run.
    Limits,
}

#[derive(Clone, Debug, Default)]
struct Project {
    scripts: [u8; 3],
    comments: [u8; 3],
    data: BTreeMap<&'static str, u8>,
    shared: [u8; 3],
    inputs: Vec<&'static str>,
    /// The jobs of all complete runs.
    done: BTreeSet<(&'static str, String)>,
}

impl Project {
    fn edit(&mut self, edit: Edit, history: &[Project]) {
        match edit {
            Edit::Script(step, value) => self.scripts[step] = value,
            Edit::Comment(step, value) => self.comments[step] = value,
            Edit::Data(name, value) => _ = self.data.insert(name, value),
            Edit::Shared(dir) => self.shared[dir] += 1,
            Edit::Inputs(inputs) => self.inputs = inputs,
            Edit::Narrow => self.inputs = self.inputs.split_off(self.inputs.len() - 1),
            Edit::Widen => self.inputs.extend(Vec::from_iter(NAMES.iter().filter(|name| !self.inputs.contains(name)))),
            Edit::Revert(rounds) => {
                let Some(earlier) = history.iter().rev().take(rounds + 1).next_back() else { return };
                // A dataset that stays in place is compared by the times of its files, so it cannot go back.
                let shared = [earlier.shared[0], earlier.shared[1], self.shared[2]];
                *self = Project { shared, done: std::mem::take(&mut self.done), ..earlier.clone() };
            }
        }
    }

    /// Writes the files, which gives the inputs new times. Each job that succeeds notes its name in `ran`.
    fn write(&self, person: &Account) {
        let home = person.path("").display().to_string();
        let [prepare, model, merge] = self.scripts;
        let model = format!(
            "test ! -e {home}broken-$1 || exit 1
            test -s $1.half || echo {home} $1 $(cat base $1 built sent/* {home}placed/*) {model} >$1.half
            test ! -e {home}slow || exec sleep 1000
            while test -e {home}held; do echo $1 >{home}waiting-$1-$$; sleep 0.05; done
            tee out <$1.half"
        );
        let scripts = [
            ("prepare", format!("echo {prepare} > base; set -- prepare")),
            ("model", model),
            ("merge", format!("echo {merge} | cat - after/sweep.stdout after/sweep/*/out > report; set -- report")),
        ];
        let write = |name: &str, text: String| fs::write(person.path(name), text).unwrap();
        for ((name, script), comment) in scripts.into_iter().zip(self.comments) {
            write(&format!("{name}.sh"), format!("# {comment}\n{script}\necho $1 >> {home}ran\n"));
        }
        NAMES.iter().for_each(|name| write(name, format!("{}\n", self.data[name])));
        write("list", lines(&self.inputs));
        for (dir, n) in SHARED.iter().zip(self.shared) {
            person.ok(&format!("test -e {dir}/{n} || (rm -rf {dir}; mkdir {dir}; echo {n} >{dir}/{n})"));
        }
    }

    /// Each job by its name and all that it depends on. Equal inputs are numbered.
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

/// Each round is one of the second person or of the first.
fn rounds() -> impl Strategy<Value = Vec<(bool, Vec<Edit>, Trouble)>> {
    let name = || prop::sample::select(&NAMES[..]);
    let edit = prop_oneof![
        (0..3usize, 0..3u8).prop_map(|(step, value)| Edit::Script(step, value)),
        (0..3usize, 0..3u8).prop_map(|(step, value)| Edit::Comment(step, value)),
        (name(), 0..3u8).prop_map(|(name, value)| Edit::Data(name, value)),
        (0..SHARED.len()).prop_map(Edit::Shared),
        prop::collection::vec(name(), 1..6).prop_map(Edit::Inputs),
        Just(Edit::Narrow),
        Just(Edit::Widen),
        Just(Edit::Revert(1)),
        (2..5usize).prop_map(Edit::Revert),
    ];
    let trouble = prop_oneof![
        Just(Trouble::None),
        Just(Trouble::Restart),
        prop::sample::select(&["master", "worker"][..]).prop_map(Trouble::RestartMidway),
        (1..4usize, any::<bool>()).prop_map(|(count, is_gentle)| Trouble::Interruption(count, is_gentle)),
        name().prop_map(Trouble::Failure),
        any::<bool>().prop_map(Trouble::Timeout),
        Just(Trouble::Remark),
        Just(Trouble::Detach),
        Just(Trouble::Limits),
    ];
    prop::collection::vec((prop::bool::weighted(0.3), prop::collection::vec(edit, 0..3), trouble), 24)
}

/// A sweep that has these inputs, and waits for more.
fn begin_sweep(person: &Account, inputs: &[&str]) -> (Process, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(lines(inputs).as_bytes()).unwrap();
    let each = Process::spawn_reading(&mut person.shell(&format!("exec {SWEEP}")), reader.into());
    wait_until("a job", || each.stderr.lines().iter().any(|line| line.starts_with("batch sweep")));
    (each, writer)
}

fn restart(lab: &Account, node: &str) {
    let before = lab.process(node).unwrap();
    lab.ok(&format!("kill -9 {before}"));
    wait_until(node, || lab.process(node).is_some_and(|now| now != before));
    lab.until("node member ls");
}

fn suffer(trouble: Trouble, lab: &Account, person: &Account, project: &mut Project) {
    let changed = project.changed();
    let sweep = |options: &str, fails: bool| {
        person.ok(&format!("{SWEEP} {options} <list || code=$?; test ${{code-0}} = {}", u8::from(fails)));
    };
    // A detached update does not wait to see whether its predecessors change.
    let detached = format!("node batch show prepare --wait; {}", SWEEP.replace("--output-dir saved", "--detach"));
    match trouble {
        Trouble::None | Trouble::Remark => {}
        Trouble::Detach => {
            person.ok(&format!("{detached} <list; rm -rf later; node batch results sweep --wait --output-dir later"));
            person.ok(&format!("cp ran ran.before; ({PLAIN_LOOP}); mv ran.before ran"));
            assert_eq!(person.ok("sort later/*/files/out"), person.ok("sort fresh/after/sweep/*/out"));
        }
        Trouble::Limits => {
            let count = changed.iter().filter(|name| NAMES.contains(name)).count();
            person.ok(&format!("touch held; {detached} --job-timeout 500 --memory 100M --priority 3 <list"));
            person.until(&format!("test $(ls | grep -c ^waiting-) = {}", count.min(3)));
            let raised = "--job-timeout 900 --memory 200M --priority 6";
            let report = person.ok(&format!("{detached} {raised} <list 2>&1"));
            assert!(report.contains(" 0 to run"), "{report}");
            person.ok("rm held; node batch show sweep --wait; rm -f waiting-*");
        }
        Trouble::Restart => {
            sweep("", false);
            restart(lab, "master");
        }
        Trouble::RestartMidway(node) => {
            let (mut each, mut input) = begin_sweep(person, &project.inputs[..1]);
            restart(lab, node);
            input.write_all(lines(&project.inputs[1..]).as_bytes()).unwrap();
            drop(input);
            assert!(each.wait().0.success());
        }
        Trouble::Interruption(count, is_gentle) => {
            let (mut each, _input) = begin_sweep(person, &project.inputs[..count.min(project.inputs.len())]);
            each.signal(if is_gentle { Signal::INT } else { Signal::KILL });
            each.wait();
            person.ok("! node batch results sweep");
        }
        Trouble::Failure(name) => {
            person.ok(&format!("touch broken-{name}"));
            sweep("", changed.contains(&name));
            if changed.contains(&name) && changed.contains(&"report") {
                assert!(person.ok(&format!("{REPORT} -- sh merge.sh")).contains("DELAYED"));
            }
            person.ok("rm broken-*");
        }
        Trouble::Timeout(is_edited) => {
            person.ok("touch slow");
            sweep("--job-timeout 1 --attempts 1", NAMES.iter().any(|name| changed.contains(name)));
            person.ok("rm slow");
            if is_edited {
                project.edit(Edit::Shared(1), &[]);
                project.write(person);
            }
        }
    }
}

fn check(seed: u64) {
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
    let lab = lab("lab");
    lab.ok("node up --slots 3");
    let mut people = ["--client ana", "--client bob"].map(|role| {
        let project = Project { data: NAMES.map(|name| (name, 0)).into(), inputs: NAMES.into(), ..Project::default() };
        (invited(&lab, role, ""), project, Vec::new())
    });
    let rounds = rounds().new_tree(&mut runner).unwrap().current();
    for (round, (is_second, edits, trouble)) in rounds.into_iter().enumerate() {
        println!("seed {seed}, second person: {is_second}, {edits:?}, {trouble:?}");
        let (person, project, history) = &mut people[usize::from(is_second)];
        edits.into_iter().for_each(|edit| project.edit(edit, history));
        project.write(person);
        person.ok(&format!(": >ran; {PREPARE}"));
        suffer(trouble, &lab, person, project);
        let has_remark = trouble == Trouble::Remark && !project.done.is_empty();
        if has_remark {
            person.ok(&format!("echo remark {round} >>report"));
        }
        person.ok(&format!("{PREPARE}; {SWEEP} <list; {REPORT} --output report -- sh merge.sh"));

        let ran = person.ok("sort ran");
        let mut ran = Vec::from_iter(ran.lines());
        let mut changed = project.changed();
        // A node that is killed may take the news of a job's end with it.
        if matches!(trouble, Trouble::RestartMidway(_)) {
            ran.dedup();
            changed.dedup();
        }
        assert_eq!(person.ok("cat report"), person.ok(PLAIN_LOOP));
        assert_eq!(person.ok("sort saved/*/files/out"), person.ok("sort fresh/after/sweep/*/out"));
        assert_eq!(ran, changed);
        if has_remark {
            person.ok(&format!("grep -x 'remark {round}' .report.edited-*"));
        }
        project.done.extend(project.jobs());
        history.push(project.clone());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_same_lines_give_the_result_of_a_run_from_nothing_and_run_only_what_has_changed() {
    check(1);
}

#[test]
#[ignore = "slow: takes a minute or more"]
fn the_same_holds_for_many_seeds() {
    (2..6).for_each(check);
}
