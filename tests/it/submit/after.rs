//! Tests job dependencies and the passing of outputs between jobs, through the CLI with real masters and workers.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;
use crate::support::farm::TestMaster;
use crate::support::keys::TestSecret;
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::shell::words;
use crate::support::slots::{MasterPair, wait_why, why, worker_in};
use crate::support::{wait_for, wait_until};

/// Runs CLI commands in a temporary working directory.
struct PipelineClient {
    directory: TempDir,
    to: String,
    token_file: Option<String>,
}

impl PipelineClient {
    fn at(master: &TestMaster) -> PipelineClient {
        PipelineClient { directory: tempfile::tempdir().unwrap(), to: master.address(), token_file: None }
    }

    fn command(&self, line: &str) -> Command {
        let mut node = command(words(line));
        node.env("NODE_TO", &self.to).env("XDG_STATE_HOME", self.directory.path()).current_dir(&self.directory);
        node.envs(self.token_file.iter().map(|file| ("NODE_TOKEN_FILE", file)));
        node
    }

    fn node(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    /// Runs `mutirao submit`, and returns the job id.
    fn submit(&self, line: &str) -> String {
        self.node(&format!("submit {line}")).split(' ').next().unwrap().to_owned()
    }

    fn fails(&self, line: &str, why: &str) {
        let output = self.command(line).output().unwrap();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why),
            "{line}: {output:?}"
        );
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.directory.path().join(name)
    }
}

fn printed(master: &TestMaster, job: &str) -> String {
    let answer = master.result(job);
    assert_eq!(answer["STATUS"], "OK", "{answer}");
    answer["RESULT"]["STDOUT"].as_str().unwrap().to_owned()
}

#[test]
fn a_pipeline_runs_on_lent_slots_after_a_restart_and_without_its_client() {
    let mut pair = MasterPair::start(2, &[]);
    pair.worker.kill();
    let fixture = PipelineClient::at(&pair.alpha);
    fs::write(fixture.path("numbers"), "1\n2\n3\n4\n5\n6\n").unwrap();
    let tool = "mkdir bin; echo tac > bin/turn; chmod +x bin/turn";
    fixture.submit(&format!("--batch split --input numbers shell.run -- sh -c 'split -l 2 numbers part-; {tool}'"));
    fixture.node("each --batch process --after split --detach 'bin/turn < {} > out; rm part-*; echo {}' ::: part-aa part-ab part-ac");
    let merge = fixture.submit("--after process shell.run -- sh -c 'cat after/process/*/out after/process.stdout; ls'");
    pair.alpha.crash();
    wait_why(&pair.alpha, &merge, "0 of the 3 jobs of batch `process` have successfully ended");
    pair.restart_worker();
    assert_eq!(printed(&pair.alpha, &merge), "2\n1\n4\n3\n6\n5\npart-aa\npart-ab\npart-ac\nafter\n");
}

