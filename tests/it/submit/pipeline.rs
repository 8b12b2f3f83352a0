//! Whatever is edited, interrupted, broken or restarted, the same three lines with `--update` give the result of a run
//! from nothing, and run only the jobs that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use rustix::process::Signal;

use crate::batch::Desk;
use crate::each::start;
use crate::support::wait_until;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

const PREPARE: &str = "submit --batch prepare --update --input prepare.sh shell.run -- sh prepare.sh";
const SWEEP: &str = "each --batch sweep --update --after prepare --input model.sh --input {} 'sh model.sh {}'";
const REPORT: &str = "--batch report --update --after sweep --input merge.sh shell.run -- sh merge.sh";

#[derive(Clone, Debug)]
enum Edit {
    /// Changes what the script of this step prints.
    Script(usize, u8),
    /// Changes that script, but not what it prints.
    Comment(usize, u8),
    Data(&'static str, u8),
    Inputs(Vec<&'static str>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    None,
    Restart,
    /// The sweep is stopped after this many inputs, by Ctrl-C or else by `kill -9`.
    Interruption(usize, bool),
    /// The jobs of this input fail for a reason outside their files.
    Failure(&'static str),
}

#[derive(Debug, Default)]
struct Project {
    scripts: [u8; 3],
    comments: [u8; 3],
    data: BTreeMap<&'static str, u8>,
    inputs: Vec<&'static str>,
}

impl Project {
    /// Writes all files, which gives them new times. Each job that succeeds notes its name in `ran`.
    fn write(&self, desk: &Desk) {
        let here = desk.directory.path();
        let [prepare, model, merge] = self.scripts;
        let broken = here.join("broken-");
        let scripts = [
            ("prepare", format!("echo {prepare} > base; set -- prepare")),
            ("model", format!("test ! -e {}$1 || exit 1; echo $1 $(cat base $1) {model} | tee out", broken.display())),
            ("merge", format!("echo {merge} | cat - after/sweep.stdout after/sweep/*/out > report; set -- report")),
        ];
        for ((name, script), comment) in scripts.into_iter().zip(self.comments) {
            let text = format!("# {comment}\n{script}\necho $1 >> {}\n", here.join("ran").display());
            fs::write(here.join(format!("{name}.sh")), text).unwrap();
        }
        for name in NAMES {
            fs::write(here.join(name), self.data[name].to_string()).unwrap();
        }
        desk.touch("ran");
    }

    fn output(&self, name: &str) -> String {
        format!("{name} {} {} {}\n", self.scripts[0], self.data[name], self.scripts[1])
    }

    /// What a run from nothing gives.
    fn report(&self) -> String {
        let outputs = String::from_iter(self.inputs.iter().map(|name| self.output(name)));
        format!("{}\n{outputs}{outputs}", self.scripts[2])
    }

    /// Each job by its name and all that it depends on. Equal inputs are numbered.
    fn jobs(&self) -> BTreeSet<(&'static str, String)> {
        let sweep = self.inputs.iter().enumerate().map(|(at, name)| {
            let nth = self.inputs[..at].iter().filter(|other| *other == name).count();
            (*name, format!("{nth} {} {}", self.comments[1], self.output(name)))
        });
        let prepare = ("prepare", format!("{} {}", self.comments[0], self.scripts[0]));
        sweep.chain([prepare, ("report", format!("{} {}", self.comments[2], self.report()))]).collect()
    }
}

fn rounds() -> impl Strategy<Value = Vec<(Vec<Edit>, Trouble)>> {
    let name = || prop::sample::select(&NAMES[..]);
    let edit = prop_oneof![
        (0..3usize, 0..3u8).prop_map(|(step, value)| Edit::Script(step, value)),
        (0..3usize, 0..3u8).prop_map(|(step, value)| Edit::Comment(step, value)),
        (name(), 0..3u8).prop_map(|(name, value)| Edit::Data(name, value)),
        prop::collection::vec(name(), 1..6).prop_map(Edit::Inputs),
    ];
    let trouble = prop_oneof![
        Just(Trouble::None),
        Just(Trouble::Restart),
        (1..4usize, any::<bool>()).prop_map(|(count, is_gentle)| Trouble::Interruption(count, is_gentle)),
        name().prop_map(Trouble::Failure),
    ];
    prop::collection::vec((prop::collection::vec(edit, 0..3), trouble), 16)
}

fn check(seed: u64) {
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
    let mut desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    let mut project = Project { data: NAMES.map(|name| (name, 0)).into(), inputs: NAMES.into(), ..Project::default() };
    let mut before = BTreeSet::new();
    for (edits, trouble) in rounds().new_tree(&mut runner).unwrap().current() {
        println!("seed {seed}: {edits:?}, {trouble:?}");
        for edit in edits {
            match edit {
                Edit::Script(step, value) => project.scripts[step] = value,
                Edit::Comment(step, value) => project.comments[step] = value,
                Edit::Data(name, value) => _ = project.data.insert(name, value),
                Edit::Inputs(inputs) => project.inputs = inputs,
            }
        }
        project.write(&desk);
        let lines = Vec::from_iter(project.inputs.iter().map(|name| format!("{name}\n")));
        let changed = Vec::from_iter(project.jobs().difference(&before).map(|(name, _)| *name));
        desk.node(PREPARE);
        match trouble {
            Trouble::None => {}
            Trouble::Restart => {
                desk.exits(0, SWEEP, &lines.concat());
                desk.master.crash();
            }
            Trouble::Interruption(count, is_gentle) => {
                let (mut each, _input) = start(&desk, SWEEP, &lines[..count.min(lines.len())].concat());
                wait_until("a job", || each.stderr.text().contains("batch sweep"));
                each.signal(if is_gentle { Signal::INT } else { Signal::KILL });
                each.wait();
                assert!(!desk.command(&["batch", "results", "sweep"]).output().unwrap().status.success());
            }
            Trouble::Failure(name) => {
                desk.touch(&format!("broken-{name}"));
                desk.exits(changed.contains(&name).into(), SWEEP, &lines.concat());
                if changed.contains(&name) && changed.contains(&"report") {
                    assert!(desk.node(&format!("submit {REPORT}")).contains("DELAYED"));
                }
                fs::remove_file(desk.directory.path().join(format!("broken-{name}"))).unwrap();
            }
        }
        desk.node(PREPARE);
        desk.exits(0, SWEEP, &lines.concat());
        desk.node(&format!("submit --output report {REPORT}"));
        assert_eq!(desk.read("report"), project.report());
        let ran = desk.read("ran");
        let mut ran = Vec::from_iter(ran.lines());
        ran.sort_unstable();
        assert_eq!(ran, changed);
        before = project.jobs();
    }
}

#[test]
fn the_same_lines_give_the_result_of_a_run_from_nothing_and_run_only_what_has_changed() {
    check(1);
}

#[test]
#[ignore = "slow: takes a minute or more"]
fn the_same_holds_for_many_seeds() {
    (2..14).for_each(check);
}
