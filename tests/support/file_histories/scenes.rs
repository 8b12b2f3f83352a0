//! Histories of a project through one [`Entrance`]: pipelines that are run twice, appends, jobs that run one at a time,
//! checkpoints, and edits while jobs wait. A seed chooses their order and their commands.
//!
//! Each scene leaves the files of a shell loop, and is then undone and redone. Only jobs that write the same new file,
//! and those whose files the user edits meanwhile, may fail instead.

use std::fs::{self, File};
use std::io::read_to_string;
use std::mem;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use super::entrances::{CHECKPOINT, Entrance, Jobs, Session};
use super::{ProjectSnapshot, for_each_history};
use crate::support::process::succeeds;
use crate::support::wait_for;

/// In all lines, `{}` is an input and `TAG` is new in each scene. Each scene begins with these files.
const START: &str = "for name in a b c; do
    printf '%s\\n' 2$name-TAG 1$name > $name && mkdir -p $name.d && echo TAG > $name.d/old
done
echo TAG >> log && echo TAG >> a.d/log && echo 7 > count && echo TAG > notes
echo 'echo note $1 >> log' > note.sh";

/// The two stages of a pipeline.
const PIPELINES: [(&str, &str); 3] = [
    ("sort {} > {}.sorted", "sort -m *.sorted > {}"),
    ("mkdir -p parts/{} && cat {} {} > parts/{}/twice", "cat parts/*/twice > {}"),
    ("tr a-z A-Z < {} > {}.d/old", "cat ?.d/old > {}"),
];

/// What the user does between two runs of a pipeline, and the inputs of the second one.
const BETWEEN_RUNS: [(&str, &str); 4] = [
    ("echo 0 edited > a", "a b"),
    ("echo 0 edited >> b", "a b c"),
    ("echo 0 edited > a && rm b", "a"),
    ("echo 0 edited > b && rm all", "b a"),
];

/// Jobs that append to files with content.
const APPENDS: [&str; 6] = [
    "echo TAG {} >> log",
    "echo same >> log",
    "for n in 1 2 3; do echo {} $n >> log; done && echo TAG > {}.out",
    "cat {} >> log && rm {}",
    "echo {} | tee -a log >> a.d/log",
    "sh note.sh {}",
];

/// Jobs that need the changes of the one before them.
const IN_TURN: [&str; 5] = [
    "n=$(cat count) && echo $((n * 2)) > count && echo $n > {}.out",
    "echo {} >> TAG.new",
    "n=$(wc -l < log) && echo {} $n >> log",
    "cat notes {} > joined && mv joined notes && rm {}",
    "if test -e TAG.flag; then rm TAG.flag; else echo {} > TAG.flag; fi && echo TAG* > {}.out",
];

/// The steps of a job with a checkpoint. `$n` counts them.
const STEPS: [&str; 7] = [
    "echo $n >> {}",
    "echo {} $n >> log",
    "sed s/^/$n/ {} > new && mv new {}",
    "rm -rf {}.d",
    "test ! -e {}.d/old || mv {}.d/old {}.d/moved",
    "mkdir -p {}.d/empty$n && chmod 700 {}",
    "mv {}.TAG {}.before$n",
];

/// As with `make`, the result depends on timestamps.
const BUILD: &str = "test {}.TAG -nt {} || sed s/^/built/ {} > {}.TAG";

/// Jobs, an edit while they wait, and the file that it changes.
const EDITS: [(&str, &str, &str); 8] = [
    (BUILD, "echo edited > a", "a"),
    (BUILD, "echo edited > c", "c"),
    (BUILD, "echo edited > notes", "notes"),
    ("cp {} {}.TAG", "echo edited > b.TAG", "b.TAG"),
    ("sed s/^/TAG/ {} > {}.new && mv {}.new {}", "echo edited >> c", "c"),
    ("mv {} {}.TAG", "echo edited > a", "a"),
    ("echo TAG >> {}", "rm b", "b"),
    ("echo TAG {} >> log", "echo edited >> log", "log"),
];

/// Runs a history for each seed, or only for `MUTIRAO_SIM_SEED`, in a new directory below `parent`.
pub(crate) fn check(parent: &Path, entrance: Entrance, seeds: RangeInclusive<u64>) {
    for_each_history(parent, seeds, |seed, history| {
        let mut session = Session::new(history, entrance);
        let mut scenes: Vec<fn(&mut Scene)> = vec![pipeline, appends, in_turn, checkpoints, edit_meanwhile];
        while !scenes.is_empty() {
            let play = scenes.remove(session.history.rng.below(scenes.len() as u64) as usize);
            let mut scene = Scene { session: &mut session, tag: format!("s{seed}x{}", scenes.len()) };
            scene.sh(START);
            play(&mut scene);
            scene.session.undo_and_redo();
        }
    });
}

