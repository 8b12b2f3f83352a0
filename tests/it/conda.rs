//! Tests `mutirao each --conda` on real workers, with the packages from `tests/fixtures/conda_channel.py`.
#![cfg(target_os = "linux")]

use std::collections::HashSet;
use std::io::Write;
use std::path::PathBuf;
use std::{env, fs};

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;
use crate::support::process::TestProcess;
use crate::support::wait::{GUEST_DEADLINE, wait_within};

/// A command that prints a value unique to each installation of the environment.
const STAMP: &str = "cat $CONDA_PREFIX/share/stamp";

/// Sets up an account with micromamba, the test channel, and an `env.yml` that lists `packages`.
fn set_up_conda(user: &Account, packages: &str) {
    let path = env::var_os("PATH").unwrap();
    let micromamba = env::split_paths(&path).map(|dir| dir.join("micromamba")).find(|file| file.exists());
    std::os::unix::fs::symlink(micromamba.expect("micromamba"), user.path("bin/micromamba")).unwrap();
    let channel =
        user.ok(concat!("python3 '", env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/conda_channel.py' channel"));
    let file = format!("channels: ['{channel}', nodefaults]\ndependencies: [{packages}]\nvariables:\n  MOOD: glad\n");
    fs::write(user.path("env.yml"), file).unwrap();
}

/// Runs `mutirao each --conda` and returns the jobs' output. The deadline is long enough for guests.
fn each(user: &Account, rest: &str) -> String {
    let mut client =
        TestProcess::spawn(&mut user.shell(&format!("node each -k --conda env.yml {rest} >.jobs 2>.said")));
    assert!(wait_within(GUEST_DEADLINE, rest, || client.ended()).success(), "{rest}: {}", user.ok("cat .said"));
    user.ok("cat .jobs")
}

/// Waits until the package `gate` blocks an installation, and returns the file that unblocks it.
fn gate_of(worker: &Account) -> PathBuf {
    wait_within(GUEST_DEADLINE, "an installation", || {
        let found = worker.ok("find ~ -path '*/env/waiting' || true");
        found.lines().next().map(|path| PathBuf::from(path).with_file_name("open"))
    })
}

fn installations(worker: &Account) -> String {
    worker.ok("grep -c 'installing an environment' .local/state/mutirao/lab/log")
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn a_sandboxed_neighbour_installs_once_does_its_share_and_gets_only_new_archives() {
    let ana = lab("alpha");
    let rui = invited(&ana, "--neighbour rui", &format!("{LOCAL} --name beta"));
    set_up_conda(&ana, "greet=1.0, shout, stamp");
    fs::write(ana.path("job"), "greet $(shout $1); cat $WORDS; echo").unwrap();
    ana.ok("micromamba create -qy -p ./by-hand -f env.yml");
    let local = ana.ok("micromamba run -p ./by-hand sh -c 'for name in a b c; do sh job $name; done'");
    assert!(local.starts_with("hello A from 1.0\nhello\n"), "{local}");
    let jobs = "--neighbours --input job 'sh job {}' ::: a b c";

    // While Ana's only slot is taken, all further jobs go to the neighbour.
    ana.ok("node submit --local --job-timeout 1h -- sh -c 'touch ~/busy; sleep 3600'");
    ana.until("test -e busy");
    assert_eq!(each(&ana, jobs), local);
    let write = "'(echo >$WORDS) 2>/dev/null || echo {} $MOOD $(ls -A)' ::: confined";
    assert_eq!(
        each(&ana, &format!("--neighbours --again --attempts 1 --env A=b --input job {write}")),
        "confined glad job"
    );
    assert_eq!(installations(&rui), "1");

    let fetched = || rui.ok("find . -path '*/datasets/*' -type f -size +90k -printf '%i %s\n' | sort");
    let before = fetched();
    assert_eq!(before.lines().count(), 2, "micromamba and the package `words`");
    ana.ok("sed -i s/greet=1.0/greet=2.0/ env.yml");
    assert_eq!(each(&ana, jobs), local.replace("1.0", "2.0"));
    assert_eq!(fetched(), before);
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn an_environment_outlasts_a_restart_but_not_a_change_and_has_nothing_of_the_owner() {
    let owner = Account::new();
    owner.ok("echo 'dry_run: true' >.condarc; echo 'def main(): print(0)' >shout.py");
    owner.ok(&format!("PYTHONPATH=~ node up {LOCAL}"));
    let ana = invited(&owner, "--client ana", "");
    set_up_conda(&ana, "greet, shout, stamp");
    assert_eq!(each(&ana, "--setup 'shout made >made' 'greet $(cat {})' ::: made"), "hello MADE from 2.0");
    assert!(!owner.path(".conda").exists());
    let first = each(&ana, &format!("'{STAMP} # {{}}' ::: 1"));

    owner.ok("node down; node up");
    let stamps = each(&ana, &format!("'{STAMP}; echo changed >$CONDA_PREFIX/share/stamp # {{}}' ::: 1 2"));
    assert!(stamps.starts_with(&first) && !stamps.contains("changed"), "{first}, then {stamps}");
    assert_eq!(HashSet::<_>::from_iter(stamps.lines()).len(), 2);

    ana.ok("sed -i 's/greet, shout/broken/' env.yml");
    ana.fails("node each --conda env.yml echo ::: 1", "no licence");
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn an_installation_continues_without_its_job_and_restarts_after_a_crash() {
    let ana = lab("alpha");
    set_up_conda(&ana, "gate");
    ana.ok("node each --detach --batch first --conda env.yml echo ::: 1");
    fs::remove_file(gate_of(&ana).with_file_name("waiting")).unwrap();
    ana.ok(&format!("kill -9 {}", ana.process("worker").unwrap()));
    let gate = gate_of(&ana);
    ana.ok("node batch cancel first; node submit --wait -- true");
    fs::write(gate, "").unwrap();
    assert_eq!(each(&ana, "echo ::: 2"), "2");
    assert_eq!(installations(&ana), "2");
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn an_environment_is_used_only_while_it_is_complete() {
    for confine in ["", "--confine"] {
        let ana = Account::new();
        ana.ok(&format!("node up {LOCAL} {confine}"));
        set_up_conda(&ana, "tuned");
        let job = "--again --input env.yml 'tuned | sed s,^${TMPDIR:-/tmp},{},' ::: own";
        assert_eq!(each(&ana, job), "own/user");
        ana.ok("find .local -path '*/env/bin/tuned' -delete");
        assert_eq!(each(&ana, job), "own/user");

        ana.ok("sed -i s/tuned/fetch/ env.yml");
        // Nothing listens on the client-side port of a connection.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let proxy = format!("--env http_proxy={}", client.local_addr().unwrap());
        ana.fails(&format!("node each --input env.yml --conda env.yml {proxy} echo ::: 1"), "fetch needs the network");
        assert_eq!(ana.ok("find .local -name .fetch-post-link.sh"), "");
    }
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn a_package_that_needs_the_network_is_installed_at_home_instead_of_a_sandbox() {
    let ana = lab("alpha");
    let rui = invited(&ana, "--neighbour rui", &format!("{LOCAL} --name beta"));
    set_up_conda(&ana, "fetch");
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let job = format!(
        "--neighbours --input env.yml --env http_proxy={} 'cat $CONDA_PREFIX/{{}}' ::: data",
        proxy.local_addr().unwrap()
    );
    std::thread::spawn(move || {
        let (mut client, _) = proxy.accept().unwrap();
        client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\ngenes").unwrap();
        std::io::copy(&mut client, &mut std::io::sink())
    });
    // The borrower's only slot stays taken until the neighbour has begun to install.
    let log = rui.path(".local/state/mutirao/lab/log");
    let wait =
        format!("touch ~/busy; until grep -q \"installing an environment\" {}; do sleep 0.1; done", log.display());
    ana.ok(&format!("node submit --local -- sh -c '{wait}'"));
    ana.until("test -e busy");
    assert_eq!(each(&ana, &job), "genes");
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn an_environment_shares_its_packages_with_the_next_unless_a_job_has_changed_them() {
    for confine in ["", "--confine"] {
        let ana = Account::new();
        ana.ok(&format!("node up {LOCAL} {confine}"));
        set_up_conda(&ana, "greet=1.0");
        let run = |line: &str| each(&ana, &format!("--again --input env.yml '{line} # {{}}' ::: 1"));
        let inode = run("stat -c %i $WORDS");
        ana.ok("sed -i s/greet=1.0/greet=2.0/ env.yml");
        assert_eq!(run("stat -c %i $WORDS; greet you"), format!("{inode}\nhello you from 2.0"));
        if confine.is_empty() {
            run("chmod 600 $WORDS");
            ana.ok("sed -i s/greet=2.0/greet=1.0/ env.yml");
            assert_eq!(run("stat -c %a $WORDS"), "644");
        }
        // Only the bundle's micromamba is large enough to be listed.
        ana.until("node doctor | grep 'caches .*worker .* of datasets and packed software'");
        let found = ana.ok("node doctor | grep caches");
        assert!(found.contains("you: ") && found.contains("this node: "), "{found}");
    }
}

#[test]
#[ignore = "needs micromamba: .ci/run conda-local"]
fn jobs_that_wait_for_an_installation_give_their_slots_to_others() {
    let ana = Account::new();
    ana.ok(&format!("node up {}", LOCAL.replace("--slots 1", "--slots 3")));
    set_up_conda(&ana, "gate");
    ana.ok("node each --detach --batch first --attempts 1 --conda env.yml echo ::: 1 2 3 4");
    let gate = gate_of(&ana);
    assert_eq!(ana.ok("node each -k echo ::: a b c d e"), "a\nb\nc\nd\ne");
    fs::write(gate, "").unwrap();
    assert_eq!(ana.ok("node batch results -k --wait first"), "1\n2\n3\n4");
    assert_eq!(installations(&ana), "1");
}
