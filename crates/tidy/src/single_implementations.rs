//! Prevents duplicate implementations of file stamps, syncs, atomic file replacement and shell parsing.
//!
//! Each rule searches for the code that a duplicate would most likely contain.

use crate::{SourceFile, assert_rule_holds, has_word};

/// The code that may read file times without a `FileStamp`: a path prefix, and a substring of the line.
const MAY_READ_FILE_TIMES: &[(&str, &str)] = &[
    ("crates/os/src/stamp.rs", ""),
    // These uses compute a file's age, rather than detect changes to it.
    ("", ".elapsed()"),
    ("crates/client/src/engine/record.rs", "duration_since(written)"),
    ("crates/lab/src/home.rs", "let written"),
    ("crates/store/src/files.rs", "let written"),
    ("crates/store/src/in_use_mark.rs", "let written"),
    ("crates/store/src/state_dir.rs", ""),
    // A listing's version includes the creation time and is sent to other nodes, so it cannot be a file stamp.
    ("crates/store/src/files.rs", "metadata.created()"),
    // This reads the time from a tar header, not from the file system.
    ("crates/files/src/sets/unpack.rs", "header.mtime()"),
];

/// The code that may rename a temporary file.
const MAY_RENAME: &[(&str, &str)] = &[
    ("crates/os/src/replacement.rs", ""),
    // This module swaps a user's file with its new version, and keeps the old one.
    ("crates/client/src/user_files/mod.rs", ""),
    // This module creates a key, and must never replace one.
    ("crates/proxy/src/sticky.rs", ""),
];

/// The code that may handle shell quotes and operators.
const MAY_PARSE_SHELL: &[(&str, &str)] = &[
    ("crates/primitives/src/shell/", ""),
    // The options of `sbatch` are not a command, and an unclosed quote in them is an error.
    ("crates/slurm/src/options.rs", "shlex"),
    // This lists the characters allowed in an HTTP token, not shell operators.
    ("crates/http-framing/src/lib.rs", ""),
];

/// Reports each non-test line that matches `suspect` and is not in `allowed`, recommending `advice` instead.
fn reimplementations(
    source: &SourceFile,
    suspect: fn(&str) -> bool,
    allowed: &[(&str, &str)],
    advice: &str,
) -> Vec<String> {
    if source.is_test_module() || source.is_under("tidy") {
        return Vec::new();
    }
    let is_allowed =
        |line: &str| allowed.iter().any(|(path, part)| source.path.starts_with(path) && line.contains(part));
    let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
    let found = lines.filter(|line| !line.starts_with("//") && suspect(line) && !is_allowed(line));
    found.map(|line| format!("use {advice} instead of `{line}`")).collect()
}

fn no_custom_stamps(source: &SourceFile) -> Vec<String> {
    let reads_time = |line: &str| [".modified()", ".mtime()", ".ctime()"].iter().any(|call| line.contains(call));
    reimplementations(source, reads_time, MAY_READ_FILE_TIMES, "`mutirao_os::FileStamp`")
}

#[test]
fn only_the_stamp_tells_whether_a_file_has_changed() {
    let file = "crates/lab/src/a.rs";
    let bad = [(file, "(file.modified().ok()?, file.len())"), (file, "found.ctime() == before")];
    let good = [(file, "file.modified()?.elapsed()"), (file, "stamp.modified"), ("crates/os/src/stamp.rs", bad[1].1)];
    assert_rule_holds(no_custom_stamps, &["src", "crates"], &bad, &good);
}

fn no_custom_syncs(source: &SourceFile) -> Vec<String> {
    let syncs = |line: &str| has_word(line, "sync_all") || has_word(line, "sync_data");
    reimplementations(source, syncs, &[("crates/os/src/directories.rs", "")], "`mutirao_os::sync_file`")
}

#[test]
fn only_one_module_syncs_files() {
    let file = "crates/lab/src/a.rs";
    assert_rule_holds(no_custom_syncs, &["src", "crates"], &[(file, "file.sync_all()")], &[(file, "sync_file(&file)")]);
}

fn no_custom_replacement(source: &SourceFile) -> Vec<String> {
    let replaces = |line: &str| {
        let is_temporary = ["temporary", "temp", "tmp", "draft", "hidden", "part"].iter().any(|it| has_word(line, it));
        // Other methods named `persist`, which retry a transfer, take a closure.
        let persists = line.contains(".persist(") && !line.contains('|') && !line.contains("CommitMode");
        persists || line.contains("fs::rename(") && is_temporary
    };
    reimplementations(source, replaces, MAY_RENAME, "`mutirao_os::CommitMode`")
}

#[test]
fn only_one_module_replaces_files() {
    let file = "crates/lab/src/a.rs";
    let bad = [(file, "fs::rename(&temporary, path)?;"), (file, "file.persist(&path)?;")];
    let good = [(file, "fs::rename(&path, aside)?;"), (file, "CommitMode::DURABLE.persist(part, path)?;")];
    assert_rule_holds(no_custom_replacement, &["src", "crates"], &bad, &good);
}

fn no_custom_shell_parsing(source: &SourceFile) -> Vec<String> {
    let analyses = |line: &str| {
        // A list of separators is a literal with these operators and without spaces.
        let lists_operators = |text: &str| !text.contains(' ') && ['|', '&', '`'].iter().all(|it| text.contains(*it));
        has_word(line, "shlex") || line.contains(r#""'\''""#) || line.split('"').any(lists_operators)
    };
    reimplementations(source, analyses, MAY_PARSE_SHELL, "`mutirao_wire::shell`")
}

#[test]
fn only_one_module_splits_and_quotes_shell_text() {
    let file = "crates/client/src/a.rs";
    let bad = [
        (file, r#"letter.is_whitespace() || ";|&()`".contains(letter)"#),
        (file, r#"word.replace('\'', r"'\''")"#),
        (file, "shlex::split(line)"),
    ];
    let good = [(file, "shell::words(arguments)"), ("crates/primitives/src/shell/split.rs", bad[0].1)];
    assert_rule_holds(no_custom_shell_parsing, &["src", "crates"], &bad, &good);
}