struct Scene<'a, 'm> {
    session: &'a mut Session<'m>,
    tag: String,
}

impl Scene<'_, '_> {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.session.history.rng.below(choices.len() as u64) as usize]
    }

    fn flip(&mut self) -> bool {
        self.pick(&[false, true])
    }

    fn tagged(&self, line: &str) -> String {
        line.replace("TAG", &self.tag)
    }

    fn sh(&self, line: &str) {
        edit(self.session, &self.tagged(line));
    }

    fn jobs(&mut self, line: &str, inputs: &str) -> Jobs {
        let inputs = inputs.split(' ').map(String::from).collect();
        let is_detached = self.flip() && self.session.can_detach();
        Jobs { batch: self.tag.clone(), line: self.tagged(line), inputs, is_detached, ..Jobs::default() }
    }

    /// The files after these commands, in a copy of the project.
    fn after(&self, commands: &[String]) -> ProjectSnapshot {
        let script = format!("set -e; {}", commands.join("\n")).replace("HOLD", "true");
        self.session.history.after_loop(&script, &[String::new()]).expect("the loop succeeds")
    }

    /// The files after a loop, for each order of the jobs.
    fn after_any_order(&self, jobs: &Jobs) -> Vec<ProjectSnapshot> {
        orders(&commands(jobs)).iter().map(|order| self.after(order)).collect()
    }

    #[track_caller]
    fn expect(&self, allowed: &[ProjectSnapshot]) {
        assert!(self.session.failures.is_empty(), "{}", self.session.failures.join("\n"));
        let found = self.session.files();
        let differences = |expected: &ProjectSnapshot| {
            let paths = expected.keys().chain(found.keys().filter(|path| !expected.contains_key(*path)));
            let differing = paths.filter(|path| expected.get(*path) != found.get(*path));
            Vec::from_iter(differing.map(|it| format!("{it:?} is {:?}, not {:?}", found.get(it), expected.get(it))))
        };
        let fewest = allowed.iter().map(differences).min_by_key(Vec::len).unwrap();
        assert!(fewest.is_empty(), "the files differ from those of a loop:\n{}", fewest.join("\n"));
    }

    /// Whether a client has failed. It must have named this file.
    fn has_failed_for(&mut self, name: &str) -> bool {
        let failures = mem::take(&mut self.session.failures);
        for said in &failures {
            assert!(said.contains(&format!("{name:?}")), "{said}");
        }
        !failures.is_empty()
    }
}

fn edit(session: &Session, line: &str) {
    succeeds(Command::new("sh").args(["-ec", line]).current_dir(&session.history.project));
}

fn commands(jobs: &Jobs) -> Vec<String> {
    jobs.inputs.iter().map(|input| format!("({})", jobs.line.replace("{}", input))).collect()
}

fn orders(items: &[String]) -> Vec<Vec<String>> {
    let Some((first, rest)) = items.split_first() else { return vec![Vec::new()] };
    let mut all = Vec::new();
    for order in orders(rest) {
        for place in 0..=order.len() {
            let mut order = order.clone();
            order.insert(place, first.clone());
            all.push(order);
        }
    }
    all
}

fn pipeline(scene: &mut Scene) {
    let (first_line, second_line) = scene.pick(&PIPELINES);
    let is_update = scene.flip();
    for (round, (change, inputs)) in [("true", "a b"), scene.pick(&BETWEEN_RUNS)].into_iter().enumerate() {
        // An undo and a redo between the runs are one more history, not the only one.
        if scene.flip() {
            scene.session.undo_and_redo();
        }
        scene.session.keep_changes();
        scene.sh(change);
        let name = format!("{}r{}", scene.tag, if is_update { 0 } else { round });
        let first = Jobs { batch: format!("{name}first"), is_update, ..scene.jobs(first_line, inputs) };
        let mut second = Jobs { batch: format!("{name}second"), is_update, ..scene.jobs(second_line, "all") };
        let expected = scene.after(&[commands(&first), commands(&second)].concat());
        second.after = scene.session.run(&first);
        let last = scene.session.run(&second);
        let mut detached = Vec::new();
        detached.extend(if first.is_detached { second.after } else { Vec::new() });
        detached.extend(if second.is_detached { last } else { Vec::new() });
        detached.iter().for_each(|batch| scene.session.collect(batch));
        scene.expect(&[expected]);
    }
}

