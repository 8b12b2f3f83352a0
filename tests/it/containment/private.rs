//! Tests that a private file reaches a neighbour only if it is named, even with `--neighbours`.

use std::fs;

use tempfile::TempDir;

use crate::batch::{CliFixture, assert_contains};
use crate::each_merge::MergeProject;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, succeeds};

/// A project whose master has no worker, and a neighbour that has one. Jobs there have `PLACE=away`.
struct BorrowingProject {
    project: MergeProject,
    _lender: TestMaster,
    _credentials: TempDir,
}

impl BorrowingProject {
    fn new() -> BorrowingProject {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let secret = format!("--secret-file={}", path("secret"));
        succeeds(&mut command(["admin", "secret", &path("secret")]));
        let token = succeeds(&mut command(["admin", "token", &secret, "--role=neighbour", "--method=shell.run"]));
        fs::write(path("token"), token).unwrap();
        let lender = TestMaster::start(&[&secret]);
        let worker = TestProcess::spawn(
            worker_command(&lender.address(), "lent", &["--allow-exec", &secret]).env("PLACE", "away"),
        );
        let neighbour = format!("{},token-file={}", lender.address(), path("token"));
        let home = CliFixture::new(&["--neighbour", &neighbour]);
        BorrowingProject { project: MergeProject::with_worker(worker, home), _lender: lender, _credentials: dir }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn without_a_worker_in_the_lab_a_run_with_a_private_file_is_refused() {
    let BorrowingProject { project, .. } = &BorrowingProject::new();
    let each = "$0 each --neighbours --input . 'echo at $PLACE # {}' ::: 1";
    project.sh(0, "echo '*.csv' > .gitignore; echo 1 | tee ignored.csv .hidden");
    assert_contains(&project.sh(0, each), "at away");

    for (plant, reason) in [
        ("$0 admin backup d/x; chmod 644 d/x", r#""d/x" is a backup"#),
        ("$0 admin secret d/x; chmod 644 d/x", r#""d/x" may hold credentials"#),
        ("echo 1 > d/x; chmod 644 a b; chmod 600 d/x", r#""d/x" is less readable"#),
    ] {
        project.sh(0, &format!("rm -f d/x; {plant}"));
        assert_contains(&project.sh(1, each), reason);
    }
    for run in [
        "$0 each --neighbours --project true ::: 1",
        "$0 each --neighbours --dataset d true ::: 1",
        "echo d | $0 each --neighbours --input {} true",
        "$0 submit --neighbours --input d -- true",
        r#"echo '{"SERVICE":"shell","PARAMS":{"command":["true"]}}' | $0 submit --neighbours --input d --file -"#,
    ] {
        assert_contains(&project.sh(1, run), "has no worker. Add the line /d/x to \".mutiraoignore\"");
    }
    for named in [each.replace("--input", "--input d/x --input"), format!("echo '!/d/x' > .mutiraoignore; {each}")] {
        assert_contains(&project.sh(0, &named), "at away");
    }

    let output = project.sh(1, "$M --neighbours ::: 'echo !.env > .mutiraoignore' 'rm .mutiraoignore'");
    assert_contains(&output, "decides what neighbours get");
    project.sh(1, "$0 submit --neighbours --output-dir . -- sh -c 'echo !.env > .mutiraoignore'");
    assert_eq!(project.sh(0, "cat .mutiraoignore"), "!/d/x");
}

#[test]
fn jobs_with_a_private_file_stay_in_the_lab_and_the_user_is_told_once() {
    let project = MergeProject::new();
    let kept = |batch: &str| {
        let records = project.sh(0, &format!("$0 job ls --batch {batch} --json"));
        records.matches(r#""LAB_ONLY":true"#).count()
    };
    // This job waits until the worker has joined.
    project.sh(0, "$0 submit --wait -- true; mkdir e f; echo 1 | tee e/.env f/.env");
    let output = project.sh(0, "printf 'd\\ne\\nf\\n' | $0 each --neighbours --batch own --input {} true");
    assert_eq!((output.matches("stay in this lab").count(), kept("own")), (1, 2), "{output}");
    assert!(!project.sh(0, "$0 each --input . true ::: 1").contains("stay in this lab"));

    project.sh(1, "$0 each --neighbours --batch again --input d 'test -e e # {}' ::: 1");
    assert_eq!(kept("again"), 0);
    assert_contains(&project.sh(0, "$0 batch retry again --input e"), r#""e/.env" may hold credentials"#);
    assert_eq!(kept("again"), 1);

    // A change of permissions is no change to `--update`, which keeps the waiting job.
    let update = "$0 each --neighbours --batch later --update --detach --needs absent --input d true ::: 1";
    project.sh(0, &format!("touch d/other; chmod 644 d/*; {update}"));
    assert_eq!(kept("later"), 0);
    project.sh(0, &format!("chmod 600 d/c; {update}"));
    assert_eq!(kept("later"), 1);
}

#[test]
#[cfg(target_os = "linux")]
fn a_real_invitation_is_recognised() {
    let alpha = crate::support::account::Account::new();
    alpha.ok(&format!("node up {} --name alpha", crate::lab::LOCAL));
    let said =
        alpha.ok("mkdir d; node invite > d/notes; chmod 644 d/notes; node each --neighbours --input d true ::: 1 2>&1");
    assert_contains(&said, "holds an invitation");
}
