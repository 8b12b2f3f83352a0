//! `mutirao invite --ssh`, with a script in place of `ssh`. `.ci/run ssh` uses a real server and several machines.
#![cfg(target_os = "linux")]

use serde_json::Value;

use crate::lab::lab;
use crate::support::account::Account;

/// Runs the command in the home directory that `hosts/HOST` links to, after a greeting such as startup files print.
const SSH: &str = r#"#!/bin/sh
[ "$1" != -G ] || exit 0
while [ "$1" != -- ]; do shift; done
cd -P "$HOME/hosts/$2" 2>/dev/null || { echo "ssh: Could not resolve hostname $2" >&2; exit 255; }
printf Welcome
exec env HOME="$PWD" TMPDIR="$PWD" PATH="$PWD/bin:/usr/bin:/bin" NODE_NAME="$2" $3"#;

fn write_script(account: &Account, path: &str, text: &str) {
    account.ok(&format!("mkdir -p $(dirname {path}); rm -f {path}; cat >{path} <<'END'\n{text}\nEND\nchmod +x {path}"));
}

fn connect(master: &Account, name: &str, host: &Account) {
    write_script(master, "bin/ssh", SSH);
    master.ok(&format!("mkdir -p hosts; ln -s '{}' hosts/{name}", host.path("").display()));
}

fn files(account: &Account) -> String {
    account.ok("find . | sort")
}

#[test]
fn a_host_joins_although_others_fail_and_those_stay_as_they_were() {
    let alpha = lab("alpha");
    let [pc, mac] = [Account::new(), Account::new()];
    connect(&alpha, "pc", &pc);
    connect(&alpha, "mac", &mac);
    write_script(&mac, "bin/uname", "#!/bin/sh\necho Darwin arm64");
    let before = files(&mac);

    let printed = alpha.ok("node invite --json --ssh gone mac pc pc || echo $?");
    let (json, "1") = printed.split_once('\n').unwrap() else { panic!("{printed}") };
    let json: Value = serde_json::from_str(json).unwrap();
    let [gone, other, joined] = &json["HOSTS"].as_array().unwrap()[..] else { panic!("{json}") };
    assert!(gone["ERROR"].as_str().unwrap().contains("Could not resolve hostname gone"), "{gone}");
    let advice = format!("Darwin arm64. Install mutirao-{}-aarch64-apple-darwin.tar.gz", env!("CARGO_PKG_VERSION"));
    let error = other["ERROR"].as_str().unwrap();
    assert!(error.contains(&advice) && error.ends_with("Nothing was changed"), "{other}");
    assert_eq!([&joined["STATUS"], &joined["NAME"]], ["JOINED", "pc"], "{joined}");
    assert_eq!(files(&mac), before);
    assert!(!files(&pc).contains("mutirao-ssh"));
    alpha.ok("node member ls | grep -w pc; ! grep invitation- .local/state/mutirao/lab/invitations.json");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn confine_is_set_on_new_running_and_stopped_hosts_and_never_unset() {
    let alpha = lab("alpha");
    let pc = Account::new();
    connect(&alpha, "pc", &pc);
    if !alpha.ok("node up").contains("can run neighbours' commands in a sandbox") {
        let before = files(&pc);
        alpha.fails("node invite --ssh pc --confine", "cannot sandbox commands");
        return assert_eq!(files(&pc), before);
    }
    let wait_for_sandbox = || {
        pc.ok("node up --has pc");
        alpha.until("test $(node submit --wait --needs pc -- printenv JOB_CONFINED) = 1");
    };
    let printed = alpha.ok("node invite --ssh pc --confine");
    assert!(printed.contains("runs in a sandbox") && !printed.contains("any command"), "{printed}");
    alpha.ok("node invite --ssh pc");
    wait_for_sandbox();
    for before in ["node up --confine=false", "node up --confine=false; node down"] {
        pc.ok(before);
        assert!(alpha.ok("node invite --ssh pc --confine").contains("runs in a sandbox"));
        wait_for_sandbox();
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_member_is_upgraded_unless_it_is_newer_or_belongs_to_a_package_or_another_lab() {
    let alpha = lab("alpha");
    let beta = lab("beta");
    let pc = Account::new();
    connect(&alpha, "pc", &pc);
    connect(&alpha, "beta", &beta);
    let program = ".local/bin/mutirao";
    let install = |version: &str| write_script(&pc, program, &format!("#!/bin/sh\necho mutirao {version}"));
    alpha.ok("node invite --ssh pc");
    let worker = pc.process("worker");
    assert!(alpha.ok("node invite --ssh pc").starts_with("pc: the worker pc is up to date"));
    assert_eq!(pc.process("worker"), worker);

    pc.ok("node down");
    install("10.0.0");
    assert!(alpha.ok("node invite --ssh pc").contains("keeps its newer version 10.0.0"));
    install("0.4.0");
    pc.ok(r#"echo '"mutirao 0.4.0" = ["mutirao"]' >.local/.crates.toml"#);
    alpha.fails("node invite --ssh pc", "upgrade it with cargo");
    pc.ok(&format!("grep -q 0.4.0 {program}"));
    install(env!("CARGO_PKG_VERSION"));
    assert!(alpha.ok("node invite --ssh pc").starts_with("pc: the worker pc is up to date"));
    pc.ok("rm .local/.crates.toml");
    // This directory shows that the machine exports its home directory to another.
    pc.ok("cd .local/state/mutirao; mkdir lab-other; cp lab/machine.json lab-other");
    let printed = alpha.ok("node invite --ssh pc");
    assert!(printed.contains("upgraded the worker pc") && printed.contains("stays down"), "{printed}");
    assert_eq!(pc.ok(&format!("{program} --version")), concat!("mutirao ", env!("CARGO_PKG_VERSION")));
    assert_eq!(pc.process("up"), None);
    assert!(files(&pc).contains(".mutirao-old-"));
    alpha.fails("node invite --ssh beta", "a master of another lab");
}
