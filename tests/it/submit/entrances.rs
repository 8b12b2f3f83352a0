//! One table of cases for every way to submit a job. Each runs a line for the shell in a batch, with the input
//! `runs/a.csv`. For datasets, setups, conda and checkpoints, the expected result is that of a local run.

use std::io::{self, PipeWriter, Write};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use mutirao::{Client, JobOptions, ServiceName, Submit, json};
use serde_json::Value;

use super::failover::pair;
use crate::support::farm::{Master, worker};
use crate::support::process::{Process, succeeds};
use crate::support::site::Site;
use crate::support::{wait_for, wait_until};

/// Waits for the job. Returns whether it is OK, and the line that it has printed.
type Ending = Box<dyn FnOnce() -> (bool, String)>;

/// Submits a job to the masters with these addresses, as an update if it can.
type Entrance = fn(&Site, &str, Job) -> Ending;

const MICROMAMBA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/micromamba/micromamba");

/// A line for the shell, and what it needs in addition to the input.
#[derive(Clone, Copy, Default)]
struct Job<'a> {
    line: &'a str,
    batch: &'a str,
    dataset: Option<&'a Path>,
    setup: Option<&'a str>,
    /// The file of an environment.
    conda: Option<&'a str>,
    /// With one, the line gets a second attempt if it fails.
    checkpoint: Option<&'a str>,
}

impl Job<'_> {
    fn of(line: &str) -> Job<'_> {
        Job { line, batch: "b", ..Job::default() }
    }

    /// Its `PARAMS` without datasets and conda, for the entrances that have no options.
    fn params(&self) -> Value {
        let mut params = json!({"line": self.line});
        if let Some(setup) = self.setup {
            params["setup"] = json!({"command": ["sh", "-c", setup], "name": self.batch});
        }
        params
    }
}

fn with_micromamba(site: &Site, line: &str) -> Command {
    let mut command = site.command(line);
    command.env("MAMBA_EXE", MICROMAMBA).env("XDG_CACHE_HOME", site.path("cache"));
    command
}

fn command(site: &Site, to: &str, job: Job, name: &str, words: &[&str]) -> Ending {
    let line = format!("{name} --to {to} --batch {} --update --input runs/a.csv", job.batch);
    let mut command = with_micromamba(site, &line);
    if let Some(dataset) = job.dataset {
        command.arg("--dataset").arg(dataset);
    }
    if let Some(setup) = job.setup {
        command.args(["--setup", setup]);
    }
    if let Some(file) = job.conda {
        command.args(["--conda", file]);
    }
    if let Some(path) = job.checkpoint {
        command.args(["--checkpoint", path, "--retry-on-exit", "--attempts", "2"]);
    }
    let mut process = Process::spawn(command.args(words));
    Box::new(move || {
        let is_ok = process.wait().0.success();
        eprintln!("{}", process.stderr.text());
        (is_ok, wait_for("the output", || process.stdout.lines().pop()))
    })
}

fn printed(result: &Value) -> String {
    result["STDOUT"].as_str().unwrap_or_else(|| panic!("{result}")).trim_end().to_owned()
}

fn submit(site: &Site, to: &str, job: Job) -> Ending {
    command(site, to, job, "submit", &["--wait", "--", "sh", "-c", job.line])
}

fn each(site: &Site, to: &str, job: Job) -> Ending {
    command(site, to, job, "each", &[&format!(": {{}}; {}", job.line), ":::", "1"])
}

fn file(site: &Site, to: &str, job: Job) -> Ending {
    fs::write(site.path("jobs"), json!({"SERVICE": "shell", "PARAMS": {"line": job.line}}).to_string()).unwrap();
    let ending = command(site, to, job, "submit", &["--wait", "--file", "jobs"]);
    Box::new(|| {
        let (is_ok, row) = ending();
        (is_ok, printed(&row.parse::<Value>().unwrap()["RESULT"]))
    })
}

fn library(site: &Site, to: &str, job: Job) -> Ending {
    let mut client = Client::new(to).unwrap();
    let mut options = JobOptions::default();
    let mut submit = Submit::to("shell.run", &job.params()).unwrap();
    if let Some(path) = job.checkpoint {
        options.checkpoint = Some(path.to_owned());
        options.retry_on_exit = true;
        submit.attempts = Some(2);
    }
    let _upload = client.upload(&[&site.path("runs")], &mut options).unwrap();
    let (ids, _) = client.update_batch(&ServiceName::new(job.batch).unwrap(), [(submit, options)]).unwrap();
    let waiting = thread::spawn(move || client.wait(&ids[0]));
    Box::new(|| {
        wait_until("the result", || waiting.is_finished());
        match waiting.join().unwrap() {
            Ok(result) => (true, printed(&result)),
            Err(mutirao::Error::Job(job)) => (false, printed(&job.result.unwrap().value())),
            Err(error) => panic!("{error}"),
        }
    })
}

