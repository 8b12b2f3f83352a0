//! One table of cases for every *entrance*, meaning every way to submit a job. Each case runs a shell line in a batch,
//! with the input `runs/a.csv`. For datasets, setups, conda and checkpoints, the expected result is that of a local
//! run.

use std::io::{self, PipeWriter, Write};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use mutirao::{Client, JobOptions, ServiceName, Submit, json};
use serde_json::Value;

use super::failover::pair;
use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::SecuredDir;
use crate::support::{wait_for, wait_until};

/// Waits for a job, and returns whether it succeeded and the line that it printed.
type WaitFn = Box<dyn FnOnce() -> (bool, String)>;

/// Submits a job to the masters at the given addresses, in update mode if that is supported.
type SubmitFn = fn(&SecuredDir, &str, JobCase) -> WaitFn;

const MICROMAMBA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/micromamba/micromamba");

/// A shell command to run as a job, with its optional dataset, setup, conda environment and checkpoint.
#[derive(Clone, Copy, Default)]
struct JobCase<'a> {
    line: &'a str,
    batch: &'a str,
    dataset: Option<&'a Path>,
    setup: Option<&'a str>,
    /// The conda environment file.
    conda: Option<&'a str>,
    /// The checkpoint path. If it is set, a failing line gets a second attempt.
    checkpoint: Option<&'a str>,
}

impl JobCase<'_> {
    fn of(line: &str) -> JobCase<'_> {
        JobCase { line, batch: "b", ..JobCase::default() }
    }

    /// The job's `PARAMS` without datasets and conda, for the entrances that have no command-line options.
    fn params(&self) -> Value {
        let mut params = json!({"line": self.line});
        if let Some(setup) = self.setup {
            params["setup"] = json!({"command": ["sh", "-c", setup], "name": self.batch});
        }
        params
    }
}

fn with_micromamba(site: &SecuredDir, line: &str) -> Command {
    let mut command = site.command(line);
    command.env("MAMBA_EXE", MICROMAMBA).env("XDG_CACHE_HOME", site.path("cache"));
    command
}

fn command(site: &SecuredDir, to: &str, job: JobCase, name: &str, words: &[&str]) -> WaitFn {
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
    let mut process = TestProcess::spawn(command.args(words));
    Box::new(move || {
        let is_ok = process.wait().0.success();
        eprintln!("{}", process.stderr.text());
        (is_ok, wait_for("the output", || process.stdout.lines().pop()))
    })
}

fn printed(result: &Value) -> String {
    result["STDOUT"].as_str().unwrap_or_else(|| panic!("{result}")).trim_end().to_owned()
}

fn submit(site: &SecuredDir, to: &str, job: JobCase) -> WaitFn {
    command(site, to, job, "submit", &["--wait", "--", "sh", "-c", job.line])
}

fn each(site: &SecuredDir, to: &str, job: JobCase) -> WaitFn {
    command(site, to, job, "each", &[&format!(": {{}}; {}", job.line), ":::", "1"])
}

fn file(site: &SecuredDir, to: &str, job: JobCase) -> WaitFn {
    fs::write(site.path("jobs"), json!({"SERVICE": "shell", "PARAMS": {"line": job.line}}).to_string()).unwrap();
    let wait = command(site, to, job, "submit", &["--wait", "--file", "jobs"]);
    Box::new(|| {
        let (is_ok, row) = wait();
        (is_ok, printed(&row.parse::<Value>().unwrap()["RESULT"]))
    })
}

