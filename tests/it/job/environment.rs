//! A command's environment: its shell, its variables, and the absence of a terminal.

use std::fs;
use std::process::Command;

use crate::batch::{CliFixture, assert_contains};
use crate::support::farm::worker_command;
use crate::support::process::TestProcess;
use crate::support::terminal::Terminal;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_knows_its_directory_and_gets_as_many_threads_as_it_states_slots() {
    let fixture = CliFixture::new(&[]);
    let mut worker = worker_command(&fixture.master.address(), "w", &["--allow-exec", "--slots", "2"]);
    worker.env("MKL_NUM_THREADS", "9").env_remove("OMP_NUM_THREADS").env_remove("BLIS_NUM_THREADS");
    let _worker = TestProcess::spawn(&mut worker);
    for (options, expected) in [
        ("", "9\n"),
        ("--slots 1", "1 1 9\n"),
        ("--slots 1 --batch b --memory 64M", "1 1 9\n"),
        ("--slots 2", "2 2 9\n"),
        ("--slots 2 --env OMP_NUM_THREADS=5", "5 5 9\n"),
    ] {
        let line = format!(
            "submit --wait {options} --shell bash -- 'echo $OMP_NUM_THREADS $BLIS_NUM_THREADS $MKL_NUM_THREADS'"
        );
        assert_eq!(fixture.node(&line), expected, "{options}");
    }
    assert_eq!(fixture.node(r#"submit --wait shell '{"command":["printenv","PWD"],"dir":"/usr/"}'"#), "/usr\n");
}

#[test]
fn a_script_finds_an_input_at_its_path_or_the_user_learns_where_it_is() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fs::create_dir(fixture.directory.path().join("runs")).unwrap();
    fs::write(fixture.directory.path().join("runs/a.csv"), "7\n").unwrap();
    let run = |code, input: &str, script: &str| {
        fs::write(fixture.directory.path().join("job.sh"), script).unwrap();
        fixture.exits(code, &format!("submit --wait --input job.sh --input {input} -- sh job.sh a"), "")
    };
    for script in ["cat runs/*.csv | sort", "# Reads runs/a.csv\ncat $1.csv"] {
        let (printed, output) = run(0, "runs/a.csv", script);
        assert!(printed == "7\n" && !output.contains("--input"), "{script}: {output}");
    }
    // Only the observer fails a pipeline that hides the error.
    let hidden = i32::from(cfg!(target_os = "linux"));
    for (code, script) in [(hidden, "cat runs/$1.csv | sort"), (1, "cat $(echo ru)ns/a.csv")] {
        assert_contains(&run(code, "runs/a.csv", script).1, "--input runs");
        assert_eq!(run(0, "runs", script).0, "7\n");
    }
}

#[test]
fn an_assignment_before_the_program_sets_its_variable() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    assert_eq!(fixture.node("submit --wait -- X=1 'Y=a b' printenv X Y"), "1\na b\n");
}

#[test]
fn an_input_is_where_the_command_looks_for_it() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fs::create_dir(fixture.directory.path().join("runs")).unwrap();
    fs::write(fixture.directory.path().join("runs/a.csv"), "7\n").unwrap();
    for path in ["runs/a.csv", "a.csv"] {
        assert_eq!(fixture.node(&format!("submit --wait --input runs/a.csv -- cat {path}")), "7\n");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn inputs_without_a_command_are_commands() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    for line in ["each -k", "each -k {}"] {
        assert_eq!(fixture.exits(0, line, "echo {1..3} {}\necho a/b | tr / -\n").0, "1 2 3 {}\na-b\n");
    }
    std::os::unix::fs::symlink("/bin/sh", fixture.directory.path().join("a; false")).unwrap();
    fixture.exits(0, "each {}", "./a; false");
}

#[test]
fn a_job_cannot_prompt_on_its_workers_terminal_and_its_error_is_shown_as_text() {
    let fixture = CliFixture::new(&[]);
    let _worker = Terminal::start(&worker_command(&fixture.master.address(), "w", &["--allow-exec"]), 80, 24);
    fixture.node(r#"submit --key k -- sh -c 'printf "one\ntwo\033[2J"; read answer < /dev/tty'"#);
    let mut shown = Terminal::start(&fixture.command(&["job", "show", "--key", "k", "--wait"]), 120, 24);
    assert_eq!(shown.wait().code(), Some(1));
    let text = shown.screen().rows().join("\n");
    assert_contains(&text, r"one two\u001b[2J sh:");
    assert_contains(&text, "failed: exit status");
    assert_contains(&fixture.exits(1, "job show --key k", "").0, r#""STDOUT":"one\ntwo"#);
}

#[test]
#[cfg(target_env = "gnu")]
fn a_worker_that_the_dynamic_loader_has_started_runs_commands() {
    let fixture = CliFixture::new(&[]);
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let loader = maps.split_whitespace().find(|word| word.contains("/ld-")).unwrap();
    let worker = ["worker", "--master", &fixture.master.address(), "--port=0", "--ephemeral", "--allow-exec"];
    let _worker = TestProcess::spawn(Command::new(loader).arg(env!("CARGO_BIN_EXE_mutirao")).args(worker));
    assert_eq!(fixture.node("submit --wait=60 -- echo hello"), "hello\n");
}

#[test]
fn a_terminal_shows_statuses_as_words() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    for line in
        ["each --batch b exit ::: 0 1", "job ls", "job ls --summary", "batch show b", "why b", "history --kind job"]
    {
        let mut shown = Terminal::start(&fixture.command(&Vec::from_iter(line.split(' '))), 200, 24);
        shown.wait();
        let text = shown.screen().rows().join("\n");
        assert!(text.contains("succeeded") && text.contains("failed") && !text.contains("OK"), "{line}: {text}");
    }
}