fn bridge(site: &Site, to: &str, job: Job) -> Ending {
    let mut bridge = Bridge::start(site, to, job);
    bridge.submit("job");
    Box::new(|| {
        let job = bridge.heard("ID", "job");
        bridge.end();
        (job["STATUS"] == "OK", printed(&job["RESULT"]))
    })
}

struct Bridge {
    process: Process,
    requests: PipeWriter,
    /// The request that submits its job, without a key.
    submit: Value,
}

impl Bridge {
    /// Starts one, and uploads the files of the job as the Python package does.
    fn start(site: &Site, to: &str, job: Job) -> Bridge {
        let (input, requests) = io::pipe().unwrap();
        let line = format!("tool bridge --to {to} --batch {}", job.batch);
        let process = Process::spawn_reading(&mut site.command(&line), input.into());
        let mut upload = json!({"TASK": "UPLOAD", "ID": "files", "PATHS": [site.path("runs")]});
        let mut submit = json!({
            "TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": job.params(), "BATCH": job.batch, "TREE": true,
            "WAIT_MS": 3_600_000,
        });
        if let Some(dataset) = job.dataset {
            upload["PATHS"] = json!([]);
            upload["PROJECT"] = json!({"BASE": site.path(""), "INPUT": ["runs"], "DATASET": [dataset]});
            submit["PARAMS"]["line"] = format!("cd work; {}", job.line).into();
        }
        if let Some(file) = job.conda {
            let solved: Value = succeeds(with_micromamba(site, "tool conda").arg(file)).parse().unwrap();
            upload["PATHS"].as_array_mut().unwrap().push(solved["PATH"].clone());
            submit["PARAMS"]["conda"] = solved["CONDA"].clone();
            submit["PARAMS"]["datasets"] = json!([".mutirao-conda"]);
            submit["NEEDS"] = solved["NEEDS"].clone();
        }
        if let Some(path) = job.checkpoint {
            submit["CHECKPOINT"] = path.into();
            submit["RETRY_ON_EXIT"] = true.into();
            submit["ATTEMPTS"] = 2.into();
        }
        writeln!(&requests, "{upload}").unwrap();
        Bridge { process, requests, submit }
    }

    fn submit(&mut self, key: &str) {
        let uploaded = self.heard("ID", "files");
        let mut job = self.submit.clone();
        job["ID"] = key.into();
        job["KEY"] = key.into();
        job["FILES"] = uploaded["SET"].clone();
        for (name, datasets) in uploaded["PARAMS"].as_object().into_iter().flatten() {
            job["PARAMS"][name] = datasets.clone();
        }
        writeln!(self.requests, "{job}").unwrap();
    }

    fn heard(&self, key: &str, value: &str) -> Value {
        let lines = || self.process.stdout.lines().into_iter().map(|line| line.parse::<Value>().unwrap());
        wait_for(value, || lines().find(|line| line[key] == value))
    }

    fn end(mut self) {
        writeln!(self.requests).unwrap();
        self.process.wait();
    }
}

/// A site with the input, and a line that prints that and notes each of its starts.
fn prepared() -> (Site, String) {
    let site = Site::new();
    fs::create_dir(site.path("runs")).unwrap();
    fs::write(site.path("runs/a.csv"), "first\n").unwrap();
    let line = format!("echo >> {}; cat runs/a.csv", site.path("starts").display());
    (site, line)
}

fn starts(site: &Site) -> usize {
    fs::read(site.path("starts")).unwrap_or_default().len()
}

fn an_input_is_where_the_command_names_it_and_the_batch_ends_complete(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), Job::of(&line))(), (true, "first".into()));
    assert_eq!(master.node.ok("batch results b"), "first\n");
}

fn a_failure_is_reported_with_its_output(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), Job::of(&format!("{line}; exit 3")))(), (false, "first".into()));
    assert_eq!(starts(&site), 1);
}