fn library(site: &SecuredDir, to: &str, job: JobCase) -> WaitFn {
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

fn bridge(site: &SecuredDir, to: &str, job: JobCase) -> WaitFn {
    let mut bridge = BridgeProcess::start(site, to, job);
    bridge.submit("job");
    Box::new(|| {
        let job = bridge.wait_message("ID", "job");
        bridge.end();
        (job["STATUS"] == "OK", printed(&job["RESULT"]))
    })
}

struct BridgeProcess {
    process: TestProcess,
    requests: PipeWriter,
    /// The template of the SUBMIT request, without a key.
    submit: Value,
}

impl BridgeProcess {
    /// Starts a bridge, and uploads the job's files as the Python package does.
    fn start(site: &SecuredDir, to: &str, job: JobCase) -> BridgeProcess {
        let (input, requests) = io::pipe().unwrap();
        let line = format!("tool bridge --to {to} --batch {}", job.batch);
        let process = TestProcess::spawn_reading(&mut site.command(&line), input.into());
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
        BridgeProcess { process, requests, submit }
    }

    fn submit(&mut self, key: &str) {
        let uploaded = self.wait_message("ID", "files");
        let mut job = self.submit.clone();
        job["ID"] = key.into();
        job["KEY"] = key.into();
        job["FILES"] = uploaded["SET"].clone();
        for (name, datasets) in uploaded["PARAMS"].as_object().into_iter().flatten() {
            job["PARAMS"][name] = datasets.clone();
        }
        writeln!(self.requests, "{job}").unwrap();
    }

    fn wait_message(&self, key: &str, value: &str) -> Value {
        let lines = || self.process.stdout.lines().into_iter().map(|line| line.parse::<Value>().unwrap());
        wait_for(value, || lines().find(|line| line[key] == value))
    }

    fn end(mut self) {
        writeln!(self.requests).unwrap();
        self.process.wait();
    }
}

/// Creates a working directory with the input file. Also returns a command that prints that file and logs each of its
/// starts.
fn prepared() -> (SecuredDir, String) {
    let site = SecuredDir::new();
    fs::create_dir(site.path("runs")).unwrap();
    fs::write(site.path("runs/a.csv"), "first\n").unwrap();
    let line = format!("echo >> {}; cat runs/a.csv", site.path("starts").display());
    (site, line)
}

fn starts(site: &SecuredDir) -> usize {
    fs::read(site.path("starts")).unwrap_or_default().len()
}

fn an_input_is_where_the_command_names_it_and_the_batch_ends_complete(enter: SubmitFn) {
    let (site, line) = prepared();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), JobCase::of(&line))(), (true, "first".into()));
    assert_eq!(master.node.ok("batch results b"), "first\n");
}

fn a_failure_is_reported_with_its_output(enter: SubmitFn) {
    let (site, line) = prepared();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), JobCase::of(&format!("{line}; exit 3")))(), (false, "first".into()));
    assert_eq!(starts(&site), 1);
}

fn a_job_runs_once_although_its_master_restarts(enter: SubmitFn) {
    let (site, line) = prepared();
    let mut master = TestMaster::start(&[]);
    let go = site.path("go");
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let line = format!("{line}; until test -e {}; do sleep 0.02; done", go.display());
    let wait = enter(&site, &master.address(), JobCase::of(&line));
    wait_until("the start", || starts(&site) == 1);
    master.wait_until_worker_of_attempt_is_stored();
    master.crash();
    fs::write(go, "").unwrap();
    assert_eq!((wait(), starts(&site)), ((true, "first".into()), 1));
}

fn the_result_comes_from_the_copy_when_the_master_is_lost(enter: SubmitFn) {
    let (site, line) = prepared();
    let (mut first, second) = pair("2");
    let wait = enter(&site, &first.address(), JobCase::of(&line));
    wait_until("the copy", || second.count("DELAYED") == 1);
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!((wait(), starts(&site)), ((true, "first".into()), 1));
}

fn a_named_master_that_is_down_is_passed_over(enter: SubmitFn) {
    let (site, line) = prepared();
    let (mut first, second) = pair("1");
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!(
        enter(&site, &format!("{},{}", first.address(), second.address()), JobCase::of(&line))(),
        (true, "first".into())
    );
}

fn an_update_runs_the_job_again_only_after_an_edit(enter: SubmitFn) {
    let (site, line) = prepared();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    for (content, count) in [("first", 1), ("first", 1), ("second", 2)] {
        fs::write(site.path("runs/a.csv"), format!("{content}\n")).unwrap();
        assert_eq!(
            (enter(&site, &master.address(), JobCase::of(&line))(), starts(&site)),
            ((true, content.into()), count)
        );
    }
    assert_eq!(master.node.ok("batch results b"), "second\n");
}

/// Generates one test per combination of case and submission method.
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
    // The bridge does not support update mode.
    an_update_runs_the_job_again_only_after_an_edit: submit file each library;
}