fn appends(scene: &mut Scene) {
    let is_new = scene.pick(&[false, false, false, true]);
    let line = if is_new { "echo {} >> TAG.new" } else { scene.pick(&APPENDS) };
    let jobs = scene.jobs(&format!("HOLD; {line}"), "a b c");
    let allowed = scene.after_any_order(&jobs);
    let log = scene.session.history.project.join("log");
    let opened = File::open(&log).unwrap();
    scene.session.run_held(&jobs, |_| ());
    if !(is_new && scene.has_failed_for(&scene.tagged("TAG.new"))) {
        scene.expect(&allowed);
    }
    assert_eq!(read_to_string(opened).unwrap(), fs::read_to_string(log).unwrap(), "for a program that has it open");
}

fn in_turn(scene: &mut Scene) {
    let line = scene.pick(&IN_TURN);
    let jobs = Jobs { is_serial: true, is_detached: false, is_update: scene.flip(), ..scene.jobs(line, "a b c") };
    let expected = scene.after(&commands(&jobs));
    scene.session.run(&jobs);
    scene.expect(&[expected]);
}

/// Two jobs are stopped after their first step, and perhaps after their second one.
fn checkpoints(scene: &mut Scene) {
    let [first, second, third] = [(); 3].map(|()| scene.pick(&STEPS));
    let stops = scene.pick(&[1, 2]);
    let line = format!(
        "n=0; test ! -e {CHECKPOINT} || n=$(cat {CHECKPOINT}); while test $n != 3; do echo row $n >> {{}}.TAG; \
         case $n in 0) {first};; 1) {second};; 2) {third};; esac; n=$((n + 1)); echo $n > {CHECKPOINT}; STOP; done; \
         rm {CHECKPOINT}; HOLD"
    );
    let mut jobs = Jobs { has_checkpoint: true, ..scene.jobs(&line, "a b") };
    let allowed = scene.after_any_order(&Jobs { line: jobs.line.replace("STOP", "true"), ..jobs.clone() });
    let signal = scene.session.signal("{}.stops").display().to_string();
    let stop = format!("if test $n -le {stops}; then echo $JOB_ID $n >> {signal}; sleep 600; fi");
    jobs.line = jobs.line.replace("STOP", &stop);
    scene.session.run_held(&jobs, |session| {
        for count in 1..=stops {
            for input in &jobs.inputs {
                let said = wait_for("the job to finish a step", || {
                    fs::read_to_string(signal.replace("{}", input)).ok()?.lines().nth(count - 1).map(String::from)
                });
                let (job, step) = said.split_once(' ').unwrap();
                assert_eq!(step, count.to_string(), "the job has not resumed");
                succeeds(&mut session.history.node(&["job", "requeue", job]));
            }
        }
    });
    scene.expect(&allowed);
}

/// Two jobs run, before or after their work, and the third is queued.
fn edit_meanwhile(scene: &mut Scene) {
    let (line, change, name) = scene.pick(&EDITS);
    let held = scene.pick(&["HOLD; LINE", "LINE; HOLD"]).replace("LINE", line);
    let jobs = scene.jobs(&held, "a b c");
    let [change, name] = [change, name].map(|text| scene.tagged(text));
    let user = vec![change.clone()];
    let edited = scene.after(&user);
    let mut allowed = vec![scene.after(&[commands(&jobs), user.clone()].concat())];
    allowed.extend(orders(&commands(&jobs)).into_iter().map(|order| scene.after(&[user.clone(), order].concat())));
    scene.session.run_held(&jobs, |session| edit(session, &change));
    if name != "notes" && scene.has_failed_for(&name) {
        assert_eq!(scene.session.files().get(Path::new(&name)), edited.get(Path::new(&name)), "the edit is lost");
    } else {
        scene.expect(&allowed);
    }
    if line == BUILD {
        // What was built from the file before the edit must not pass for up to date.
        let forced = scene.jobs(BUILD.split_once("|| ").unwrap().1, "a b c");
        let expected = scene.after(&commands(&forced));
        let again = Jobs { batch: scene.tagged("TAGagain"), is_detached: false, ..scene.jobs(BUILD, "a b c") };
        scene.session.run(&again);
        scene.expect(&[expected]);
    }
}