fn a_job_runs_once_although_its_master_restarts(enter: Entrance) {
    let (site, line) = prepared();
    let mut master = Master::start(&[]);
    let go = site.path("go");
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let line = format!("{line}; until test -e {}; do sleep 0.02; done", go.display());
    let ending = enter(&site, &master.address(), Job::of(&line));
    wait_until("the start", || starts(&site) == 1);
    master.wait_until_worker_of_attempt_is_stored();
    master.crash();
    fs::write(go, "").unwrap();
    assert_eq!((ending(), starts(&site)), ((true, "first".into()), 1));
}

fn the_result_comes_from_the_copy_when_the_master_is_lost(enter: Entrance) {
    let (site, line) = prepared();
    let (mut first, second) = pair("2");
    let ending = enter(&site, &first.address(), Job::of(&line));
    wait_until("the copy", || second.count("DELAYED") == 1);
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!((ending(), starts(&site)), ((true, "first".into()), 1));
}

fn a_named_master_that_is_down_is_passed_over(enter: Entrance) {
    let (site, line) = prepared();
    let (mut first, second) = pair("1");
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!(
        enter(&site, &format!("{},{}", first.address(), second.address()), Job::of(&line))(),
        (true, "first".into())
    );
}

fn an_update_runs_the_job_again_only_after_an_edit(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    for (content, count) in [("first", 1), ("first", 1), ("second", 2)] {
        fs::write(site.path("runs/a.csv"), format!("{content}\n")).unwrap();
        assert_eq!((enter(&site, &master.address(), Job::of(&line))(), starts(&site)), ((true, content.into()), count));
    }
    assert_eq!(master.node.ok("batch results b"), "second\n");
}

/// Makes a test of each case for each of its entrances.
macro_rules! table {
    ($($case:ident: $($entrance:ident)+;)+) => {$(
        mod $case {$(
            #[test]
            fn $entrance() {
                super::$case(super::$entrance);
            }
        )+}
    )+};
}

table! {
    an_input_is_where_the_command_names_it_and_the_batch_ends_complete: submit file each library bridge;
    a_failure_is_reported_with_its_output: submit file each library bridge;
    a_job_runs_once_although_its_master_restarts: submit file each library bridge;
    the_result_comes_from_the_copy_when_the_master_is_lost: submit file each library bridge;
    a_named_master_that_is_down_is_passed_over: submit file each library bridge;
    // The bridge has no updates.
    an_update_runs_the_job_again_only_after_an_edit: submit file each library;
}

