//! `mutirao up`, `down`, `invite` and `join`, with real processes on loopback. `tests/root/joining.rs` uses several
//! machines.
#![cfg(target_os = "linux")]

use std::fs;

use crate::support::account::Account;
use crate::support::process::NodeProcess;
use crate::support::wait::wait_until;

pub(super) const LOCAL: &str = "--host 127.0.0.1 --port 0 --slots 1 --grace 1";

pub(super) fn lab(name: &str) -> Account {
    let account = Account::new();
    account.ok(&format!("node up {LOCAL} --name {name}"));
    account
}

pub(super) fn invited(by: &Account, invite: &str, options: &str) -> Account {
    let account = Account::new();
    account.ok(&format!("{} {options}", by.invite(invite)));
    account
}

#[test]
fn a_lab_keeps_its_jobs_through_new_options_crashes_and_down() {
    let ana = lab("alpha");
    let job = ana.ok("node submit -- echo kept | cut -d ' ' -f 1");
    let show = format!("node job show --wait {job}");
    assert!(ana.ok(&show).contains("kept"));

    let master = ana.process("master");
    assert!(ana.ok("node up --has fast").contains("--slots=1"));
    ana.fails("node up --slots 0", "--slots is 0");
    ana.ok("node submit --wait --needs fast -- true");
    assert_eq!(ana.process("master"), master, "its options have not changed");

    for name in ["up", "worker", "master"] {
        let before = ana.process(name).unwrap();
        ana.ok(&format!("kill -9 {before}"));
        wait_until(name, || ana.process(name).is_some_and(|now| now != before));
    }
    ana.until("node submit --wait -- true");

    ana.ok("node down");
    wait_until("the end", || ["up", "worker", "master"].iter().all(|name| ana.process(name).is_none()));
    ana.ok("node up --port 0");
    assert!(ana.ok(&show).contains("kept"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn up_and_down_change_only_their_own_line_of_the_crontab() {
    let ana = Account::new();
    fs::write(ana.path("crontab"), "0 3 * * * backup\n").unwrap();
    assert!(ana.ok(&format!("node up {LOCAL}; node up")).contains("reboots (a line in your crontab)"));
    let table = fs::read_to_string(ana.path("crontab")).unwrap();
    let [own, "0 3 * * * backup"] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };

    let all = ["up", "worker", "master"].map(|name| ana.process(name).unwrap()).join(" ");
    ana.ok(&format!("kill -9 {all}"));
    wait_until("the end", || ana.process("up").is_none());
    ana.ok(&format!("(env -i {}\n) >/dev/null 2>&1 &", own.strip_prefix("@reboot ").unwrap()));
    wait_until("the master", || ana.process("worker").is_some());
    ana.until("node submit --wait -- true");
    assert_eq!(ana.ok("node down > /dev/null; crontab -l"), "0 3 * * * backup");
}

#[test]
#[ignore = "needs Landlock: .ci/run ignored"]
fn sandboxing_is_promised_only_after_a_command_has_run_in_the_sandbox() {
    let alpha = lab("alpha");
    for line in ["node up", "node doctor || true"] {
        assert!(alpha.ok(line).contains("can run neighbours' commands in a sandbox"), "{line}");
    }
    let invitation = alpha.invite("--neighbour beta");
    let joined = Account::new().ok(&format!("MUTIRAO_LANDLOCK_ABI=0 {invitation} {LOCAL}"));
    assert!(joined.contains("with Landlock") && !joined.contains("only in a sandbox"), "{joined}");
    // The kernel supports sandboxing, but no command can get a home directory.
    let broken = "TMPDIR=/proc timeout 20 node";
    assert!(alpha.ok(&format!("{broken} doctor || true")).contains("a test command failed"));
    let node = NodeProcess::start(&[]);
    let master = node.address();
    alpha.fails(&format!("{broken} worker --master {master} --allow-exec --confine"), "a test command failed");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn workers_and_clients_join_once_need_no_options_and_are_revoked_by_name() {
    let alpha = lab("alpha");
    let line = alpha.invite("");
    let worker = Account::new();
    worker.ok(&format!("{line} --name second --has far; {line}; node member ls"));

    let laptop = invited(&alpha, "--client ana", "");
    assert_eq!(
        laptop.ok("node submit --wait --needs far -- sh -c 'echo $HOME/'"),
        worker.path("").display().to_string()
    );
    assert!(alpha.ok("node job ls").contains("ana"));
    let other = NodeProcess::start(&[]);
    laptop.ok(&format!("node status {0}; node job ls --to {0}; NODE_TO={0} node job ls", other.address()));

    alpha.ok("node admin revoke ana; node admin revoke second");
    laptop.fails("node job ls", "revoked");
    worker.fails("node up", "revoked");
    assert!(worker.ok(&alpha.invite("")).contains("as the worker second."));
    alpha.ok("node submit --wait --needs far -- true");
}

fn sweep(batch: &str, word: &str) -> String {
    format!("node each --batch {batch} --update 'echo {word}{{}}' ::: 1 2 2>&1")
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn members_have_their_own_batches_at_all_masters_and_change_others_only_on_purpose() {
    let alpha = lab("alpha");
    let ana = invited(&alpha, "--client ana", "");
    let bob = Account::new();
    bob.ok(&format!("USER=bob {} {LOCAL} --name beta", alpha.invite("--master")));
    let results = |person: &Account, batch: &str| person.ok(&format!("node batch results {batch} | xargs"));
    let merge = |person: &Account, batch: &str| {
        person
            .ok(&format!("node submit --batch all --update --wait --after {batch} -- cat after/{batch}.stdout | xargs"))
    };
    ana.ok(&sweep("sweep", "a"));
    bob.until("node job ls --local --batch ana__sweep");
    for line in ["batch results sweep", "batch cancel sweep", "batch rm sweep", "job ls --batch sweep"] {
        bob.fails(&format!("node {line}"), "use the name ana__sweep");
    }
    bob.ok(&sweep("sweep", "b"));
    ana.until("node batch ls | grep bob__sweep");
    assert_eq!([results(&ana, "sweep"), results(&bob, "sweep")], ["a1 a2", "b1 b2"]);
    assert_eq!([merge(&ana, "sweep"), merge(&bob, "sweep"), merge(&bob, "ana__sweep")], ["a1 a2", "b1 b2", "a1 a2"]);
    assert_eq!(bob.ok("node batch ls --owner ana | awk '/sweep/ {print $1, $NF}'"), "ana__sweep ana");
    assert!(!ana.ok("node job ls --owner bob").contains("echo a1"));

    bob.ok(&sweep("ana__sweep", "c"));
    assert_eq!([results(&ana, "sweep"), results(&bob, "sweep")], ["c1 c2", "b1 b2"]);
    assert!(ana.ok("node batch results sweep 2>&1").contains("several people: ana, bob"));

    bob.ok("node submit --batch late --delay 1h -- true");
    ana.until("node job ls --local --batch bob__late");
    ana.fails("node batch rm late", "use the name bob__late");
    ana.fails("node submit --after late -- true", "bob__late");
    ana.ok("node batch cancel bob__late");
    assert!(bob.ok("node why late").contains("ana cancelled it"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn members_share_a_key_only_for_the_same_work() {
    let alpha = lab("alpha");
    let [ana, bob] = ["--client ana", "--client bob"].map(|role| invited(&alpha, role, ""));
    let plain = "node submit --key plain system.echo 1 | cut -d ' ' -f 1";
    assert_eq!(ana.ok(plain), bob.ok(plain));
    bob.ok(r#"echo '{"SERVICE":"system.echo","PARAMS":2,"KEY":"plain"}' > jobs"#);
    bob.fails("node submit --file jobs", "a job of ana already has this key");
    let with_input = "pwd >own; node submit --wait --key input --input own -- cat own";
    assert_eq!(ana.ok(with_input), ana.ok(with_input));
    bob.fails(with_input, "already has this key");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn members_who_begin_one_name_at_once_get_separate_batches() {
    let alpha = lab("alpha");
    let people = ["ana", "bob", "eva"].map(|name| (name, invited(&alpha, &format!("--client {name}"), "")));
    std::thread::scope(|scope| {
        for (name, person) in &people {
            scope.spawn(move || person.ok(&sweep("sweep", name)));
        }
    });
    for (name, person) in &people {
        assert_eq!(person.ok("node batch results sweep | xargs"), format!("{name}1 {name}2"));
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_invitation_is_not_shown_to_a_master_of_another_lab() {
    let [alpha, beta] = ["alpha", "beta"].map(lab);
    let lines = [alpha.invite("--client ana"), beta.invite("")];
    let [(_, code), (impostor, _)] = lines.each_ref().map(|line| line.split_once('/').unwrap());
    let laptop = Account::new();
    laptop.fails(&format!("{impostor}/{code}"), "nothing was sent");
    beta.fails(&lines[0], "already a master of another lab");
    laptop.ok(&lines[0]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_invitation_connects_all_masters_of_two_labs_also_later_ones() {
    let master = |by, name| invited(by, "--master", &format!("{LOCAL} --name {name} --has {name}"));
    let alpha = lab("alpha");
    let beta = invited(&alpha, "--neighbour rui", &format!("{LOCAL} --name beta"));
    let gamma = master(&alpha, "gamma");
    let delta = master(&beta, "delta");
    for (from, to) in [(&gamma, "delta"), (&delta, "gamma")] {
        from.ok(&format!("node submit --wait --neighbours --needs {to} system.echo 1"));
    }
    // Any master can revoke the neighbour, not only the one that issued the invitation.
    gamma.ok("node admin revoke rui");
    beta.until("node doctor | grep revoked");
    delta.ok("node admin revoke alpha");
    beta.until("! node doctor | grep revoked");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn revoking_a_master_gives_everybody_else_a_new_secret() {
    let alpha = lab("alpha");
    let [beta, gamma] = ["beta", "gamma"].map(|name| invited(&alpha, "--master", &format!("{LOCAL} --name {name}")));
    let worker = invited(&gamma, "--trust", "--has far");
    let read = |account: &Account, file: &str| account.ok(&format!("cat .local/state/mutirao/lab/{file}"));
    let token = read(&worker, "token");
    alpha.until("node invite --list | grep worker");
    alpha.ok("node admin revoke gamma");
    wait_until("the new secret", || read(&beta, "secret") == read(&alpha, "secret") && read(&worker, "token") != token);
    wait_until("the end of gamma", || gamma.process("up").is_none());
    assert_ne!(read(&gamma, "secret"), read(&alpha, "secret"));
    for account in [&alpha, &beta, &worker] {
        account.until("node submit --wait --needs far -- true");
    }
    assert!(!alpha.ok("node tool send ELECT").contains("gamma"));
}