#[test]
fn a_job_gets_long_and_binary_output_and_results_and_files_in_place_of_its_own() {
    let master = TestMaster::start(&[]);
    let fixture = PipelineClient::at(&master);
    let _worker = worker_in(&fixture.directory, &master, "w", "2");
    fs::write(fixture.path("note"), "own\n").unwrap();
    fixture.node(r#"each --batch b --detach 'seq {}; printf "\377"' ::: 20000 1"#);
    let writer = fixture.submit("--input note shell.run -- sh -c 'echo other > note'");
    let nap = fixture.submit(r#"sleep '{"ms":1}'"#);
    let script = format!("wc -c < after/b.stdout; cat note after/{writer}/1/note; cat after/{nap}.jsonl");
    let job =
        fixture.submit(&format!("--after b --after {writer} --after {nap} --input note shell.run -- sh -c '{script}'"));
    let text = printed(&master, &job);
    let lines = Vec::from_iter(text.lines().map(str::trim));
    assert_eq!(lines[..3], ["108898", "other", "other"]);
    let record: Value = serde_json::from_str(lines[3]).unwrap();
    assert_eq!(
        [&record["JOB_ID"], &record["PARAMS"], &record["FOLDER"]],
        [&json!(nap), &json!({"ms": 1}), &Value::Null]
    );
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn waiting_clients_name_a_failed_dependency_and_end_after_its_retry() {
    let master = TestMaster::start(&[]);
    let fixture = PipelineClient::at(&master);
    let _worker = worker_in(&fixture.directory, &master, "w", "2");
    let failing = fixture.submit("--batch first shell.run -- test -e repaired");
    let lines = ["submit --after first --wait shell.run -- true", "each --batch second --after first true ::: 1"];
    let clients = [0, 1].map(|nth| {
        let log = fixture.path(&format!("log{nth}"));
        (fixture.command(lines[nth]).stderr(File::create(&log).unwrap()).spawn().unwrap(), log)
    });
    let advice = format!("job {failing} of batch `first` has failed; to continue: mutirao batch retry first --failed");
    for (_, log) in &clients {
        wait_until("the advice", || fs::read_to_string(log).unwrap().contains(&advice));
    }
    assert!(fixture.node("batch show second").contains(&advice));
    fs::write(fixture.path("repaired"), "").unwrap();
    fixture.node("batch retry first --failed");
    for (mut client, _) in clients {
        assert!(wait_for("the end of a client", || client.try_wait().unwrap()).success());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_batch_is_awaited_until_its_input_has_ended_also_across_a_restart() {
    let mut master = TestMaster::start(&[]);
    let fixture = PipelineClient::at(&master);
    let _worker = worker_in(&fixture.directory, &master, "w", "2");
    let mut each = fixture.command("each --batch slow --detach echo").stdin(Stdio::piped()).spawn().unwrap();
    let mut input = each.stdin.take().unwrap();
    input.write_all(b"one\n").unwrap();
    wait_until("the end of the first job", || master.count("OK") == 1);
    let job = fixture.submit("--after slow shell.run -- cat after/slow.stdout");
    master.crash();
    assert!(why(&master, &job).contains("batch `slow` is still being submitted"), "{}", why(&master, &job));
    input.write_all(b"two\n").unwrap();
    drop(input);
    assert!(each.wait().unwrap().success());
    assert_eq!(printed(&master, &job), "one\ntwo\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_client_submits_where_the_dependencies_are_and_refuses_unknown_ones() {
    let pair = MasterPair::start(1, &[]);
    let [at_alpha, at_beta] = [&pair.alpha, &pair.beta].map(PipelineClient::at);
    at_beta.submit("--batch far shell.run -- echo far");
    at_alpha.submit("--batch near shell.run -- echo near");
    let line = "submit --after far --wait shell.run -- cat after/far.stdout";
    wait_until("the masters to know each other", || at_alpha.command(line).output().unwrap().stdout == b"far\n");
    at_alpha.fails("submit --after far --after near sleep", "at several masters");
    at_alpha.fails("each --after nothing true ::: 1", "--after nothing: there is no such job or batch");
    let answer = pair.alpha.ask(&json!({"TASK": "SUBMIT", "SERVICE": "sleep", "AFTER": "far"}));
    assert_eq!(answer["ERROR"], "NOT_FOUND", "{answer}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_replicated_pipeline_continues_with_its_files_after_the_loss_of_its_master() {
    let quick = ["--interval", "0.2", "--timeout", "2", "--lend", "nobody"];
    let mut first = TestMaster::start(&quick);
    let second = TestMaster::start(&[&quick[..], &["--name", "beta", "--peer", &first.address()]].concat());
    let fixture = PipelineClient::at(&first);
    let mut worker = worker_in(&fixture.directory, &first, "w1", "1");
    let job = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 1}, "BATCH": "start", "COPIES": 2});
    wait_until("a second master", || first.ask(&job)["RESPONSE"] == "OK");
    let writer = fixture.submit("--copies 2 --after start shell.run -- sh -c 'echo kept > file'");
    printed(&first, &writer);
    worker.kill();
    fixture.submit("--copies 2 --batch late shell.run -- echo late");
    let last =
        fixture.submit(&format!("--copies 2 --after {writer} --after late shell.run -- cat file after/late.stdout"));
    first.node.process.kill();
    wait_why(&second, &last, "0 of the 1 jobs of batch `late` have successfully ended");
    let _worker = worker_in(&fixture.directory, &second, "w2", "1");
    assert_eq!(printed(&second, &last), "kept\nlate\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn nobody_gets_outputs_that_its_token_does_not_let_it_read() {
    let keys = TestSecret::new();
    let master = keys.master(&["--retry-pause", "0.01"]);
    let to = format!("127.0.0.1:{}", master.port);
    let worker = format!("worker --master {to} --port 0 --ephemeral --allow-exec --secret-file {}", keys.path);
    let _worker = TestProcess::spawn(&mut command(words(&worker)));
    let fixture = |name: &str, rights: &str| {
        let line = format!("admin token --secret-file {} --subject {name} {rights}", keys.path);
        let token_file = Some(keys.file(name, succeeds(&mut command(words(&line))).trim()));
        PipelineClient { directory: tempfile::tempdir().unwrap(), to: to.clone(), token_file }
    };
    let [ana, bob] = ["ana", "bob"].map(|name| fixture(name, "--role user --method shell.run"));
    let of_ana = ana.submit("--batch b shell.run -- echo ana");
    for name in ["b", "ana__b", &of_ana] {
        bob.fails(&format!("submit --after {name} shell.run -- true"), "there is no such job or batch");
        fs::write(bob.path("jobs"), json!({"SERVICE": "shell", "AFTER": name}).to_string()).unwrap();
        bob.fails(
            "submit --file jobs",
            &format!("the job depends on `{name}`, which is not a job or batch on this master"),
        );
    }
    bob.node("each --batch b --detach echo ::: bob");
    assert_eq!(bob.node("submit --after b --wait shell.run -- cat after/b.stdout"), "bob\n");
    bob.node("each --batch b --update echo ::: new");
    assert_eq!(bob.node("submit --after-any b --wait shell.run -- cat after/b.stdout after/b.failed"), "new\n");
    bob.fails("batch rm ana__b", "no batch");
    bob.node("batch rm b");
    assert_eq!(ana.node("batch results b --wait"), "ana\n");

    let without_commands = fixture("eve", "--role client");
    without_commands.fails("batch rm ana__b", "does not allow `shell.run`");
    without_commands.fails(&format!("submit --after {of_ana} sleep"), "does not allow `shell.run`");
    without_commands
        .fails(r#"submit --after ana__b --wait sleep '{"ms":1}'"#, "may not read the outputs of `shell.run`");
}

#[test]
fn a_projects_pipeline_gives_the_shells_answer_whatever_was_fetched_or_edited() {
    let project = MergeProject::new();
    let first = "$0 each --project --batch one --update --detach 'cp {} {}.1; rm -f junk' ::: a b";
    let second = "$0 each --project --batch two --update --detach --after one 'cat ?.1 > {}' ::: sum";
    let third = "$0 submit --project --after two -- sh -c 'test ! -e junk && cat a.1 sum > all'";
    let run =
        |edit: &str| project.sh(0, &format!("({edit} && {first} && {second} && {third}) >../log 2>&1 && cat all"));
    assert_eq!(run("touch junk"), "1 1 2");
    assert_eq!(run("$0 batch results one && $0 batch results two && echo 5 > a"), "5 5 2");

    let refusal = project.sh(1, &format!("$0 batch results one; echo 6 > b; {second}"));
    assert_contains(&refusal, "batch `one` is outdated, because its input");
    let refusal = project.sh(1, &format!("{first}; $0 batch results one --wait; {third}"));
    assert_contains(&refusal, "batch `two` is outdated, because an earlier step");
    let edited = project.sh(0, "echo edited > a.1; $0 submit --project --after one -- cat a.1 b.1 2>../log");
    assert_eq!(edited, "edited 6");
}

#[test]
fn a_job_that_changes_its_dependencys_outputs_is_merged_before_that_dependency() {
    let project = MergeProject::new();
    let first = "$0 each --project --batch one --detach 'echo {} >> a; echo head > {}.csv; echo > {}.tmp' ::: x";
    let second = "$0 each -k --project --after one 'echo {} >> a; echo {} >> x.csv; rm x.tmp' ::: y z";
    project.sh(0, &format!("{first} && {second} && $0 batch results one && test ! -e x.tmp"));
    assert_eq!(project.sh(0, "sort a; cat x.csv"), "1 x y z head y z");
}