/// Runs the job in a shell in the site, as a user would without a cluster.
fn local_run(site: &Site, job: Job) -> (bool, String) {
    let mut script = String::new();
    if let Some(file) = job.conda {
        script += &format!(r#""$MAMBA_EXE" create --prefix "$PWD/env" --file {file}; "#);
        script += r#"eval "$("$MAMBA_EXE" shell activate --prefix "$PWD/env")"; "#;
    }
    script += r#"sh -c "$SETUP"; sh -c "$LINE""#;
    if job.checkpoint.is_some() {
        script += r#" || sh -c "$LINE""#;
    }
    let variables = [("MAMBA_EXE", MICROMAMBA), ("SETUP", job.setup.unwrap_or_default()), ("LINE", job.line)];
    let output = site.shell(&script).envs(variables).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    (output.status.success(), String::from_utf8(output.stdout).unwrap().trim_end().to_owned())
}

/// A site that also has the dataset `table`, and `environment.yml`.
fn project() -> Site {
    let (site, _) = prepared();
    succeeds(&mut site.shell(
        "mkdir -p table/deep table/empty
         echo row > 'table/deep/a b'
         ln -s 'deep/a b' table/link
         echo 'echo tool' > table/tool
         chmod +x table/tool
         echo 'dependencies: [greet]' > environment.yml",
    ));
    site
}

/// The entrances that offer datasets and conda.
const ALL_BUT_LIBRARY: [(&str, Entrance); 4] = [("submit", submit), ("file", file), ("each", each), ("bridge", bridge)];

const ALL: [(&str, Entrance); 5] =
    [("submit", submit), ("file", file), ("each", each), ("bridge", bridge), ("library", library)];

/// Submits the job through each entrance to one master. Each has its own batch, so that none keeps another's job.
fn assert_like_a_local_run(site: &Site, job: Job, entrances: &[(&str, Entrance)]) {
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let start = |&(batch, enter): &(_, Entrance)| (batch, enter(site, &master.address(), Job { batch, ..job }));
    let endings = Vec::from_iter(entrances.iter().map(start));
    let results = Vec::from_iter(endings.into_iter().map(|(name, ending)| (name, ending())));
    // It comes last, because it leaves files in the site.
    let local = local_run(site, job);
    assert!(local.0, "the local run has failed");
    assert_eq!(results, Vec::from_iter(entrances.iter().map(|(name, _)| (*name, local.clone()))));
}

#[test]
fn a_dataset_that_is_sent_looks_as_in_a_local_run() {
    let line = "echo $(cat runs/a.csv; find table | LC_ALL=C sort; cat table/link; readlink table/link; table/tool)";
    let job = Job { dataset: Some(Path::new("table")), ..Job::of(line) };
    assert_like_a_local_run(&project(), job, &ALL_BUT_LIBRARY);
}

#[test]
fn a_dataset_that_stays_in_place_looks_as_in_a_local_run() {
    let site = project();
    let table = site.path("table");
    let line = format!("echo $(cat runs/a.csv; cd {}; find . | LC_ALL=C sort; cat link; ./tool)", table.display());
    assert_like_a_local_run(&site, Job { dataset: Some(&table), ..Job::of(&line) }, &ALL_BUT_LIBRARY);
}

#[test]
fn a_job_finds_what_its_setup_has_made_as_in_a_local_run() {
    let setup = "mkdir bin && echo 'echo built' > bin/tool && chmod +x bin/tool && ln -s bin/tool link";
    let job = Job { setup: Some(setup), ..Job::of("echo $(cat runs/a.csv; bin/tool; ./link)") };
    assert_like_a_local_run(&project(), job, &ALL);
}

/// `submit --file` differs from a local run: its setup finds the input only as `a.csv`. So does that of `submit`, unless
/// the job itself names `runs/a.csv`.
#[test]
fn a_setup_finds_the_input_as_in_a_local_run() {
    let job = Job { setup: Some("cp runs/a.csv made"), ..Job::of("echo $(cat runs/a.csv made)") };
    assert_like_a_local_run(&project(), job, &Vec::from_iter(ALL.into_iter().filter(|(name, _)| *name != "file")));
}

#[test]
fn a_conda_environment_is_active_for_the_setup_and_the_job_as_in_a_local_run() {
    let line = r#"test "$(command -v greet)" = "$CONDA_PREFIX/bin/greet" && echo $(greet job; cat made runs/a.csv)"#;
    let job = Job { conda: Some("environment.yml"), setup: Some("greet setup > made"), ..Job::of(line) };
    assert_like_a_local_run(&project(), job, &ALL_BUT_LIBRARY);
}

#[test]
fn a_second_attempt_resumes_from_its_checkpoint_as_in_a_local_run() {
    let line = "test -e saved || { mkdir saved; cp runs/a.csv saved/step; exit 3; }; echo resumed $(cat saved/step)";
    assert_like_a_local_run(&project(), Job { checkpoint: Some("saved"), ..Job::of(line) }, &ALL);
}

#[test]
fn each_job_of_a_file_finds_the_inputs_where_it_expects_them() {
    let (site, _) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "1"]);
    let lines = [
        "cmp a.csv runs/a.csv && cat a.csv",
        "cat",
        "cat $INPUT",
        "mkdir runs && mv a.csv runs/a.csv && cat runs/a.csv",
        "cat ./runs/a.csv",
    ];
    let jobs = lines.map(|line| json!({"SERVICE": "shell", "PARAMS": {"line": line}}).to_string());
    fs::write(site.path("jobs"), jobs.join("\n")).unwrap();
    site.ok(&format!("submit --to {} --batch b --wait --input runs/a.csv --file jobs", master.address()));
    assert_eq!(master.node.ok("batch results b"), "first\n".repeat(lines.len()));
}

#[test]
fn the_bridge_takes_new_jobs_and_their_files_to_another_master_but_doubles_no_job() {
    let (site, line) = prepared();
    let (mut first, second) = pair("1");
    let mut bridge = Bridge::start(&site, &first.address(), Job::of(&line));
    bridge.submit("before");
    wait_until("the job", || first.count("QUEUED") == 1);
    first.node.process.kill();
    bridge.heard("EVENT", "AWAY");
    assert!(!bridge.process.stdout.text().contains("MOVED"), "the other master has no worker yet");
    bridge.submit("after");
    let _second_worker = worker(&second, "w2", &["--allow-exec"]);
    assert_eq!(printed(&bridge.heard("ID", "after")["RESULT"]), "first");
    assert_eq!(starts(&site), 1);
    first.crash();
    let _first_worker = worker(&first, "w1", &["--allow-exec"]);
    assert_eq!(printed(&bridge.heard("ID", "before")["RESULT"]), "first");
    assert_eq!(starts(&site), 2);
}
