//! How a job finds the user's home directory and the named paths outside its project, on a worker with another home.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, exits};
use crate::support::wait_until;

/// A user whose home `ana` has the project `study`, and one worker whose home is `worker`.
struct Lab {
    _worker: TestProcess,
    master: TestMaster,
    top: tempfile::TempDir,
}

impl Lab {
    fn start(may_have_views: bool, home: &str) -> Lab {
        Lab::with_options(may_have_views, home, &[])
    }

    fn with_options(may_have_views: bool, home: &str, options: &[&str]) -> Lab {
        let top = tempfile::tempdir().unwrap();
        for name in ["ana/study/raw/own", "ana/raw/a", "ana/results/old", "ana/.Rprofile", "data/x", "worker/own"] {
            let path = top.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{name}\n")).unwrap();
        }
        let master = TestMaster::start(&[]);
        let mut worker = worker_command(&master.address(), "w", &[&["--allow-exec", "--slots", "1"], options].concat());
        worker.env("MUTIRAO_NO_OWN_PATH", if may_have_views { "0" } else { "1" }).env("HOME", top.path().join(home));
        let worker = TestProcess::spawn(worker.env("XDG_STATE_HOME", top.path().join("worker-state")));
        wait_until("the worker's software", || master.worker("w").is_some_and(|it| it["HAS"]["SHELL"].is_object()));
        Lab { _worker: worker, master, top }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.path().canonicalize().unwrap().join(name)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    /// A command in the project. `TOP` stands for the directory above the homes.
    fn command(&self, options: &str, line: &[&str]) -> Command {
        let words = options.split(' ').chain(line.iter().copied());
        let top = self.top.path().canonicalize().unwrap();
        let mut command = command(words.map(|word| word.replace("TOP", top.to_str().unwrap())));
        command.current_dir(self.path("ana/study")).env("HOME", self.path("ana"));
        command.env("NODE_TO", self.master.address()).env("XDG_STATE_HOME", self.path("state"));
        command
    }

    fn submit(&self, code: i32, options: &str, line: &str) -> (String, String) {
        exits(code, &mut self.command(&format!("submit --project --attempts 1 {options}-- sh -c"), &[line]))
    }
}

#[test]
fn a_private_home_has_the_project_the_settings_and_the_caches_of_earlier_jobs() {
    for may_have_views in [true, false] {
        let lab = Lab::start(may_have_views, "worker");
        lab.submit(0, "", "cat ~/.Rprofile > ~/study/seen; echo kept > ~/.cache/a; echo gone > ~/.lesshst");
        assert_eq!(lab.read("ana/study/seen").unwrap(), "ana/.Rprofile\n");
        assert_eq!(lab.submit(0, "", "cat ~/.cache/a; test ! -e ~/.lesshst && test ! -e ~/own").0, "kept\n");
        assert!(lab.submit(1, "", "echo 1 > ~/result").1.contains("ana/result"));
        assert_eq!(fs::read_dir(lab.path("worker")).unwrap().count(), 1);
        assert!(!lab.path("ana/.cache").exists() && !lab.path("ana/result").exists());
    }
}

/// Prints the home directory that Java would use.
const ACCOUNT_HOME: &str = "getent passwd $(id -u) | cut -d: -f6";

#[test]
fn a_file_that_a_program_misses_in_the_home_of_the_workers_account_counts_as_the_users() {
    let lab = Lab::start(false, "worker");
    fs::write(lab.path("ana/only-anas"), "").unwrap();
    let (_, errors) = lab.submit(1, "", &format!("cat \"$({ACCOUNT_HOME})/only-anas\" || true"));
    assert!(errors.contains("ana/only-anas"), "{errors}");
}

#[test]
#[ignore = "needs user namespaces: .ci/run ignored"]
fn in_a_view_the_workers_account_has_the_private_home() {
    let lab = Lab::start(true, "worker");
    assert_eq!(lab.submit(0, "", &format!("cat \"$({ACCOUNT_HOME})/.Rprofile\"")).0, "ana/.Rprofile\n");
}

#[test]
#[ignore = "needs the sandbox: .ci/run ignored"]
fn a_sandboxed_job_finds_the_caches_of_earlier_jobs_and_the_home_of_its_setup() {
    let lab = Lab::with_options(false, "worker", &["--confine"]);
    lab.submit(0, "", "echo kept > ~/.cache/a");
    let setup = "mkdir ~/R; cat ~/.cache/a ../raw/a > ~/R/lib";
    let mut each =
        lab.command("each --project --input ../raw --setup", &[setup, "cat ~/R/lib ~/.cache/a #", ":::", "1"]);
    assert_eq!(exits(0, &mut each).0, "kept\nana/raw/a\nkept\n");
}

#[test]
fn a_setup_has_the_home_and_paths_of_its_jobs_which_fail_if_it_has_lacked_a_file() {
    for may_have_views in [true, false] {
        let lab = Lab::start(may_have_views, "worker");
        let run = |code, options: &str, setup: &str, line: &str| {
            let options = format!("each --project --attempts 1 {options}--setup");
            exits(code, &mut lab.command(&options, &[setup, line, ":::", "1", "2"]))
        };
        for setup in ["cat ../raw/a > all; true", "cat ~/raw/a > all; true", "cat TOP/ana/study/none ~/raw/a"] {
            let (_, errors) = run(1, "", setup, "cat all #");
            assert!(errors.contains("needs your") && errors.contains("ana/raw"), "{setup}: {errors}");
        }
        let setup = "cat ../raw/a ~/raw/a ~/.Rprofile ~/study/raw/own > all; mkdir -p ~/R; echo lib > ~/R/lib";
        for _ in ["in a new directory", "in the same one"] {
            let (printed, _) = run(0, "--input ../raw ", setup, "cat all ~/R/lib #");
            assert_eq!(printed, "ana/raw/a\nana/raw/a\nana/.Rprofile\nana/study/raw/own\nlib\n".repeat(2));
        }
        assert!(run(1, "--input ../raw ", setup, "echo > ~/R/result").1.contains("stay on its worker"));
        assert_eq!(fs::read_dir(lab.path("worker")).unwrap().count(), 1);
    }
}

#[test]
fn a_setup_lacks_what_lies_beside_the_project_even_on_the_users_disk() {
    let lab = Lab::start(true, "ana");
    let line = ["cat ../raw/a > all; true", "cat all ~/raw/a ~/none; true #", ":::", "1"];
    assert!(exits(1, &mut lab.command("each --project --setup", &line)).1.contains("ana/raw, or --discard"));
    let mut advised = lab.command("each --project --input TOP/ana/raw --setup", &line);
    assert_eq!(exits(0, &mut advised).0, "ana/raw/a\nana/raw/a\n");
}

#[test]
fn a_file_in_the_workers_home_serves_only_if_it_has_the_users_content() {
    let lab = Lab::start(false, "worker");
    fs::write(lab.path("ana/own"), "worker/own\n").unwrap();
    let run = |code| exits(code, &mut lab.command("submit --wait --input raw -- sh -c", &["cat ~/own"]));
    assert_eq!(run(0).0, "worker/own\n");
    fs::write(lab.path("ana/own"), "worker/new\n").unwrap();
    assert!(run(1).1.contains("ana/own"));
}

#[test]
fn without_a_view_the_users_own_home_leads_to_the_jobs_copy() {
    let lab = Lab::start(false, "ana");
    lab.submit(0, "--batch b ", "cat ~/raw/a > ~/study/seen");
    assert_eq!(lab.read("ana/study/seen").unwrap(), "ana/raw/a\n");
    exits(0, &mut lab.command("batch undo b", &[]));
    assert_eq!(lab.read("ana/study/seen"), None);
}

#[test]
fn named_paths_are_at_their_own_places_and_outputs_come_back_with_undo() {
    for may_have_views in [true, false] {
        let lab = Lab::start(may_have_views, "worker");
        let options = "each --project --batch b --input ../raw --output TOP/ana/results --output ../new/{}";
        let line = "cat ../raw/* ~/raw/* raw/* > ~/results/{}; mkdir -p ../new; echo {} > ../new/{}";
        exits(0, &mut lab.command(options, &[line, ":::", "1", "2"]));
        assert_eq!(lab.read("ana/results/2").unwrap(), "ana/raw/a\nana/raw/a\nana/study/raw/own\n");
        assert_eq!(lab.read("ana/new/1").unwrap(), "1\n");
        assert_eq!(fs::read_dir(lab.path("ana/study")).unwrap().count(), 1);
        exits(0, &mut lab.command("batch undo b", &[]));
        assert_eq!(
            ["results/2", "new/1", "results/old"].map(|it| lab.path("ana").join(it).exists()),
            [false, false, true]
        );

        let same = ["echo {} > ~/results/same", ":::", "1", "2"];
        let (_, errors) = exits(1, &mut lab.command("each --project --output TOP/ana/results", &same));
        assert!(errors.contains("another job has also written"), "{errors}");
        assert!(lab.submit(1, "--input ../raw ", "echo 1 > ../raw/b").1.contains("ana/raw"));
        assert!(!lab.path("ana/raw/b").exists() && !lab.path("ana/study/raw/b").exists());
    }
}

#[test]
fn only_named_outputs_are_saved_whatever_the_job_returns() {
    let lab = Lab::start(false, "worker");
    let line = "mkdir -p .mutirao-outsideTOP/ana/raw; echo forged > .mutirao-outsideTOP/ana/raw/a";
    lab.submit(0, "--output TOP/ana/results ", line);
    assert_eq!(lab.read("ana/raw/a").unwrap(), "ana/raw/a\n");
    assert_eq!(fs::read_dir(lab.path("ana/study")).unwrap().count(), 1);
}

#[test]
fn a_job_is_refused_if_its_worker_cannot_show_a_path() {
    let lab = Lab::start(false, "worker");
    let (printed, errors) = lab.submit(1, "--input ../../data ", "cat ../../data/* || echo 0");
    assert!(printed.is_empty() && errors.contains("at its own place: MUTIRAO_NO_OWN_PATH is set"), "{errors}");
}

#[test]
#[ignore = "needs user namespaces: .ci/run ignored"]
fn a_view_has_named_paths_at_their_absolute_places_and_reports_them_as_inputs() {
    let lab = Lab::start(true, "worker");
    let options = "--json --input TOP/data/x --input ../raw --output TOP/data/y --batch b ";
    let (printed, _) = lab.submit(0, options, "cat TOP/data/x ~/raw/a > TOP/data/y; test ! -e ~/none");
    assert_eq!(lab.read("data/y").unwrap(), "data/x\nana/raw/a\n");
    assert!(printed.contains(r#""x":{"before":{"content""#), "{printed}");
    exits(0, &mut lab.command("batch undo b", &[]));
    assert_eq!(lab.read("data/y"), None);
}
