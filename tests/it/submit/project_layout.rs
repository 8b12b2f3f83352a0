//! How real workers run a command whose `PARAMS` have a `project`, with and without its own path.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, exits};
use crate::support::wait_until;

/// A master with one worker, and the project `my study` with the file `data.txt`.
struct ProjectLab {
    _worker: TestProcess,
    master: TestMaster,
    top: tempfile::TempDir,
}

impl ProjectLab {
    fn start(has_own_path: bool, options: &[&str]) -> ProjectLab {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("my study")).unwrap();
        fs::write(top.path().join("my study/data.txt"), "data\n").unwrap();
        let master = TestMaster::start(&[]);
        let mut worker = worker_command(&master.address(), "w", &[&["--allow-exec", "--slots", "1"], options].concat());
        let worker = TestProcess::spawn(worker.env("MUTIRAO_NO_OWN_PATH", if has_own_path { "0" } else { "1" }));
        wait_until("the worker's software", || master.worker("w").is_some_and(|it| it["HAS"]["SHELL"].is_object()));
        ProjectLab { _worker: worker, master, top }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.path().canonicalize().unwrap().join(name)
    }

    /// Submits the project as if it were at `root`, from its directory `scripts`. The outputs are saved in `out`.
    fn submit(&self, root: &Path, mut params: Value) -> Command {
        params["project"]["root"] = root.to_str().into();
        params["project"]["dir"] = "scripts".into();
        let mut submit = command(["submit", "shell.run", &params.to_string(), "--attempts", "1", "--input", "."]);
        // The commands write beside their projects, which are not where the client is.
        submit.args(["--discard", "/", "--output-dir"]).arg(self.path("out")).current_dir(self.path("my study"));
        submit.env("NODE_TO", self.master.address()).env("XDG_STATE_HOME", self.path("state"));
        submit
    }

    fn output(&self, name: &str) -> String {
        fs::read_to_string(self.path("out").join(name)).unwrap()
    }

    fn doctor(&self) -> String {
        String::from_utf8(command(["doctor", "--json", &self.master.address()]).output().unwrap().stdout).unwrap()
    }
}

const LAYOUT: &str = r#"test "$PWD" = "$JOB_PROJECT/scripts" && test "$FILES" -ef .. && test -z "$INPUT$(cat)" &&
    cat ../data.txt > copy && echo "$JOB_PROJECT" > "$JOB_PROJECT/root" && echo beside > ../../beside"#;

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn without_its_own_path_a_job_gets_the_same_layout_or_waits() {
    for (is_on, options) in [(false, &[][..]), (true, &["--confine"])] {
        let lab = ProjectLab::start(is_on, options);
        let root = lab.path("my study");
        let line = if is_on { LAYOUT.rsplit_once("&&").unwrap().0 } else { LAYOUT };
        let (_, errors) = exits(0, &mut lab.submit(&root, json!({ "line": line })));
        assert_eq!(errors.contains("lead to the real project"), !is_on, "{errors}");
        assert_eq!(lab.output("scripts/copy"), "data\n");
        assert!(lab.output("root").ends_with("/files\n"));
        let needy = json!({"line": "true", "project": {"root": root, "needs_own_path": true}});
        let why = lab.master.ask(&json!({"TASK": "WHY", "JOB_ID": lab.master.submit("shell", needy)})).to_string();
        assert!(why.contains("required resources: a worker that can show the project at its own path"), "{why}");
        assert!(why.contains("use relative paths"), "{why}");
        assert!(lab.doctor().contains("cannot use absolute paths into their project on w."));
    }
}

#[test]
#[ignore = "needs user namespaces: .ci/run ignored"]
fn a_job_sees_its_copy_at_the_projects_path_whether_or_not_the_worker_has_that() {
    let lab = ProjectLab::start(true, &[]);
    assert!(lab.doctor().contains("see their project at its own path on w"));
    for root in [lab.path("my study"), lab.path("missing"), lab.path("a/b/c"), "/no such home/ana/study".into()] {
        let line = format!("{LAYOUT} && test \"$(pwd -P)\" = \"$PWD\" && test -d '{}'", lab.path("my study").display());
        exits(0, &mut lab.submit(&root, json!({"line": line, "project": {"needs_own_path": true}})));
        assert_eq!(lab.output("root").trim_end(), root.as_os_str());
        assert!(!root.join("root").exists());
        // Where the real parent exists with the project, the job writes to it as it would in a terminal.
        let beside = if root.exists() { "beside" } else { "out/.mutirao-parent/beside" };
        fs::remove_file(lab.path(beside)).unwrap();
    }
}

