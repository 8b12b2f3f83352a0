//! Tests that an update reruns exactly the jobs for which something that they have used has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use mutirao_state_machine::rng::Rng;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, exits, succeeds};
use crate::support::site::SecuredDir;

/// A user who works in the directory `study`, with a master and a worker.
struct Study {
    _worker: TestProcess,
    master: TestMaster,
    site: SecuredDir,
}

impl Study {
    fn new() -> Study {
        let master = TestMaster::start(&[]);
        Study { _worker: worker(&master, "w", &["--allow-exec", "--slots", "3"]), master, site: SecuredDir::new() }
    }

    fn shell(&self, lines: &str) -> std::process::Command {
        let mut shell = self.site.shell(&format!("mkdir -p study; cd study; {lines}"));
        shell.env("NODE_TO", self.master.address()).env("PYTHONDONTWRITEBYTECODE", "1");
        shell
    }

    #[track_caller]
    fn ok(&self, lines: &str) -> String {
        succeeds(&mut self.shell(lines))
    }

    /// Runs each step and then the `update`, whose messages must have the step's texts.
    #[track_caller]
    fn updates(&self, update: &str, steps: &[(&str, &[&str])]) {
        for (step, expected) in steps {
            let (_, messages) = exits(0, &mut self.shell(&format!("{step}; {update}")));
            assert!(expected.iter().all(|text| messages.contains(text)), "after `{step}`: {messages}");
        }
    }
}

#[test]
fn in_a_shared_directory_the_writes_of_a_batch_are_no_change() {
    let study = Study::new();
    study.ok("echo 'ls > $1.out; echo $1 >> log; sed -i s/^/x/ $1' > job.sh; echo | tee a b c");
    study.updates(
        "node each --batch b --update 'sh job.sh {}' ::: a b c",
        &[
            (":", &["3 new"]),
            ("echo note >> log", &["3 kept"]),
            ("rm b.out", &["2 kept", "changed: b.out"]),
            ("echo y > c", &["2 kept", "changed: c"]),
            (":", &["3 kept"]),
        ],
    );
    assert_eq!(study.ok("cat a c; grep -c a log; test -e b.out"), "x\nxy\n1\n");
    study.updates("node each --batch b --update 'sh job.sh {}' ::: a b c", &[("touch new", &["0 kept"])]);
}

#[test]
fn a_job_that_was_not_observed_has_used_all_that_it_could() {
    let study = Study::new();
    let shared = "node each --batch shared --update --plain echo ::: a";
    study.updates(shared, &[(":", &["1 new"]), (":", &["1 not observed"])]);
    for options in ["--batch plain --plain", "--batch setup --setup true"] {
        study.updates(
            &format!("node each {options} --update --input . echo ::: a"),
            &[("touch notes", &["1 new"]), (":", &["1 kept"]), ("echo >> notes", &["0 kept", "changed: notes"])],
        );
    }
}

#[test]
fn an_edit_is_not_repeated_for_a_file_that_its_job_has_not_used() {
    let study = Study::new();
    study.ok("echo 'echo $1 >> log; sed -i s/^/x/ $1' > job.sh; echo | tee a b log");
    study.updates(
        "node each --batch b --update --project 'sh job.sh {}' ::: ?",
        &[(":", &["2 new"]), ("echo > notes", &["2 kept"]), ("echo > c; echo >> notes", &["2 kept, 1 to run"])],
    );
    assert_eq!(study.ok("cat a b c; sort log | xargs"), "x\nx\nx\na b c\n");
}

#[test]
fn an_update_takes_an_edit_back_before_it_makes_another() {
    let study = Study::new();
    study.ok("echo - | tee a b c log; mkdir ../data");
    for mark in ["x", "x", "y", "y"] {
        study.ok(&format!(
            "echo 'echo {mark}$1 >> log; sed -i s/^/{mark}/ $1' > job.sh; echo 'sed -i s/^/{mark}/ c' > single.sh
            node each -k --batch b --update --project --dataset $(cd ../data; pwd) 'sh job.sh {{}}' ::: a b
            node submit --batch s --update --project -- sh single.sh"
        ));
        assert_eq!(study.ok("cat a b c log | xargs"), "X- X- X- - Xa Xb\n".replace('X', mark));
    }
}

