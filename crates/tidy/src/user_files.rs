//! Checks that only `client/user_files` changes users' files. Other code that runs on a user's machine may change only
//! the program's own files, and is listed here.

use super::{SourceFile, assert_rule_holds, files_with, has_word, violations};

const OWNER_DIR: &str = "crates/client/src/user_files/";

/// The code that runs in a user's directory. Nodes have their own directories.
const CLIENTS: [&str; 4] = ["src/cli", "crates/client", "crates/batch", "crates/cli-support"];

const ONLY_IN_TESTS: [&str; 2] = ["src/cli/commands_page.rs", "src/cli/compatibility.rs"];

/// The calls that overwrite, move or delete a file, or change its attributes.
const CALLS: [&str; 18] = [
    "fs::write(",
    "fs::copy(",
    "fs::rename(",
    "fs::remove_",
    "fs::set_permissions(",
    "fs::hard_link(",
    "File::create(",
    "File::options(",
    "OpenOptions::new(",
    "CommitMode::",
    "os::replace(",
    "replace_private(",
    "remove_all(",
    "rename_new(",
    "create_symlink(",
    "set_mode(",
    "set_modified(",
    "set_len(",
];

/// The code that may change the program's own files: a path prefix, and a substring of the line.
const OWN_FILES: [(&str, &str); 16] = [
    // These modules keep records in the state directory.
    ("crates/client/src/batches/uses/record.rs", ""),
    ("crates/client/src/engine/changes.rs", ""),
    ("crates/client/src/engine/record.rs", ""),
    ("crates/client/src/files/edits/edit_log.rs", ""),
    ("crates/client/src/files/merge/log.rs", ""),
    ("crates/client/src/files/uploader.rs", ""),
    ("crates/client/src/json_lines.rs", ""),
    ("crates/client/src/outside/answers.rs", ""),
    ("src/cli/class/course/manifest.rs", "os::replace(&dir"),
    ("src/cli/submit/progress.rs", ""),
    // These modules write temporary files.
    ("crates/client/src/engine/relay/files.rs", "File::create(path)"),
    ("crates/client/src/engine/spill_map.rs", ""),
    ("src/cli/make.rs", "script.as_bytes()"),
    // This only creates a new file.
    ("src/cli/class/record.rs", "File::options()"),
    // These modules maintain a server configuration that they generated themselves.
    ("src/cli/admin/setup.rs", "fs::rename(&path, kept)"),
    ("src/cli/proxy/export.rs", ""),
];

fn no_direct_changes(source: &SourceFile) -> Vec<String> {
    if source.path.starts_with(OWNER_DIR) || source.is_test_module() || ONLY_IN_TESTS.contains(&source.path.as_str()) {
        return Vec::new();
    }
    let is_allowed =
        |line: &str| OWN_FILES.iter().any(|(path, part)| source.path.starts_with(path) && line.contains(part));
    let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
    let found = lines
        .filter(|line| !line.starts_with("//") && CALLS.iter().any(|call| line.contains(call)) && !is_allowed(line));
    found.map(|line| format!("use `UserFiles` instead of `{line}`")).collect()
}

#[test]
fn only_one_module_changes_the_files_of_users() {
    let file = "crates/client/src/files/merge/plan.rs";
    let bad = [
        (file, "fs::remove_file(path)?;"),
        ("src/cli/each/mod.rs", "File::create(output)"),
        ("src/cli/make.rs", "fs::rename(a, b)"),
    ];
    let good =
        [(file, "files.remove(path, old, Retention::Trash)?;"), ("crates/client/src/user_files/mod.rs", bad[0].1)];
    assert_rule_holds(no_direct_changes, &CLIENTS, &bad, &good);
}

/// The Python calls that overwrite, move or delete a file.
const PYTHON_CALLS: [&str; 10] =
    ["move", "copy2", "copyfile", "copytree", "rmtree", "rename", "unlink", "rmdir", "write_text", "write_bytes"];

/// The modules that change only their scratch directories, their caches, or the directory of a call on a worker.
const PYTHON_OWN_FILES: &str = "_answers _calls _context _dependencies _freshness _inputs _install _installed \
    _journal _kit _lasting _local _packages _scratch _shared _shutdown _supervisor _tracing _wheels _commands \
    _dispatch _lab _observer _returned _run_blocks _survey _workspace";

fn no_direct_changes_in_python(source: &SourceFile) -> Vec<String> {
    let module = source.path.rsplit('/').next().unwrap_or_default().trim_end_matches(".py");
    let has_own_files = PYTHON_OWN_FILES.split(' ').any(|own| own == module);
    let changes = |line: &&str| {
        // Moves are forbidden everywhere, because the package never needs to move its own files.
        let moves = ["shutil.move", "os.replace(", "os.rename("].iter().any(|call| line.contains(call));
        let writes = has_word(line, "open") && ["\"w", "\"a\"", "\"ab\"", "+\""].iter().any(|mode| line.contains(mode));
        moves || !has_own_files && (writes || PYTHON_CALLS.iter().any(|call| line.contains(&format!(".{call}("))))
    };
    let is_descriptor = |line: &&str| line.contains("os.fdopen(");
    let found = source.text.lines().filter(changes).filter(|line| !is_descriptor(line));
    found.map(|line| format!("ask the bridge to `COLLECT` or `INSTALL` instead of `{}`", line.trim())).collect()
}

#[test]
fn python_leaves_the_files_of_users_to_the_bridge() {
    let source =
        |module: &str, text: &str| SourceFile { path: format!("python/mutirao/{module}.py"), text: text.to_owned() };
    for bad in [
        source("_files", "path.unlink()"),
        source("_files", r#"open(path, "w")"#),
        source("_workspace", "shutil.move(a, b)"),
    ] {
        assert!(!no_direct_changes_in_python(&bad).is_empty(), "the rule does not reject {}", bad.text);
    }
    let packages = files_with("py", &["python/mutirao", "python/snakemake_executor_plugin_mutirao"]);
    assert!(packages.len() > 50);
    assert_eq!(violations(no_direct_changes_in_python, &packages), [""; 0]);
}
