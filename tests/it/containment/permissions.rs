//! Compares the permissions of outputs with those that the same command leaves in a terminal.
#![cfg(target_os = "linux")]

use crate::lab::LOCAL;
use crate::support::account::Account;

/// Creates the user's files in the current directory.
const FILES: &str = "mkdir -m 755 open; mkdir -m 700 closed; echo 1 | tee key text team closed/a open/a > /dev/null
    chmod 600 key; chmod 644 text closed/a open/a; chmod 660 team";

/// A command line, the inputs that it reads, and its output.
const CASES: [(&str, &str, &str); 13] = [
    ("gzip -k key", "key", "key.gz"),
    ("echo x > new", "key", "new"),
    ("umask 077; echo x > new", "key", "new"),
    ("echo x > new; chmod u+x new", "key", "new"),
    ("echo x > key", "text", "key"),
    ("echo x > team", "text", "team"),
    ("echo x > text; chmod 600 text", "key", "text"),
    ("sed -i s/1/2/ team", "team", "team"),
    ("chmod 640 key", "key", "key"),
    ("mkdir -m 700 made; echo x > made/a", "key", "made"),
    ("cp -r closed copy", "closed", "copy"),
    ("cp -r open copy", "open", "copy"),
    ("chmod 700 open; echo x > open/b", "open", "open/b"),
];

const LIST: &str = r"find . -mindepth 1 -printf '%m %p\n' | sort -k 2";

fn lab_with_umask(umask: &str) -> Account {
    let ana = Account::new();
    ana.ok(&format!("umask {umask}; node up {LOCAL}"));
    ana
}

fn assert_like_terminal(ana: &Account, umask: &str, entrance: impl Fn(&str, &str) -> String) {
    for (line, input, output) in CASES {
        let after = |command: &str| ana.ok(&format!("cd $(mktemp -dp .); {FILES}; umask {umask}; {command}; {LIST}"));
        let job = format!("{} '{line}; : {{}}' ::: 1 > /dev/null", entrance(input, output));
        assert_eq!(after(&job), after(&format!("sh -c '{line}'")), "umask {umask}; {job}");
    }
}

#[test]
fn named_outputs_have_the_permissions_of_a_terminal() {
    let named = |input: &str, output: &str| format!("node each --input {input} --output {output}");
    assert_like_terminal(&lab_with_umask("077"), "022", named);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn merged_and_shared_directories_have_the_permissions_of_a_terminal() {
    for (workers, users) in [("077", "002"), ("000", "027")] {
        let ana = lab_with_umask(workers);
        assert_like_terminal(&ana, users, |_, _| "node each --project".to_owned());
        assert_like_terminal(&ana, users, |_, _| "node each".to_owned());
    }
}

#[test]
fn files_that_are_fetched_early_or_late_stay_private() {
    let ana = lab_with_umask("022");
    let line = "mkdir -m 700 d; echo x | tee d/a key text; chmod 600 key; touch ready; until [ -e ~/go ]; do sleep 0.1; done; false";
    let job = ana.ok(&format!("umask 022; touch in; node submit --input in -- sh -c '{line}' | cut -d ' ' -f 1"));
    ana.until(&format!("node job show {job} --file ready"));
    let modes = |fetch: &str| {
        ana.ok(&format!("umask 022; {fetch} > /dev/null || true; cd out; stat -c %a d key text; rm -r ../out"))
    };
    assert_eq!(modes(&format!("node job show {job} --files --output-dir out")), "700\n600\n644");
    assert_eq!(modes(&format!("touch go; node job show --wait {job} --output-dir out")), "700\n600\n644");
}

#[test]
#[ignore = "needs setfacl and a disk with ACLs: .ci/run ignored"]
fn an_access_control_list_stays_on_a_replaced_file_and_never_turns_into_access_for_the_group() {
    let ana = lab_with_umask("022");
    let list = ana.ok("umask 022; echo 1 > out; chmod 600 out; setfacl -m u:4321:r out; getfacl -c out");
    assert_eq!(ana.ok("umask 022; node each --output {} 'echo 2 > {}' ::: out; getfacl -c out"), list);
    let line = "umask 077; echo 2 > {}; setfacl -m u:4321:r {}";
    assert_eq!(ana.ok(&format!("node each --output {{}} '{line}' ::: new; stat -c %a new")), "600");
}