#[test]
#[ignore = "needs user namespaces: .ci/run ignored"]
fn a_project_that_would_hide_the_workers_state_gets_the_plain_layout() {
    let lab = ProjectLab::start(true, &[]);
    let root = std::env::temp_dir();
    exits(0, &mut lab.submit(&root, json!({ "line": LAYOUT })));
    assert!(lab.output("root").ends_with("/files\n"));
    let (_, errors) = exits(1, &mut lab.submit(&root, json!({"line": "true", "project": {"needs_own_path": true}})));
    assert!(errors.contains("which the worker needs"), "{errors}");
}

#[test]
fn a_setup_and_a_dataset_in_place_are_where_the_terminal_has_them() {
    for has_own_path in [true, false] {
        let lab = ProjectLab::start(has_own_path, &[]);
        let root = lab.path("real");
        fs::create_dir_all(root.join("raw/big")).unwrap();
        fs::write(root.join("raw/big/table"), "table\n").unwrap();
        let mut submit = lab.submit(&root, json!({"line": "cat built ../raw/big/table \"$SETUP_DIR/built\" > all"}));
        submit.args(["--setup", "cat ../data.txt ../raw/big/table > built", "--dataset"]).arg(root.join("raw/big"));
        exits(0, &mut submit);
        assert_eq!(lab.output("scripts/all"), "data\ntable\ntable\ndata\ntable\n");
        assert_eq!(crate::support::files::files(&lab.path("out")).len(), 1);
        assert!(!lab.path("out/raw").exists() && root.join("raw/big/table").exists());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_projects_environment_leads_to_the_jobs_software_and_is_no_output() {
    for has_own_path in [true, false] {
        let lab = ProjectLab::start(has_own_path, &[]);
        exits(0, Command::new("python3").args(["-m", "venv"]).arg(lab.path("venv")));
        let line = "../envs/main/bin/python -c 'import os, sys; print(os.path.samefile(sys.prefix, os.getenv(\"VIRTUAL_ENV\")))' > same";
        let mut submit =
            lab.submit(&lab.path("my study"), json!({"line": line, "project": {"environment": "envs/main"}}));
        exits(0, submit.arg("--software").arg(lab.path("venv")));
        assert_eq!(lab.output("scripts/same"), "True\n");
        assert!(!lab.path("out/envs").exists());
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_resident_process_sees_each_jobs_copy_at_one_path() {
    // It prints its process id, the project's path, and the data as seen through both.
    let serve = r#"while read -r line; do
        dir=${line#*'"DIR":"'}; cd "${dir%%'"'*}" || exit
        text=$(printf '%-255s' "$$ $JOB_PROJECT $(cat ../data.txt "$JOB_PROJECT/data.txt" | xargs)")
        printf 'O\377\0\0\0\0\0\0\0%sA\0\0\0\0\0\0\0\0' "$text"
    done"#;
    for (has_own_path, options) in [(true, &[][..]), (false, &[]), (false, &["--confine"])] {
        let lab = ProjectLab::start(has_own_path, options);
        for (root, has_outputs) in [(lab.path("my study"), false), (lab.path("missing/study"), true)] {
            let resident = json!({"key": "k", "request": "", "has_inputs": true, "has_outputs": has_outputs});
            let params = json!({"line": serve, "setup": {"command": ["true"], "run": "r"}, "resident": resident});
            let [first, second] = ["one", "two"].map(|data| {
                fs::write(lab.path("my study/data.txt"), data.to_owned() + "\n").unwrap();
                let (printed, _) = exits(0, &mut lab.submit(&root, params.clone()));
                assert!(printed.contains(&format!(" {data} {data} ")), "{printed}");
                assert_eq!(printed.contains(root.to_str().unwrap()), has_own_path, "{printed}");
                printed.replace(&format!(" {data} {data} "), "")
            });
            // A sandboxed process that may write outputs serves only one job.
            assert_eq!(first == second, options.is_empty() || !has_outputs, "{first} {second}");
        }
    }
}