/// Runs the job in a local shell, as a user would without a cluster.
fn local_run(site: &SecuredDir, job: JobCase) -> (bool, String) {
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

/// Like `prepared`, but the directory also has the dataset `table` and an `environment.yml`.
fn project() -> SecuredDir {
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

/// The submission methods that support datasets and conda.
const ALL_BUT_LIBRARY: [(&str, SubmitFn); 4] = [("submit", submit), ("file", file), ("each", each), ("bridge", bridge)];

const ALL: [(&str, SubmitFn); 5] =
    [("submit", submit), ("file", file), ("each", each), ("bridge", bridge), ("library", library)];

/// Submits the job by each method, and compares the results with a local run. Each method uses its own batch, so that
/// none reuses another's result.
fn assert_like_a_local_run(site: &SecuredDir, job: JobCase, entrances: &[(&str, SubmitFn)]) {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let start = |&(batch, enter): &(_, SubmitFn)| (batch, enter(site, &master.address(), JobCase { batch, ..job }));
    let endings = Vec::from_iter(entrances.iter().map(start));
    let results = Vec::from_iter(endings.into_iter().map(|(name, wait)| (name, wait())));
    // The local run comes last, because it leaves files in the directory.
    let local = local_run(site, job);
    assert!(local.0, "the local run has failed");
    assert_eq!(results, Vec::from_iter(entrances.iter().map(|(name, _)| (*name, local.clone()))));
}

#[test]
fn a_dataset_that_is_sent_looks_as_in_a_local_run() {
    let line = "echo $(cat runs/a.csv; find table | LC_ALL=C sort; cat table/link; readlink table/link; table/tool)";
    let job = JobCase { dataset: Some(Path::new("table")), ..JobCase::of(line) };
    assert_like_a_local_run(&project(), job, &ALL_BUT_LIBRARY);
}

#[test]
fn a_dataset_that_stays_in_place_looks_as_in_a_local_run() {
    let site = project();
    let table = site.path("table");
    let line = format!("echo $(cat runs/a.csv; cd {}; find . | LC_ALL=C sort; cat link; ./tool)", table.display());
    assert_like_a_local_run(&site, JobCase { dataset: Some(&table), ..JobCase::of(&line) }, &ALL_BUT_LIBRARY);
}

#[test]
fn a_job_finds_what_its_setup_has_made_as_in_a_local_run() {
    let setup = "mkdir bin && echo 'echo built' > bin/tool && chmod +x bin/tool && ln -s bin/tool link";
    let job = JobCase { setup: Some(setup), ..JobCase::of("echo $(cat runs/a.csv; bin/tool; ./link)") };
    assert_like_a_local_run(&project(), job, &ALL);
}

/// Known difference from a local run: with `submit --file`, the setup only finds the input as `a.csv`. The same applies
/// to `submit`, unless the job's command mentions `runs/a.csv`.
#[test]
fn a_setup_finds_the_input_as_in_a_local_run() {
    let job = JobCase { setup: Some("cp runs/a.csv made"), ..JobCase::of("echo $(cat runs/a.csv made)") };
    assert_like_a_local_run(&project(), job, &Vec::from_iter(ALL.into_iter().filter(|(name, _)| *name != "file")));
}

#[test]
fn a_conda_environment_is_active_for_the_setup_and_the_job_as_in_a_local_run() {
    let line = r#"test "$(command -v greet)" = "$CONDA_PREFIX/bin/greet" && echo $(greet job; cat made runs/a.csv)"#;
    let job = JobCase { conda: Some("environment.yml"), setup: Some("greet setup > made"), ..JobCase::of(line) };
    assert_like_a_local_run(&project(), job, &ALL_BUT_LIBRARY);
}

#[test]
fn a_second_attempt_resumes_from_its_checkpoint_as_in_a_local_run() {
    let line = "test -e saved || { mkdir saved; cp runs/a.csv saved/step; exit 3; }; echo resumed $(cat saved/step)";
    assert_like_a_local_run(&project(), JobCase { checkpoint: Some("saved"), ..JobCase::of(line) }, &ALL);
}

#[test]
fn each_job_of_a_file_finds_the_inputs_where_it_expects_them() {
    let (site, _) = prepared();
    let master = TestMaster::start(&[]);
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
    let mut bridge = BridgeProcess::start(&site, &first.address(), JobCase::of(&line));
    bridge.submit("before");
    wait_until("the job", || first.count("QUEUED") == 1);
    first.node.process.kill();
    bridge.wait_message("EVENT", "AWAY");
    assert!(!bridge.process.stdout.text().contains("MOVED"), "the other master has no worker yet");
    bridge.submit("after");
    let _second_worker = worker(&second, "w2", &["--allow-exec"]);
    assert_eq!(printed(&bridge.wait_message("ID", "after")["RESULT"]), "first");
    assert_eq!(starts(&site), 1);
    first.crash();
    let _first_worker = worker(&first, "w1", &["--allow-exec"]);
    assert_eq!(printed(&bridge.wait_message("ID", "before")["RESULT"]), "first");
    assert_eq!(starts(&site), 2);
}
