//! Compares `mutirao each` with a bash loop. Either the results are equal, or `mutirao each` suggests an option that
//! makes them equal.

use std::fs;

use crate::support::account::Account;
use crate::support::farm::TestMaster;
use crate::support::process::TestProcess;

/// A script that recreates the test project in the current directory. `$1` is a version number that goes into its
/// files.
const PROJECT: &str = r#"find . -mindepth 1 -delete
mkdir lib data
printf 'b,%s\na,10\nB,2\n' "$1" > a.csv; printf 'z,5\ny,%s\n' "$1" > 'b c.csv'; echo "a,$1" > data/key
echo "FACTOR = $1" > model.py; echo "NAME = 'lib$1'" > lib/names.py; echo "LIMIT=$1" > vars
printf 'import os, sys\nimport model\nprint(sys.argv[1], model.FACTOR * int(os.environ.get("SEED", 1)))\n' > fit.py
printf '#!/bin/sh\nmkdir -p "${RUN:-out}"; wc -l < "$1" > "${RUN:-out}/$1.n"\n' > count.sh; chmod +x count.sh
"#;

/// Each case has the shell commands typed beforehand, the command itself, and the cause that a message must mention,
/// unless the cause is the directory.
const CASES: [(&str, &str, &str); 25] = [
    ("", "echo hello {}", ""),
    ("", "wc -l {}", ""),
    ("", "sort -t, -k2n {} > {}.sorted", ""),
    ("", "gzip -nk {}", ""),
    ("", "gzip -n {}", ""),
    ("", "sed -i s/,/:/ {}", ""),
    ("", "awk -F, '{ sum += $2 } END { print sum }' {}", ""),
    ("", "mkdir -p parts && split -l 1 {} parts/{}.", ""),
    ("", "cat data/* {} 2>/dev/null | md5sum", ""),
    ("", "grep -c a {}", ""),
    ("", "./count.sh {}", ""),
    ("", "python3 -B fit.py {}", ""),
    ("", "source vars; head -n $LIMIT {}", ""),
    ("", "diff <(sort {}) {} | wc -l", ""),
    ("export OUT=run7", "mkdir -p ./$OUT && cp {} ./$OUT/", "$OUT"),
    ("export N=1", "head -n ${N:-2} {}", "$N"),
    ("export N=4", "echo $((N * 2)) {}", "$N"),
    ("export RUN=second", "./count.sh {}", "$RUN"),
    ("export SEED=3", "python3 -B fit.py {}", "$SEED"),
    ("export PYTHONPATH=lib", "python3 -Bc 'import names; print(names.NAME)' {}", "$PYTHONPATH"),
    ("export TZ=JST-9", "date -d @0 +%H; : {}", "$TZ"),
    ("first() { head -n 1 \"$1\"; }; export -f first", "first {} | rev", "`first`"),
    (". ~/venv/bin/activate", "python3 -c 'import sys; print(sys.prefix == sys.base_prefix)' {}", "venv"),
    (". ~/venv/bin/activate", "cut -d, -f1 {}", ""),
    ("export PATH=~/tools:$PATH LOADEDMODULES=tools/2", "tac {}", "module"),
];

const FIXES: [&str; 2] = ["--inherit-env", "--project"];

/// Compares all cases with a bash loop. `mount` changes what the worker sees of `~/work/project`.
fn compare(mount: &str, is_shared: bool) {
    let master = TestMaster::start(&[]);
    let address = master.address();
    let user = Account::new();
    fs::write(user.path("fill"), PROJECT).unwrap();
    user.ok("mkdir -p work/project stale tools; python3 -m venv --without-pip venv; ln -s /usr/bin/rev tools/tac");
    let worker =
        format!("exec unshare -mu sh -ec '{mount}; exec node worker --master {address} --allow-exec --slots 2'");
    let _worker = TestProcess::spawn(&mut user.shell(&worker));
    let run = |script: String| {
        fs::write(user.path("script"), script).unwrap();
        let outcome = user.ok(&format!(
            "cd stale; sh ~/fill 1; cd ../work/project; sh ~/fill 2
            NODE_TO={address} SHELL=/bin/bash bash ~/script 2> ~/said || echo failed
            find . -type f -exec md5sum {{}} + | sort"
        ));
        (outcome, fs::read_to_string(user.path("said")).unwrap())
    };
    for (before, line, cause) in CASES {
        let body = line.replace("{}", "\"$x\"");
        let (expected, _) = run(format!("{before}\nfor x in *.csv; do ({body}) || code=1; done; exit $code"));
        fs::write(user.path("line"), line).unwrap();
        let mut options = String::new();
        let mut messages = String::new();
        loop {
            let (found, output) = run(format!("{before}\nnode each -k {options} \"$(cat ~/line)\" ::: *.csv"));
            let is_advised = |fix: &str| output.contains(fix) && (fix != "--project" || output.contains("directory"));
            let fix = FIXES.iter().find(|fix| is_advised(fix) && !options.contains(*fix));
            // A stale copy on the worker may cause a warning even if the result happens to be the same.
            if found == expected && (is_shared || fix.is_none()) {
                assert!(!output.contains("warning"), "{options} {line}: {output}");
                break;
            }
            let fix = fix.unwrap_or_else(|| panic!("{options} {line}:\n{found}\nexpected:\n{expected}\n{output}"));
            options += &format!(" {fix}");
            messages += &output;
        }
        // --project brings the active environment along.
        assert!(messages.contains(cause) || cause == "venv" && options == " --project", "{line}: {messages}");
        assert_eq!(messages.contains("directory"), options.contains("--project"), "{line}: {messages}");
        assert!(!is_shared || !options.contains("--project"), "{line}: {messages}");
        if mount.contains("stale") && line.contains("fit.py") {
            let named = Vec::from_iter(messages.lines().filter(|it| it.contains("your version of"))).concat();
            assert!(named.contains("model.py") && named.contains("b c.csv") && !named.contains("fit.py"), "{messages}");
        }
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn on_one_machine() {
    compare(":", true);
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn with_a_shared_directory() {
    compare("hostname other; mount --bind work work", true);
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn with_a_stale_copy() {
    compare("hostname other; mount --bind stale work/project", false);
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn without_a_shared_disk() {
    compare("hostname other; mount -t tmpfs none work", false);
}