#[test]
fn only_the_files_of_a_dataset_that_a_job_has_used_count() {
    for (options, data) in
        [("--project --dataset data", "data"), ("--project --dataset ../raw", "../raw"), ("--dataset $P", "$P")]
    {
        let study = Study::new();
        study.ok("mkdir data ../raw ../placed; echo 1 | tee data/a data/b ../raw/a ../raw/b ../placed/a ../placed/b");
        let set = "P=$(cd ../placed; pwd)";
        let update = format!(r#"{set}; node each -k --batch b --update {options} "cat {data}/{{}}" ::: a b"#);
        let [add, edit] = ["c", "b"].map(|name| format!("{set}; echo 22 > {data}/{name}"));
        study.updates(&update, &[(":", &["2 new"]), (&add, &["2 kept"]), (&edit, &["1 kept"])]);
        assert_eq!(study.ok(&update), "1\n22\n", "{options}");
    }
}

#[test]
fn a_later_stage_runs_again_only_for_the_outputs_that_it_has_used() {
    let study = Study::new();
    study.ok("echo 1 | tee a.in b.in");
    study.updates(
        "seeds=$(echo *.in); node each --batch one --update --project 'mkdir -p out; cat {} > out/{.}' ::: $seeds
        node each --batch two --update --project --after one 'cat out/{.} > out/{.}.fit' ::: $seeds
        node submit --batch all --update --project --after two -- sh -c 'cat out/*.fit > all'",
        &[
            (":", &["two: 0 kept"]),
            (":", &["one: 2 kept", "two: 2 kept", "all: 1 kept"]),
            ("echo 3 > c.in", &["one: 2 kept", "two: 2 kept", "all: 0 kept"]),
            ("echo 2 > b.in", &["one: 2 kept", "two: 2 kept", "changed: out/b", "all: 0 kept"]),
            ("rm -r out", &["one: 3 kept"]),
        ],
    );
    assert_eq!(study.ok("cat all out/*.fit | xargs"), "1 2 3 1 2 3\n");
}

#[test]
fn a_later_stage_with_a_large_report_is_kept_too() {
    let study = Study::new();
    study.ok("echo 1 | tee a.in b.in; mkdir ../library; (cd ../library; touch $(seq 300))");
    study.updates(
        r#"node each --batch one --update --project 'mkdir -p out; cat {} > out/{.}' ::: *.in
        node each --batch two --update --project --after one "cat $(cd ..; pwd)/library/* out/{} > {}.fit" ::: a b"#,
        &[(":", &["two: 0 kept"]), ("echo 2 > b.in", &["two: 1 kept"])],
    );
    assert_eq!(study.ok("cat *.fit | xargs"), "1 2\n");
}

#[test]
fn a_job_that_was_running_during_an_edit_is_no_success() {
    let study = Study::new();
    let update = "node each --batch b --update 'cat value; touch ../started; cat ../gate; : {}'";
    study.ok(&format!("echo old > value; mkfifo ../gate; {} ::: a", update.replace("each", "each --detach")));
    crate::support::wait_until("the job", || study.site.path("started").exists());
    let waiting = format!("echo new > value; exec \"$0\" {} ::: a", &update["node ".len()..]);
    let mut waiting = TestProcess::spawn(&mut study.shell(&waiting));
    crate::support::wait_until("the comparison", || waiting.stderr.text().contains("1 kept"));
    fs::write(study.site.path("gate"), "").unwrap();
    assert_eq!(waiting.wait().0.code(), Some(1));
    assert_eq!(study.ok(&format!("rm ../gate; touch ../gate; {update} ::: a")), "new\n");
}

/// The programs all do the same. A recipe has a line for each path: a file is printed if it exists, and a directory is
/// listed in order. The output goes to `RECIPE.out`, and the recipe's name is appended to `$RAN`.
const PROGRAMS: [(&str, &str, &str); 3] = [
    (
        "cook.sh",
        "sh cook.sh",
        r#"while read path; do
            case $path in */) ls $path;; *) cat $path 2>/dev/null || echo none;; esac
        done < $1 > $1.out; echo $1 >> $RAN"#,
    ),
    (
        "cook.py",
        "python3 -S cook.py",
        r#"
import os, sys
with open(sys.argv[1] + ".out", "w") as out:
    for path in open(sys.argv[1]).read().split():
        if path.endswith("/"):
            out.writelines(name + "\n" for name in sorted(os.listdir(path)))
        else:
            out.write(open(path).read() if os.path.exists(path) else "none\n")
print(sys.argv[1], file=open(os.environ["RAN"], "a"))"#,
    ),
    (
        "cook.c",
        "./cook",
        r#"#include <dirent.h>
        #include <stdio.h>
        #include <stdlib.h>
        int main(int count, char **words) {
            char path[99], line[99];
            snprintf(path, sizeof path, "%s.out", words[1]);
            FILE *recipe = fopen(words[1], "r"), *out = fopen(path, "w"), *file;
            struct dirent **entries;
            while (fscanf(recipe, "%98s", path) == 1) {
                int found = scandir(path, &entries, NULL, alphasort);
                for (int at = 2; at < found; at++) fprintf(out, "%s\n", entries[at]->d_name);
                if (found < 0) fputs((file = fopen(path, "r")) ? fgets(line, sizeof line, file) : "none\n", out);
            }
            return fprintf(fopen(getenv("RAN"), "a"), "%s\n", words[1]) < 0;
        }"#,
    ),
];

const DIRECTORIES: [&str; 3] = ["data/", "data/sub/", "../raw/"];
const NAMES: [&str; 3] = ["p", "q", "r"];

/// A random study. Every write has a new content, so a file is unchanged exactly if its content is.
struct RandomStudy {
    rng: Rng,
    writes: u32,
    /// The content of each data file and recipe.
    files: BTreeMap<String, String>,
}

impl RandomStudy {
    fn pick<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn path(&mut self) -> String {
        [self.pick(&DIRECTORIES), self.pick(&NAMES)].concat()
    }

