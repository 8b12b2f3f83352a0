//! Compares `each --project` and `submit --project` with the terminal, on a worker under another account that cannot see
//! the project, with and without namespaces.

use std::fs;

use crate::support::account::Account;
use crate::support::farm::TestMaster;
use crate::support::process::TestProcess;

/// Recreates the project, and changes to its subdirectory.
const PROJECT: &str = r#"cd; rm -rf 'my study' elsewhere; mkdir -p 'my study/scripts/lib' elsewhere; cd 'my study'
mkdir .git data results; printf '3\n1\n2\n' > data/a.csv; printf '9\n8\n' > 'data/b c.csv'; echo 7 > ../elsewhere/rate
ln -s ../data scripts/inputs; ln -s "$PWD/results" scripts/outputs; ln -s ~/elsewhere/rate rate
cd scripts; echo 'FACTOR = 2' > lib/model.py
cat > fit.py <<'END'
import pathlib, sys
from lib import model
root = pathlib.Path(__file__).resolve().parents[1]
source = pathlib.Path(sys.argv[1])
total = sum(map(int, source.read_text().split())) * model.FACTOR * int((root / "rate").read_text())
(root / "results" / source.stem).write_text(str(total))
END
"#;

/// The options of each case, and its command. `ROOT` stands for the project's absolute path.
const CASES: [(&str, &str); 7] = [
    ("", "python3 -B fit.py {}"),
    ("", "sort {} > outputs/$(wc -l < {}).sorted; ls inputs/"),
    ("", "gzip -n {}"),
    ("--dataset ../data", "sort {} > ../results/$(wc -l < {})"),
    ("--checkpoint state", "echo 7 > state; sort {} > {}.sorted"),
    ("", "cat ROOT/rate {} > ROOT/results/$(wc -l < {})"),
    ("", "basename \"$PWD\"; : {}"),
];

/// `prefix` comes before the worker's command.
fn compare(prefix: &str, has_own_path: bool) {
    let user = Account::unprivileged("laptop", 61041 + u32::from(has_own_path));
    let other = Account::unprivileged("lab-2", 61043 + u32::from(has_own_path));
    user.ok("node admin secret secret");
    let master = TestMaster::start(&["--secret-file", user.path("secret").to_str().unwrap()]);
    let address = master.address();
    fs::write(other.path("token"), user.ok("node admin token --secret-file secret --role worker")).unwrap();
    let worker = format!("{prefix} exec node worker --master {address} --token-file token --allow-exec --slots 2");
    let _worker = TestProcess::spawn(&mut other.shell(&worker));
    user.until(&format!("node submit --to {address} --secret-file secret --wait -- true"));
    let run = |script: &str| {
        fs::write(user.path("script"), script).unwrap();
        let files = "find .. -type f -exec md5sum {} + | sort; find .. -type l | sort";
        let variables = format!("NODE_TO={address} NODE_SECRET_FILE=~/secret");
        user.ok(&format!("{PROJECT}{variables} sh -e ~/script 2> ~/said || echo failed; {files}"))
    };
    for (options, line) in CASES {
        let names_root = line.contains("ROOT");
        let line = line.replace("ROOT", &format!("\"{}\"", user.path("my study").display()));
        let body = line.replace("{}", "\"$x\"");
        let expected = run(&format!("for x in ../data/*.csv; do {body}; done"));
        let submit = format!("node submit --project {options} -- sh -c '{}' sh \"$x\"", line.replace("{}", "\"$1\""));
        for script in [
            format!("node each -k --project {options} '{line}' ::: ../data/*.csv"),
            format!("for x in ../data/*.csv; do {submit}; done"),
        ] {
            let outcome = run(&script);
            let said = fs::read_to_string(user.path("said")).unwrap();
            if names_root && !has_own_path {
                assert!(outcome.starts_with("failed") && said.contains("Use a relative path"), "{script}: {said}");
            } else {
                assert_eq!(outcome, expected, "{script}: {said}");
                assert!(!said.contains("warning"), "{script}: {said}");
            }
        }
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn jobs_equal_the_terminal_at_the_projects_own_path() {
    compare("", true);
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn without_namespaces_jobs_equal_the_terminal_or_are_refused() {
    compare("export MUTIRAO_NO_OWN_PATH=1;", false);
}
