//! Tests that the jobs of a project get Git's answers as in the terminal, and never reach the user's repositories.

use crate::batch::assert_contains;
use crate::each_merge::MergeProject;

/// Makes the repository `../origin`, with a tag and the submodule `sub`.
const ORIGIN: &str = "cd ..; for it in library origin; do
    git init -q $it; echo 1 > $it/a; git -C $it add a; git -C $it commit -qm $it; done
    cd origin; git submodule -q add ../library sub; git commit -qm sub; git tag -am v1 v1";

const ASK: &str = "git describe --always --dirty; git status -s; git log --all --format=%s; git submodule status";

fn sh(project: &MergeProject, code: i32, script: &str) -> String {
    let settings = "[user]\nname = Ana\nemail = ana@example.org\n[protocol \"file\"]\nallow = always";
    let file = project.fixture.directory.path().join("gitconfig");
    if !file.exists() {
        std::fs::write(&file, settings).unwrap();
    }
    project.sh(code, &format!("export GIT_CONFIG_GLOBAL={file:?}; set -e; {script}"))
}

/// `layout` starts beside `origin`, and changes to a work tree that has the file `a`.
fn check(layout: &str) {
    let project = MergeProject::new();
    let script = format!(
        r#"{ORIGIN}; cd ..; top=$PWD; {layout}; echo 2 > a
        state() {{ find $top/origin $top/p $top/store* -type f -exec cksum {{}} + 2>/dev/null | sort; }}
        ({ASK}) > $top/expected; state > $top/before
        $0 submit --project -- sh -c '{ASK}' > $top/found; diff $top/expected $top/found
        $0 each --project ::: 'git worktree repair; git worktree remove --force other; git checkout -qf --detach
            git submodule -q foreach git checkout -qb job; git branch job; git config job.was here' && exit 1
        state | grep -v mutirao-conflicts | diff $top/before -"#
    );
    assert_contains(&sh(&project, 0, &script), "changes to .git are never merged");
}

#[test]
fn a_linked_worktree_and_its_submodule_are_like_a_clone() {
    check("git -C origin worktree add -q ../p; cd p; git submodule -q update --init");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn every_other_layout_is_like_a_clone() {
    for layout in [
        "cd origin; git worktree add -q ../p/other",
        "cd origin/sub",
        "git clone -q --separate-git-dir store origin p; cd p; git submodule -q update --init",
        "git clone -q origin p; cd p; git config core.worktree $PWD",
        "git clone -q --recurse-submodules origin p; cd p; mv .git .store; ln -s .store .git",
        "git clone -q --bare origin store; git -C store worktree add -q ../p; cd p",
        "git clone -q --shared origin store; git clone -q --shared store p; cd p",
        "git clone -q origin p; mv p/.git store; cd p; export GIT_DIR=$top/store GIT_WORK_TREE=$PWD",
    ] {
        println!("{layout}");
        check(layout);
    }
}

#[test]
fn an_update_sees_a_commit_in_a_worktree_but_not_the_caches_of_git() {
    let project = MergeProject::new();
    let job = "cd $(git rev-parse --git-common-dir); mkdir -p lfs/objects; echo {} > lfs/objects/{}; cd - >/dev/null";
    let update = format!("$0 each --project --batch b --update '{job}; git log -1 --format=%s > {{}}.out' ::: 1");
    sh(&project, 0, &format!("{ORIGIN}; git worktree add -q ../p; cd ../p; {update}"));
    let cached = format!("cd ../p; mkdir ../origin/.git/lfs; touch a ../origin/.git/lfs/x; git status; {update}");
    assert_contains(&sh(&project, 0, &cached), "1 kept, 0 to run");
    sh(&project, 0, &format!("cd ../p; git commit -q --allow-empty -m next; {update}; grep next 1.out"));
}

#[test]
fn a_job_does_not_find_a_repository_above_its_project() {
    let project = MergeProject::new();
    let script = format!("{ORIGIN}; mkdir part; cd part; $0 each --project=. 'git branch' ::: job");
    assert_contains(&sh(&project, 1, &script), "not a git repository");
}
