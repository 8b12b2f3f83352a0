//! End-to-end tests that run experiments across three labs, submitted from a laptop that has the only copy of the input
//! files.
//!
//! Each lab is a machine with a protected master and a worker of four slots. The laptop is a directory that the workers
//! cannot see. Only the last lab has a GPU.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::netns::{NetnsMachine, Switch, machines, machines_alone};
use crate::support::process::{TestProcess, command};
use crate::support::site::SecuredDir;
use crate::support::timeouts::LONG;
use crate::support::wait::wait_within;

const LONG_DEADLINE: Duration = Duration::from_secs(90);

struct ThreeLabs {
    masters: Vec<TestProcess>,
    workers: Vec<TestProcess>,
    site: SecuredDir,
    machines: Vec<NetnsMachine>,
    _switch: Switch,
}

impl ThreeLabs {
    fn start() -> ThreeLabs {
        ThreeLabs::on(machines(3))
    }

    /// Starts the labs while no other test runs, for sweeps of hundreds of jobs. Each job has its own session, which
    /// Linux gives as much CPU as all nodes of all tests together. Beside another test's sweep, a master can starve for
    /// so long that its client gives up.
    fn start_alone() -> ThreeLabs {
        ThreeLabs::on(machines_alone(3))
    }

    fn on((_switch, machines): (Switch, Vec<NetnsMachine>)) -> ThreeLabs {
        let mut labs =
            ThreeLabs { masters: Vec::new(), workers: Vec::new(), site: SecuredDir::new(), machines, _switch };
        for dir in ["laptop", "bin", "hall"] {
            fs::create_dir(labs.site.path(dir)).unwrap();
        }
        std::os::unix::fs::symlink(command([""]).get_program(), labs.site.path("bin/node")).unwrap();
        labs.masters = (0..3).map(|lab| labs.master(lab)).collect();
        labs.workers = (0..3).map(|lab| labs.worker(lab)).collect();
        // A job that only this lab can run shows that its worker has joined, and that it can be borrowed.
        for lab in 0..3 {
            labs.run_script(&format!("until node submit --wait=60 --needs lab{lab} system.echo; do sleep 0.2; done"));
        }
        labs
    }

    fn master(&self, lab: usize) -> TestProcess {
        let peers: String =
            (1..3).map(|step| format!(" --peer {}", self.machines[(lab + step) % 3].address())).collect();
        let line = format!("--host {} --name m{lab} --data-dir m{lab} --output none{peers}", self.machines[lab].ip);
        self.machines[lab].within(|| TestProcess::spawn(self.as_member(&mut self.site.command(&line))))
    }

    fn worker(&self, lab: usize) -> TestProcess {
        let gpu = if lab == 2 { "--has gpu=1" } else { "" };
        let options = format!("--name w{lab} --data-dir w{lab} --slots 4 --has memory=16G --has lab{lab} {gpu}");
        let line = format!("bin/node worker --master {} --allow-exec {options}", self.machines[lab].address());
        let mut hidden = Command::new("unshare");
        hidden.args(["--mount", "sh", "-c", &format!("mount -t tmpfs none laptop && exec {line}")]);
        hidden.current_dir(self.site.path("")).env("LAB", lab.to_string()).env("HALL", self.site.path("hall"));
        self.machines[lab].within(|| TestProcess::spawn(self.as_member(&mut hidden)))
    }

