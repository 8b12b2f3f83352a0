//! Tests how the client solves, caches and displays a conda environment, with real micromamba and a tiny channel.

use std::fs;
use std::process::Command;

use crate::support::farm::TestMaster;
use crate::support::process::{command, exits};

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn a_solved_list_is_kept_shown_and_compared_until_the_user_asks_for_another() {
    let master = TestMaster::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/conda_channel.py");
    let (channel, _) = exits(0, Command::new("python3").arg(script).arg(path("channel")));
    let configure = |more: &str| fs::write(path("rc.yml"), format!("channels:\n- {channel}{more}")).unwrap();
    let node = |line: &str| {
        let mut node = command(line.split(' '));
        node.envs(["HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"].map(|name| (name, path(name))));
        node.env("CONDARC", path("rc.yml")).env("NODE_TO", master.address()).current_dir(&home);
        node
    };
    let update =
        |more: &str| node(&format!("submit --inherit-env=false --batch b --update --conda env.yml {more}-- greet"));
    let says = |code, command: &mut Command, expected: &str| {
        let (out, err) = exits(code, command);
        assert!(err.contains(expected), "{err}");
        out
    };
    configure("pinned_packages: [greet=1.0]");
    fs::write(path("env.yml"), "dependencies: [greet]").unwrap();
    says(1, update("").env("PATH", "").env_remove("MAMBA_EXE"), "micromamba is needed");
    let accepted = says(0, &mut update(""), "1 new");
    let show = format!("job show {}", accepted.split(' ').next().unwrap());
    says(6, &mut node(&show), "packages: greet=1.0=0 words=1.0=0\n");

    configure("");
    says(0, update("").env("PATH", "").env_remove("MAMBA_EXE"), "1 kept");
    fs::remove_dir_all(path("XDG_CACHE_HOME")).unwrap();
    says(0, &mut update(""), "1 kept");
    says(0, &mut update("--solve-again "), "1 with changed conda packages");

    fs::write(path("env.yml"), "dependencies: [greet, words=7]").unwrap();
    says(1, &mut update(""), "words =7");
}
