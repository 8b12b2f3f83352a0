//! Keeps further copies of the file stamp, of atomic replacement and of the analysis of shell text out of the product.
//!
//! Each rule looks for what a new copy would most likely contain.

use crate::{Source, has_word, law_holds};

/// Who may read the times of files without a `Stamp`: the start of a path, and a part of the line.
const READERS_OF_TIMES: &[(&str, &str)] = &[
    ("crates/os/src/stamp.rs", ""),
    // These compute an age, and compare no two states of a file.
    ("", ".elapsed()"),
    ("crates/client/src/engine/record.rs", "duration_since(written)"),
    ("crates/lab/src/home.rs", "let written"),
    ("crates/store/src/files.rs", "let written"),
    ("crates/store/src/mark.rs", "let written"),
    ("crates/store/src/state_dir.rs", ""),
    // The version of a listing is sent to other nodes, and includes the time of creation.
    ("crates/store/src/files.rs", "metadata.created()"),
    // This is a field of a tar archive.
    ("crates/files/src/sets/unpack.rs", "header.mtime()"),
];

/// Who may rename a temporary file.
const RENAMERS: &[(&str, &str)] = &[
    ("crates/os/src/replacement.rs", ""),
    // It swaps a user's file with its new version, and keeps the old one.
    ("crates/client/src/user_files/mod.rs", ""),
    // It creates a key, and must never replace one.
    ("crates/proxy/src/sticky.rs", ""),
    // A directory cannot be replaced atomically.
    ("crates/service/src/checkpoint/recent.rs", ""),
];

/// Who may know the quotes and operators of a shell.
const READERS_OF_SHELL_TEXT: &[(&str, &str)] = &[
    ("crates/primitives/src/shell/", ""),
    // The options of `sbatch` are no command, and an open quote in them is an error.
    ("crates/slurm/src/options.rs", "shlex"),
    // These are the characters of a token in HTTP.
    ("crates/http-framing/src/lib.rs", ""),
];

/// The lines of product code that are `suspect` and not `allowed`, each with the `advice`.
fn copies(source: &Source, suspect: fn(&str) -> bool, allowed: &[(&str, &str)], advice: &str) -> Vec<String> {
    if source.is_of_tests() || source.is_under("tidy") {
        return Vec::new();
    }
    let is_allowed =
        |line: &str| allowed.iter().any(|(path, part)| source.path.starts_with(path) && line.contains(part));
    let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
    let found = lines.filter(|line| !line.starts_with("//") && suspect(line) && !is_allowed(line));
    found.map(|line| format!("use {advice} instead of `{line}`")).collect()
}

fn own_stamps(source: &Source) -> Vec<String> {
    let reads_time = |line: &str| [".modified()", ".mtime()", ".ctime()"].iter().any(|call| line.contains(call));
    copies(source, reads_time, READERS_OF_TIMES, "`mutirao_os::Stamp`")
}

#[test]
fn only_the_stamp_tells_whether_a_file_has_changed() {
    let file = "crates/lab/src/a.rs";
    let bad = [(file, "(file.modified().ok()?, file.len())"), (file, "found.ctime() == before")];
    let good = [(file, "file.modified()?.elapsed()"), (file, "stamp.modified"), ("crates/os/src/stamp.rs", bad[1].1)];
    law_holds(own_stamps, &["src", "crates"], &bad, &good);
}

fn own_replacements(source: &Source) -> Vec<String> {
    let replaces = |line: &str| {
        let is_temporary = ["temporary", "temp", "tmp", "draft", "hidden", "part"].iter().any(|it| has_word(line, it));
        // The methods of this name that retry a transfer take a closure.
        let persists = line.contains(".persist(") && !line.contains('|') && !line.contains("Commit");
        persists || line.contains("fs::rename(") && is_temporary
    };
    copies(source, replaces, RENAMERS, "`mutirao_os::Commit`")
}

#[test]
fn only_one_module_replaces_files() {
    let file = "crates/lab/src/a.rs";
    let bad = [(file, "fs::rename(&temporary, path)?;"), (file, "file.persist(&path)?;")];
    let good = [(file, "fs::rename(&path, aside)?;"), (file, "Commit::DURABLE.persist(part, path)?;")];
    law_holds(own_replacements, &["src", "crates"], &bad, &good);
}

fn own_shell_analysis(source: &Source) -> Vec<String> {
    let analyses = |line: &str| {
        // A list of separators is a literal with these operators and without spaces.
        let lists_operators = |text: &str| !text.contains(' ') && ['|', '&', '`'].iter().all(|it| text.contains(*it));
        has_word(line, "shlex") || line.contains(r#""'\''""#) || line.split('"').any(lists_operators)
    };
    copies(source, analyses, READERS_OF_SHELL_TEXT, "`mutirao_wire::shell`")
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
    law_holds(own_shell_analysis, &["src", "crates"], &bad, &good);
}