    fn as_member<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.env("NODE_SECRET_FILE", self.site.path("secret")).env("XDG_STATE_HOME", self.site.path("state"));
        // Use a long timeout, because the jobs keep all cores busy and no test here depends on one expiring.
        command.env("NODE_LOG_LEVEL", "warn").env("NODE_TIMEOUT", LONG)
    }

    /// Runs shell commands on the laptop, which connects to the first lab. Returns their output.
    #[track_caller]
    fn run_script(&self, lines: &str) -> String {
        let path = format!("{}:{}", self.site.path("bin").display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("timeout");
        shell.args(["240", "sh", "-ec", lines]).current_dir(self.site.path("laptop"));
        shell.env("PATH", path).env("NODE_TO", self.machines[0].address());
        let output = self.machines[0].within(|| self.as_member(&mut shell).output().unwrap());
        assert!(output.status.success(), "{lines}\n{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.site.path("laptop").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        if text.starts_with("#!") {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
    }

    fn read(&self, name: impl AsRef<Path>) -> String {
        fs::read_to_string(self.site.path("laptop").join(name)).unwrap()
    }

    /// The workers that have run the jobs of a batch.
    fn workers_of(&self, batch: &str) -> Vec<String> {
        let pages = self.run_script(&format!("node job ls --local --batch {batch} --json"));
        let pages = serde_json::Deserializer::from_str(&pages).into_iter::<Value>().map(Result::unwrap);
        let jobs = pages.flat_map(|page| page["JOBS"].as_array().unwrap().clone());
        let names: BTreeSet<String> = jobs.filter_map(|job| Some(job["WORKER_NAME"].as_str()?.to_owned())).collect();
        names.into_iter().collect()
    }
}

/// A shell snippet that blocks a job until jobs have started in all three labs. `$HALL` is their only shared directory.
const BARRIER: &str =
    r#"touch "$HALL/$LAB"; until test -e "$HALL/0" -a -e "$HALL/1" -a -e "$HALL/2"; do sleep 0.05; done"#;

const MODEL: &str = r#"import json, sys
rate, seed = float(sys.argv[1]), int(sys.argv[2])
print(json.dumps({"loss": rate * seed + int(open("data/set/offset").read())}))
"#;

const MERGE: &str = r#"import json, os
losses = [json.loads(line)["loss"] for line in open("after/sweep.stdout")]
open("report.pdf", "w").write(f"{len(losses)} results, the worst {max(losses)}, in lab {os.environ['LAB']}")
"#;

#[test]
#[ignore = "needs root: .ci/run sweeps"]
fn the_first_example_of_the_manual_runs_in_three_labs() {
    let labs = ThreeLabs::start_alone();
    labs.write("model.py", MODEL);
    labs.write("data/set/offset", "1000");
    labs.write("merge.py", MERGE);

    labs.run_script(
        "node each --batch sweep --input model.py --input data/ 'python3 model.py {1} {2}' ::: 0.1 0.2 0.5 ::: 1..100
        node batch results sweep --table > sweep.csv
        node submit --after sweep --slots 4 --memory 8G --needs gpu --input merge.py --output report.pdf shell.run -- python3 merge.py",
    );

    let table = labs.read("sweep.csv");
    let rows: Vec<&str> = table.lines().skip(1).collect();
    assert_eq!(rows.len(), 300, "{table}");
    assert!(rows[0].starts_with("0.1,1,OK,0,") && rows[0].ends_with(",1000.1"), "{table}");
    assert!(rows[299].starts_with("0.5,100,OK,0,") && rows[299].ends_with(",1050.0"), "{table}");
    assert_eq!(labs.workers_of("sweep"), ["w0", "w1", "w2"]);
    assert_eq!(labs.read("report.pdf"), "300 results, the worst 1050.0, in lab 2");
}

#[test]
#[ignore = "needs root: .ci/run sweeps"]
fn a_sweep_of_500_points_runs_a_script_that_only_the_laptop_has() {
    let labs = ThreeLabs::start_alone();
    let laptop = labs.site.path("laptop");
    labs.write(
        "model.sh",
        &format!("#!/bin/sh -e\n{BARRIER}\ntest ! -e {}/model.sh\necho $(($1 * $2))\n", laptop.display()),
    );

    // The script looks for the laptop's own copy, to prove that its worker lacks that.
    labs.run_script(
        "node each --batch sweep --input model.sh --discard $PWD/model.sh './model.sh {1} {2}' ::: 1..20 ::: 1..25",
    );

    let table = labs.run_script("node batch results sweep --table");
    let products: Vec<String> = (1..=20).flat_map(|a| (1..=25).map(move |b| (a * b).to_string())).collect();
    let last_cells: Vec<&str> = table.lines().skip(1).map(|row| row.rsplit(',').next().unwrap()).collect();
    assert_eq!(last_cells, products);
    assert_eq!(labs.workers_of("sweep"), ["w0", "w1", "w2"]);
}

#[test]
#[ignore = "needs root: .ci/run sweeps"]
fn a_pipeline_continues_without_the_laptop_and_across_a_restart_of_its_master() {
    let mut labs = ThreeLabs::start();
    labs.write("numbers", &(1..=1200).map(|n| format!("{n}\n")).collect::<String>());
    labs.write("split.sh", "until test -e \"$HALL/go\"; do sleep 0.05; done\nsplit -d -l 100 numbers part\n");
    labs.write("sum.sh", &format!("{BARRIER}\nawk '{{ sum += $1 }} END {{ print sum }}' part$1 > sum$1\n"));

    labs.run_script(
        "node submit --batch split --input numbers --input split.sh shell.run -- sh split.sh
        node each --detach --batch sums --after split --input sum.sh 'sh sum.sh {}' ::: 00..11
        node submit --batch total --after sums shell.run -- sh -c 'cat sum?? | paste -sd+ > total'
        rm -r ./*",
    );
    drop(labs.masters.remove(0));
    labs.masters.push(labs.master(0));
    fs::write(labs.site.path("hall/go"), "").unwrap();

    let has_ended = || labs.run_script("node batch show total || true").contains("(1 OK)").then_some(());
    wait_within(LONG_DEADLINE, "the last job of the pipeline", has_ended);
    let total = labs.run_script("node batch results total --output-dir out >&2; echo $(($(cat out/*/files/total)))");
    assert_eq!(total.trim(), "720600");
    assert_eq!(labs.workers_of("sums"), ["w0", "w1", "w2"]);
}

#[test]
#[ignore = "needs root: .ci/run sweeps"]
fn jobs_of_four_slots_and_of_one_never_overbook_a_worker() {
    let labs = ThreeLabs::start();
    let note = |sign: char| format!("echo {sign}$1 >> \"$HALL/slots$LAB\"");
    labs.write("work.sh", &format!("{}\n{BARRIER}\nsleep 0.1\n{}\n", note('+'), note('-')));

    labs.run_script(
        "node each --detach --batch small --input work.sh 'sh work.sh 1' ::: 1..48
        node each --batch large --slots 4 --input work.sh 'sh work.sh 4' ::: 1..12
        node batch show small --wait",
    );

    let mut started = 0;
    for lab in 0..3 {
        let changes = fs::read_to_string(labs.site.path(&format!("hall/slots{lab}"))).unwrap();
        let mut busy = 0;
        for change in changes.lines().map(|line| line.parse::<i32>().unwrap()) {
            busy += change;
            started += change.max(0);
            assert!(busy <= 4, "lab {lab} had {busy} slots busy:\n{changes}");
        }
    }
    assert_eq!(started, 48 + 12 * 4);
}
