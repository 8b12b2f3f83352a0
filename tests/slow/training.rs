//! Tests a checkpointing training script on slots borrowed from two other labs, which recall them in turn.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::{NodeProcess, wait_until};

const STEPS: usize = 600;
const SECRET: &str = "--secret-file secret";

/// A cluster with its own secret.
struct TrainingLab(SecuredDir, NodeProcess);

impl TrainingLab {
    fn start(site: SecuredDir, options: &str) -> TrainingLab {
        let master = site.node(&format!("{SECRET} --grace 0.5 --cpu-threshold 0 {options}"));
        TrainingLab(site, master)
    }

    /// Issues a token, and returns the option with which a neighbour connects to this lab.
    fn invite(&self) -> String {
        self.0.token("token", "--role neighbour --subject guest --method shell.run");
        format!("--neighbour {},token-file={}", self.1.address(), self.0.path("token").display())
    }

    fn worker(&self) -> TestProcess {
        let line = format!("worker --master {} {SECRET} --ephemeral --slots 1 --allow-exec", self.1.address());
        let worker = self.0.spawn(&line);
        wait_for_stderr(&worker, "WORKER_JOINED");
        worker
    }

    fn ok(&self, command: &str, rest: &str) -> String {
        self.0.ok(&format!("{command} --to {} {SECRET} {rest}", self.1.address()))
    }

    fn submit(&self, job: &str) -> String {
        self.ok("submit", job).split_whitespace().next().unwrap().to_owned()
    }
}

#[test]
#[ignore = "needs Python: .ci/run slow"]
fn a_training_that_is_recalled_three_times_has_the_same_result_and_repeats_few_steps() {
    let owners = ["north", "south"].map(|name| TrainingLab::start(SecuredDir::new(), &format!("--name {name}")));
    let home =
        TrainingLab::start(SecuredDir::new(), &format!("--name home {} {}", owners[0].invite(), owners[1].invite()));
    let _workers = owners.each_ref().map(TrainingLab::worker);
    fs::write(home.0.path("training.py"), include_str!("training.py")).unwrap();
    let arguments = ["training.py", &STEPS.to_string(), "steps-alone"];
    let mut alone = TestProcess::spawn(Command::new("python3").args(arguments).current_dir(home.0.path("")));

    let occupy = |nth: usize| owners[nth % 2].submit("--local shell.run -- sleep 500");
    let mut of_owner = occupy(1);
    let log = home.0.path("steps");
    let options = "--checkpoint state.pickle --input training.py --attempts 1";
    let job =
        home.submit(&format!("--neighbours {options} shell.run -- python3 training.py {STEPS} {}", log.display()));
    let steps = || fs::read_to_string(&log).unwrap_or_default().lines().count();
    let reach = |count: usize| (1..=count).for_each(|nth| wait_until("the next step", || steps() >= nth));
    for recall in 0..3 {
        reach((recall + 1) * STEPS / 4);
        owners[(recall + 1) % 2].ok("job cancel", &of_owner);
        of_owner = occupy(recall);
    }
    reach(STEPS);

    let ended: Value = home.ok("job show", &format!("{job} --wait=20 --json")).parse().unwrap();
    assert!(alone.wait().0.success());
    wait_until("the weights", || !alone.stdout.text().is_empty());
    assert_eq!(ended["RESULT"]["STDOUT"].as_str().unwrap().trim(), alone.stdout.text().trim());
    assert!(ended["ATTEMPT"].as_u64().unwrap() >= 4, "{ended}");
    println!("{} of {STEPS} steps were repeated in {} attempts", steps() - STEPS, ended["ATTEMPT"]);
    assert!(steps() - STEPS < STEPS / 10);
}
