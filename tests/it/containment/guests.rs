//! Tests of saving the files of jobs that ran at a neighbour.

use std::fs;

use crate::batch::{CliFixture, assert_contains};
use crate::each_merge::MergeProject;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, succeeds};

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_neighbour_widens_no_permissions_and_its_unexpected_changes_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", dir.path().display());
    let secret = format!("--secret-file={}", path("secret"));
    succeeds(&mut command(["admin", "secret", &path("secret")]));
    let token = succeeds(&mut command(["admin", "token", &secret, "--role=neighbour", "--method=shell.run"]));
    fs::write(path("token"), token).unwrap();
    let lender = TestMaster::start(&[&secret]);
    let worker = TestProcess::spawn(&mut worker_command(&lender.address(), "lent", &["--allow-exec", &secret]));
    let home = CliFixture::new(&["--neighbour", &format!("{},token-file={}", lender.address(), path("token"))]);
    let project = MergeProject::with_worker(worker, home);

    let script =
        "echo job | tee $1 Makefile .envrc new; chmod 777 b; chmod +x $1; rm d/c; mkdir .vscode; touch .vscode/tasks";
    project
        .sh(0, &format!("echo '{script}' > run; touch Makefile; chmod 600 b; chmod 644 a; echo !/b > .mutiraoignore"));
    let output = project.sh(0, "$M --neighbours --batch x 'sh run {}' ::: a");
    let warning = r#"warning: jobs that ran at a neighbour changed "Makefile", "b", "d/c", and created the hidden files ".envrc", ".vscode". "#;
    assert_contains(&output, warning);
    assert_contains(&output, r#"more people access to "b""#);
    assert_eq!(project.sh(0, "ls -l a b | cut -c-10"), "-rwxr-xr-x -rwx------");

    let ordinary =
        project.sh(0, "rm .envrc; for n in 1 2; do $M --neighbours 'date +%N > $(echo out).{}' ::: a b; done");
    assert!(!ordinary.contains("warning"), "{ordinary}");
    let saved = project.sh(0, "$0 submit --neighbours --output-dir . -- sh -c 'echo job | tee run .profile'");
    assert_contains(&saved, r#"changed "run", and created the hidden files ".profile""#);
}