    /// Makes one change, and returns the shell line for it.
    fn change(&mut self) -> String {
        self.writes += 1;
        let path = self.path();
        let other = self.path();
        let (path, content) = match self.rng.below(8) {
            0 => return self.files.remove(&path).map_or(":".to_owned(), |_| format!("rm {path}")),
            1 if path != other
                && let Some(content) = self.files.remove(&path) =>
            {
                // A new content keeps a file that is moved back from counting as unchanged.
                self.files.insert(other.clone(), format!("{content}-{}", self.writes));
                return format!("mv {path} {other}; echo {} > {other}", self.files[&other]);
            }
            2 => ("notes".to_owned(), self.writes.to_string()),
            3 => return self.add_recipe(),
            _ => (path, self.writes.to_string()),
        };
        self.files.insert(path.clone(), content.clone());
        format!("echo {content} > {path}")
    }

    fn add_recipe(&mut self) -> String {
        let name = format!("{}.recipe", self.recipes().count());
        let mut paths = vec![self.path(), self.path()];
        paths.extend((self.rng.below(2) == 0).then(|| self.pick(&DIRECTORIES).to_owned()));
        self.files.insert(name.clone(), paths.join(" "));
        format!("printf '%s\\n' {} > {name}", paths.join(" "))
    }

    fn recipes(&self) -> impl Iterator<Item = &String> {
        self.files.keys().filter(|name| name.ends_with(".recipe"))
    }

    /// For each recipe, all that its job uses.
    fn uses(&self) -> BTreeSet<(String, String)> {
        let version = |path: &str| match path.ends_with('/') {
            true => format!("{:?}", NAMES.map(|name| self.files.contains_key(&format!("{path}{name}")))),
            false => format!("{:?}", self.files.get(path)),
        };
        self.recipes().map(|name| (name.clone(), self.files[name].split(' ').map(version).collect())).collect()
    }
}

/// Plays one history. The seed also chooses the program, and where its jobs run.
fn check(study: &Study, seed: u64, rounds: usize, programs: u64) {
    println!("MUTIRAO_SIM_SEED={seed}");
    let (script, command, source) = PROGRAMS[(seed % programs) as usize];
    let place = ["--project", "", "--input . --output ."][(seed / programs % 3) as usize];
    let ok = |lines: &str| study.ok(&format!("cd {seed}/study; export RAN=$SITE/study/{seed}/ran; {lines}"));
    study.ok(&format!("mkdir -p {seed}/study/data/sub {seed}/raw"));
    fs::write(study.site.path(&format!("study/{seed}/study/{script}")), source).unwrap();
    // Only a project's job finds `..` where the user does.
    let raw = format!("$SITE/study/{seed}/raw");
    let locate = |line: String| if place.contains("--input") { line.replace("../raw", &raw) } else { line };
    let build = if script == "cook.c" { "cc -o cook cook.c" } else { ":" };
    let mut model = RandomStudy { rng: Rng::new(seed), writes: 0, files: BTreeMap::new() };
    let mut lines = vec![build.to_owned(), model.add_recipe(), model.add_recipe(), model.add_recipe()];
    let mut done = BTreeSet::new();
    for _ in 0..rounds {
        if model.rng.below(8) == 0 {
            // An executable ignores what follows its end.
            lines.push(format!("echo >> {}", command.rsplit([' ', '/']).next().unwrap()));
            done.clear();
        }
        for _ in 0..model.rng.below(4) {
            lines.push(model.change());
        }
        let changes = locate(std::mem::take(&mut lines).join("; "));
        println!("{changes}");
        let update = format!("node each --batch b{seed} --update {place} '{command} {{}}' ::: *.recipe");
        let ran = ok(&format!("{changes}\n: >> $RAN; n=$(wc -l < $RAN); {update}; tail -n +$((n + 1)) $RAN | sort"));
        let expected = Vec::from_iter(model.uses().difference(&done).map(|(name, _)| name.clone()));
        let ran = Vec::from_iter(ran.lines());
        assert!(ran.iter().all(|name| expected.iter().any(|it| it == name)), "{ran:?} have run, not {expected:?}");
        let fresh = format!(
            "rm -rf ../fresh; cp -r . ../fresh; cd ../fresh; rm *.out
            for recipe in *.recipe; do RAN=/dev/null {command} $recipe; done; head *.out"
        );
        assert_eq!(ok("head *.out"), ok(&fresh));
        done = model.uses();
    }
}

fn check_seeds(seeds: std::ops::Range<u64>, rounds: usize, programs: u64) {
    let study = Study::new();
    let only = std::env::var("MUTIRAO_SIM_SEED").ok().map(|seed| seed.parse().unwrap());
    only.map_or(seeds, |seed| seed..seed + 1).for_each(|seed| check(&study, seed, rounds, programs));
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn random_scripts_give_the_results_of_a_fresh_run_and_repeat_nothing_needlessly() {
    check_seeds(0..3, 6, 1);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "needs python3 and cc: .ci/run other-programs"]
fn random_programs_give_the_results_of_a_fresh_run_and_repeat_nothing_needlessly() {
    check_seeds(9..18, 6, 3);
}
