//! What a command finds around it: its shell, its variables, and no terminal.

use std::fs;
use std::process::Command;

use crate::batch::{Desk, has};
use crate::support::farm::worker_command;
use crate::support::process::Process;
use crate::support::terminal::Terminal;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_knows_its_directory_and_gets_as_many_threads_as_it_states_slots() {
    let desk = Desk::new(&[]);
    let mut worker = worker_command(&desk.master.address(), "w", &["--allow-exec", "--slots", "2"]);
    worker.env("MKL_NUM_THREADS", "9").env_remove("OMP_NUM_THREADS").env_remove("BLIS_NUM_THREADS");
    let _worker = Process::spawn(&mut worker);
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
        assert_eq!(desk.node(&line), expected, "{options}");
    }
    assert_eq!(desk.node(r#"submit --wait shell '{"command":["printenv","PWD"],"dir":"/usr/"}'"#), "/usr\n");
}

#[test]
fn a_script_finds_an_input_at_its_path_or_the_user_learns_where_it_is() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    fs::create_dir(desk.directory.path().join("runs")).unwrap();
    fs::write(desk.directory.path().join("runs/a.csv"), "7\n").unwrap();
    let run = |code, input: &str, script: &str| {
        fs::write(desk.directory.path().join("job.sh"), script).unwrap();
        desk.exits(code, &format!("submit --wait --input job.sh --input {input} -- sh job.sh a"), "")
    };
    for script in ["cat runs/*.csv | sort", "# Reads runs/a.csv\ncat $1.csv"] {
        let (printed, said) = run(0, "runs/a.csv", script);
        assert!(printed == "7\n" && !said.contains("--input"), "{script}: {said}");
    }
    for (code, script) in [(0, "cat runs/$1.csv | sort"), (1, "cat $(echo ru)ns/a.csv")] {
        has(&run(code, "runs/a.csv", script).1, "as a.csv; to keep the path, send its directory with `--input runs`");
        assert_eq!(run(0, "runs", script).0, "7\n");
    }
}

#[test]
fn an_input_is_where_the_command_looks_for_it_and_a_forgotten_one_is_named() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    fs::create_dir(desk.directory.path().join("runs")).unwrap();
    fs::write(desk.directory.path().join("runs/a.csv"), "7\n").unwrap();
    desk.touch("other");
    for path in ["runs/a.csv", "a.csv"] {
        assert_eq!(desk.node(&format!("submit --wait --input runs/a.csv -- cat {path}")), "7\n");
    }
    for line in ["submit --wait --input other -- cat runs/a.csv", "each --batch b --input other cat ::: runs/a.csv"] {
        has(&desk.exits(1, line, "").1, "`--input runs/a.csv` sends it along");
    }
    has(&desk.node("why b"), "command: cat runs/a.csv last error: cat: runs/a.csv: ");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn inputs_without_a_command_are_commands() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    for line in ["each -k --shell bash", "each -k --shell bash {}"] {
        assert_eq!(desk.exits(0, line, "echo {1..3} {}\necho a/b | tr / -\n").0, "1 2 3 {}\na-b\n");
    }
    has(&desk.exits(0, "each", "echo {1..3}").1, "--shell bash");
    std::os::unix::fs::symlink("/bin/sh", desk.directory.path().join("a; false")).unwrap();
    desk.exits(0, "each {}", "./a; false");
}

#[test]
fn a_job_cannot_ask_at_the_terminal_of_its_worker_and_its_complaint_is_shown_as_text() {
    let desk = Desk::new(&[]);
    let _worker = Terminal::start(&worker_command(&desk.master.address(), "w", &["--allow-exec"]), 80, 24);
    desk.node(r#"submit --key k -- sh -c 'printf "one\ntwo\033[2J"; read answer < /dev/tty'"#);
    let mut shown = Terminal::start(&desk.command(&["job", "show", "--key", "k", "--wait"]), 120, 24);
    assert_eq!(shown.wait().code(), Some(1));
    let text = shown.screen().rows().join("\n");
    has(&text, r"one two\u001b[2J sh:");
    has(&text, "NOK: exit status");
    has(&desk.exits(1, "job show --key k", "").0, r#""STDOUT":"one\ntwo"#);
}

#[test]
#[cfg(target_env = "gnu")]
fn a_worker_that_the_dynamic_loader_has_started_runs_commands() {
    let desk = Desk::new(&[]);
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let loader = maps.split_whitespace().find(|word| word.contains("/ld-")).unwrap();
    let worker = ["worker", "--master", &desk.master.address(), "--port=0", "--ephemeral", "--allow-exec"];
    let _worker = Process::spawn(Command::new(loader).arg(env!("CARGO_BIN_EXE_mutirao")).args(worker));
    assert_eq!(desk.node("submit --wait=60 -- echo hello"), "hello\n");
}
