//! Runs command lines with GNU parallel and with `mutirao each`, and compares exit codes, output and files.
//! In each line, `P` stands for either program with `-k`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::process::Command;

use crate::batch::{CliFixture, assert_contains};

const FILES: [(&str, &str); 5] = [
    ("a.txt", "2\n1\n"),
    ("b c.txt", "4\n\n3\n"),
    ("list", "a.txt\nb c.txt\n"),
    ("commands", "echo 1\n\necho 2 | tr 2 3\n"),
    ("table", "x\ty\n 1 \t2\n3\n4\t5\t6\n7\t\n"),
];

const EQUAL: &str = r#"P sort -k 1 -o {.}.sorted {} ::: *.txt
P -j 4 wc -l {} '>' {#}.count < list
P du -h ::: a.txt
P echo -j 2 --dry-run ::: a
P sort -k 1 < list
P gzip -n -k ::: a.txt; gzip -d < a.txt.gz; rm a.txt.gz
P gzip -k ::: a.txt; rm a.txt.gz
P 'echo {}' --fast ::: a
P '(echo {}; echo oh >&2) &> log' ::: a
P 'echo {} {1..3}' ::: a
P '[[ {} == a* ]] && echo -e "x\ty"' ::: a.txt
P 'diff <(sort {}) {} | wc -l' ::: a.txt
P ::: 'source /dev/null; echo ${BASH_VERSION:+bash}'
P 'echo {} > out$PARALLEL_SEQ' ::: a b c
P ls ::: -a -r
P ::: 'echo a' 'echo b'
P ::: echo 'ls -d' ::: a.txt list
P < commands
P :::: commands
P echo {2} {1} ::: x y :::: list
P -a list -a 'b c.txt' echo ::: z
P -r echo x :::: 'b c.txt'
seq 2 | P echo :::: - ::::+ list
P -0 -a <(printf 'a\nb\0c\0') echo x
P echo ::: x y ::: a b c :::+ 1 2
P --link echo ::: a b c ::: 1 2
P --colsep '\t' printf %s, {3} {2} {-1} {} < table
P -C ' +' printf %s, ::: 'a  b' ' c d '
P --header : --colsep '\t' echo {y} {x} :::: table
P --header : printf %s, {x} < table
P --header : echo {b} {a.} ::: a 1.c 2.c ::: b 3
seq 5 | P -N2 echo {#} {2} {1} {}
seq 3 | P -n 2 echo a{}b
seq 2 | P -N0 echo hello
P -N2 echo ::: a b c ::: 1
P --tag 'printf "a\n\n%s"' ::: 'a b' ::: 1 2
P --tag seq ::: 20000
P --tag --dry-run gzip -9 ::: *.txt
P -j+0 --eta --bar --will-cite echo ::: a b
P -P 50% --timeout 600 echo ::: a b
P -j -1 --retries 3 'echo >> {}; test $(wc -l < {}) = 3' ::: tries
P -j1 --halt now,fail=1 exit ::: 0 3"#;

/// Command lines on which the two programs differ, each with part of the message that explains the difference.
const DIFFERENT: &[(&str, &str)] = &[
    ("P echo {.} ::: .rc", ".profile"),
    ("touch 1..3; P echo ::: 1..3", "./1..3"),
    (r#"P 'sh -c "printf %s, {}"' ::: 'a b'"#, "second shell"),
    ("P 'echo {} old' --dry-run ::: a", "into the quotes"),
    ("P echo ::: -k", "put -- before the command"),
    ("P echo x < 'b c.txt'", "blank lines"),
    (r#"P echo x ::: "$(cat list)""#, "line breaks"),
    ("P --results out echo ::: a; ls out", "DIR/JOB_ID/stdout"),
    ("P echo {%} ::: a", r"write \{%}"),
    ("P echo {} {2} ::: a", r"write \{2}"),
    ("P 'echo $PARALLEL_JOBSLOT' ::: a", "{#} is unique"),
    ("P echo ::: 0.1..0.5", "`seq`"),
    ("P -N2 echo {}.out ::: a b", "use {1}, {2}"),
    ("P --pipe wc -l < list", "`split`"),
];

#[derive(Debug, PartialEq)]
struct CommandEffects {
    code: Option<i32>,
    printed: String,
    /// The resulting files with their contents. `None` for a directory.
    files: BTreeMap<OsString, Option<String>>,
}

/// Runs a command line in a new directory, and returns its effects and its stderr.
fn run(fixture: &CliFixture, program: &str, line: &str) -> (CommandEffects, String) {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in FILES {
        fs::write(directory.path().join(name), text).unwrap();
    }
    let node = fixture.command(&["each"]);
    let output = Command::new("bash")
        .args(["-c", &format!(r#"P() {{ {program} -k "$@"; }}; {line}"#)])
        .arg(crate::support::process::PROGRAM)
        .envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .env("PARALLEL_HOME", fixture.directory.path())
        .current_dir(&directory)
        .output()
        .unwrap();
    let entries = fs::read_dir(&directory).unwrap().map(Result::unwrap);
    let files = entries.map(|entry| (entry.file_name(), fs::read_to_string(entry.path()).ok())).collect();
    let effect =
        CommandEffects { code: output.status.code(), printed: String::from_utf8(output.stdout).unwrap(), files };
    (effect, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
#[ignore = "needs GNU parallel: .ci/run parallel"]
fn everyday_lines_do_the_same_or_say_why_not() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    for line in EQUAL.lines() {
        let (ours, output) = run(&fixture, r#""$0" each"#, line);
        assert_eq!(ours, run(&fixture, "parallel", line).0, "{line}: {output}");
        assert!(!output.contains("warning") && !output.contains("--input"), "{line}: {output}");
    }
    for &(line, message) in DIFFERENT {
        let (ours, output) = run(&fixture, r#""$0" each"#, line);
        assert_ne!(ours, run(&fixture, "parallel", line).0, "{line}");
        assert_contains(&output, message);
    }
}
