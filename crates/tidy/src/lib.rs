//! Lints for the project rules that the compiler does not check. Each rule is tested against examples that it must
//! reject.
//!
//! Only tests that read the source as text belong here. The crate depends on no other, so it runs in a second.

#![cfg(test)]

mod commands;
mod hints;
mod single_implementations;
mod typed_errors;
mod user_files;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The maximum number of lines in a file, excluding its tests.
const MAX_LINES: usize = 800;

/// The crates of the state machines.
const STATE_MACHINE_CRATES: [&str; 9] =
    ["state-machine", "group", "queue", "farm", "scheduler", "worker", "loans", "peers", "core"];

/// The names that state machines and `wire` must not use: clocks, randomness, threads, sockets and hash-ordered
/// collections.
const IMPURE: [&str; 17] = [
    "Instant",
    "SystemTime",
    "UNIX_EPOCH",
    "rand",
    "getrandom",
    "new_v4",
    "RandomState",
    "thread",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "UnixStream",
    "mio",
    "socket2",
    "HashMap",
    "HashSet",
    "DefaultHasher",
];

/// One source file of the repository.
struct SourceFile {
    /// The path from the repository's root, with `/` as the separator.
    path: String,
    text: String,
}

impl SourceFile {
    /// The file's lines without comments, and without the test module at its end.
    fn code(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.lines().take_while(|line| *line != "#[cfg(test)]" && !self.is_test_module());
        lines.map(|line| line.split_once("//").map_or(line, |(code, _)| code))
    }

    /// Whether the whole file is compiled only for tests.
    fn is_test_module(&self) -> bool {
        ["/tests.rs", "/model.rs"].iter().any(|name| self.path.ends_with(name)) || self.path.contains("/tests/")
    }

    fn is_under(&self, name: &str) -> bool {
        self.path.starts_with(&format!("crates/{name}/src/"))
    }

    fn is_state_machine(&self) -> bool {
        STATE_MACHINE_CRATES.iter().any(|name| self.is_under(name))
    }
}

/// Every Rust file below these directories of the repository.
fn sources(directories: &[&str]) -> Vec<SourceFile> {
    files_with("rs", directories)
}

/// Every file with this extension below these directories of the repository.
fn files_with(wanted: &str, directories: &[&str]) -> Vec<SourceFile> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the crate is in `crates`");
    let mut waiting: Vec<PathBuf> = directories.iter().map(|directory| root.join(directory)).collect();
    let mut found = Vec::new();
    while let Some(path) = waiting.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            waiting.extend(entries.flatten().map(|entry| entry.path()));
        } else if path.extension().is_some_and(|extension| extension == wanted) {
            let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let name = path.strip_prefix(root).expect("below the root").to_string_lossy().replace('\\', "/");
            found.push(SourceFile { path: name, text });
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found
}

/// Whether `code` contains `word` as a whole word.
fn has_word(code: &str, word: &str) -> bool {
    let part_of_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back().is_some_and(part_of_word);
        let after = code[at + word.len()..].chars().next().is_some_and(part_of_word);
        !before && !after
    })
}

/// A rule: returns a description of each violation in a file.
type LintRule = fn(&SourceFile) -> Vec<String>;

fn violations(rule: LintRule, files: &[SourceFile]) -> Vec<String> {
    files.iter().flat_map(|file| rule(file).into_iter().map(|what| format!("{}: {what}", file.path))).collect()
}

/// Asserts that a rule holds in the repository, rejects each example in `bad` and accepts each in `good` (path and
/// text).
fn assert_rule_holds(rule: LintRule, directories: &[&str], bad: &[(&str, &str)], good: &[(&str, &str)]) {
    let file = |(path, text): &(&str, &str)| SourceFile { path: (*path).to_owned(), text: (*text).to_owned() };
    for case in bad {
        assert!(!rule(&file(case)).is_empty(), "the rule does not reject {case:?}");
    }
    for case in good {
        assert_eq!(rule(&file(case)), Vec::<String>::new(), "the rule rejects allowed code: {case:?}");
    }
    let found = violations(rule, &sources(directories));
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn the_source_files_are_found() {
    let found: BTreeSet<String> = sources(&["src", "crates"]).into_iter().map(|source| source.path).collect();
    for path in ["src/lib.rs", "crates/core/src/lib.rs", "crates/wire/src/message.rs", "crates/worker/src/phases.rs"] {
        assert!(found.contains(path), "{path} is not among {found:?}");
    }
}

fn no_impure_names(source: &SourceFile) -> Vec<String> {
    if !source.is_state_machine() && !["conventions", "wire", "primitives"].iter().any(|name| source.is_under(name)) {
        return Vec::new();
    }
    let words =
        |line: &str| IMPURE.iter().filter(|word| has_word(line, word)).map(|word| format!("`{word}`")).collect();
    source.code().flat_map(|line| -> Vec<String> { words(line) }).collect()
}

#[test]
fn state_machines_and_wire_use_no_clock_randomness_thread_socket_or_hash_order() {
    let bad = [
        ("crates/core/src/node.rs", "let now = std::time::Instant::now();"),
        ("crates/core/src/a/b.rs", "use std::collections::{BTreeMap, HashMap};"),
        ("crates/wire/src/framing/line.rs", "use std::net::TcpStream;"),
        ("crates/wire/src/framing/line.rs", "std::thread::spawn(work);"),
        ("crates/core/src/node.rs", "let id = Uuid::new_v4();"),
        ("crates/core/src/rng.rs", "use rand::Rng;"),
    ];
    let good = [
        ("crates/core/src/node.rs", "use std::net::SocketAddr; let operand = brand(rand_like); // Instant"),
        ("crates/runtime/src/event_loop/clock.rs", "Instant::now()"),
        ("crates/core/src/node.rs", "fn x() {}\n#[cfg(test)]\nmod tests { use std::collections::HashSet; }"),
        ("crates/core/src/queue/tests.rs", "let begun = Instant::now();"),
    ];
    assert_rule_holds(no_impure_names, &["src", "crates"], &bad, &good);
}

fn no_floats(source: &SourceFile) -> Vec<String> {
    let has_float = |line: &&str| has_word(line, "f32") || has_word(line, "f64");
    let lines = source.code().filter(has_float).map(|line| format!("a float in what decides: `{}`", line.trim()));
    if source.is_state_machine() { lines.collect() } else { Vec::new() }
}

#[test]
fn state_machines_use_no_floats() {
    let bad = [("crates/core/src/load.rs", "fn score(cpu: f64) {}"), ("crates/core/src/load.rs", "let x = y as f32;")];
    let good =
        [("crates/wire/src/message.rs", "fn score(cpu: f64) {}"), ("crates/core/src/load.rs", "let leaf64 = 1;")];
    assert_rule_holds(no_floats, &["src", "crates"], &bad, &good);
}

#[test]
fn transfers_of_files_do_not_see_the_event_loop() {
    let used = transitive_dependencies("transfer");
    assert!(!used.contains("runtime"), "{used:?}");
    assert!(!has_word(include_str!("../../transfer/Cargo.toml"), "mio"));
}

fn file_size(source: &SourceFile) -> Vec<String> {
    let lines = source.text.lines().take_while(|line| *line != "#[cfg(test)]").count();
    let of_tests = source.is_test_module() && lines <= 2 * MAX_LINES;
    if lines > MAX_LINES && !of_tests {
        vec![format!("{lines} lines; at most {MAX_LINES} without tests")]
    } else {
        Vec::new()
    }
}

#[test]
fn no_file_exceeds_the_line_limit() {
    let long = "x\n".repeat(MAX_LINES + 1);
    let short = "x\n".repeat(MAX_LINES);
    let tested = format!("{short}#[cfg(test)]\n{long}");
    let good = [("crates/runtime/src/a.rs", short.as_str()), ("crates/runtime/src/a.rs", tested.as_str())];
    assert_rule_holds(file_size, &["src", "crates", "tests"], &[("crates/runtime/src/a.rs", &long)], &good);
}

fn descriptive_module_names(source: &SourceFile) -> Vec<String> {
    let parts = source.path.split(['/', '.']);
    let nameless = parts.filter(|part| ["utils", "util", "helpers", "misc", "common"].contains(part));
    nameless.map(|part| format!("`{part}` says nothing about what may go in")).collect()
}

#[test]
fn every_module_has_a_name_that_says_what_it_is() {
    let bad = [("crates/runtime/src/utils.rs", ""), ("src/utils/a.rs", "")];
    assert_rule_holds(
        descriptive_module_names,
        &["src", "crates", "tests"],
        &bad,
        &[("crates/runtime/src/outils.rs", "")],
    );
}

/// Requires the reason `WHY: .ci/run STEP` with a step that runs ignored tests, or `manual: WHY`. The step `orphans`
/// also checks that the step looks in the test's program.
fn ignore_names_a_step(source: &SourceFile) -> Vec<String> {
    let steps = include_str!("../../../.ci/steps.sh");
    let is_valid = |reason: &str| match reason.split_once(": .ci/run ") {
        Some((why, step)) => !why.is_empty() && steps.contains(&format!(" [{step}]=")),
        None => reason.strip_prefix("manual: ").is_some_and(|why| !why.is_empty()),
    };
    let is_orphan = |line: &&str| {
        let Some(rest) = line.trim_start().strip_prefix(concat!("#[", "ignore")) else { return false };
        !rest.strip_prefix(" = \"").and_then(|rest| rest.strip_suffix("\"]")).is_some_and(is_valid)
    };
    let lines = source.text.lines().filter(is_orphan);
    lines.map(|line| format!("expected `WHY: .ci/run STEP` or `manual: WHY` in `{}`", line.trim())).collect()
}

#[test]
fn every_ignored_test_says_why_and_names_its_step() {
    let bad = [
        ("a.rs", concat!("#[", "ignore]")),
        ("a.rs", concat!("#[", "ignore = \"needs root\"]")),
        ("a.rs", concat!("#[", "ignore = \"needs root: .ci/run missing\"]")),
        ("a.rs", concat!("#[", "ignore = \": .ci/run root\"]")),
        ("a.rs", concat!("#[", "ignore = \"manual: \"]")),
    ];
    let good = [
        ("a.rs", concat!("#[", "ignore = \"needs root: .ci/run root\"]")),
        ("a.rs", concat!("#[", "ignore = \"manual: needs a GPU\"]")),
    ];
    assert_rule_holds(ignore_names_a_step, &["src", "crates", "tests"], &bad, &good);
}

fn no_sleep(source: &SourceFile) -> Vec<String> {
    let word = concat!("thread::", "sleep");
    let lines = source.text.lines().filter(|line| line.contains(word) && source.path != "tests/support/wait.rs");
    lines.map(|line| format!("a test waits for a condition, not for a time: `{}`", line.trim())).collect()
}

#[test]
fn only_the_waiting_module_of_the_tests_sleeps() {
    let sleeping = concat!("    std::thread::", "sleep(Duration::from_secs(1));");
    let good = [("tests/a.rs", "fn asleep() {}"), ("tests/support/wait.rs", sleeping)];
    assert_rule_holds(no_sleep, &["tests"], &[("tests/a.rs", sleeping)], &good);
}

/// Forbids asserting an upper bound on elapsed time, other than the deadline of a wait. `tests/slow` and `tests/root`
/// measure time on purpose.
fn no_time_limits(source: &SourceFile) -> Vec<String> {
    let measured = [concat!("elapsed", "() <"), concat!("took", " <")];
    let is_assertion = |code: &&str| code.contains("assert!(");
    let is_limit = |code: &&str| measured.iter().any(|words| code.contains(words));
    let is_deadline = |code: &&str| has_word(code, "DEADLINE") || has_word(code, "LONG_DEADLINE");
    let limits = source.text.split(';').filter(is_assertion).filter(is_limit).filter(|code| !is_deadline(code));
    limits.map(|code| format!("a busy machine breaks this limit: `{}`", code.trim())).collect()
}

#[test]
fn no_test_fails_because_the_machine_is_slow() {
    let limit = concat!("assert!(\n    begun.elapsed", "() < Duration::from_secs(1),\n);");
    let range = concat!("assert!(took >= ms(1900) && took", " < ms(5000));");
    let good = [
        ("tests/it/a.rs", "assert!(begun.elapsed() < DEADLINE);"),
        ("tests/it/a.rs", "assert!(begun.elapsed() >= Duration::from_secs(1));"),
    ];
    let bad = [("tests/it/a.rs", limit), ("crates/runtime/src/tests.rs", range)];
    assert_rule_holds(no_time_limits, &["src", "crates", "tests/it"], &bad, &good);
}

fn no_unfinished_markers(source: &SourceFile) -> Vec<String> {
    let marks = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
        concat!("to", "do!"),
        concat!("unimpl", "emented!"),
    ];
    let found = |line: &str| {
        marks.iter().find(|mark| has_word(line, mark.trim_end_matches('!')) && line.contains(**mark)).copied()
    };
    source.text.lines().filter_map(found).map(|mark| format!("`{mark}`: an issue, not a mark in the code")).collect()
}

#[test]
fn nothing_is_marked_as_unfinished() {
    let later = concat!("// TO", "DO: later");
    let never = concat!("    to", "do!()");
    let bad = [("src/a.rs", later), ("src/a.rs", never)];
    assert_rule_holds(no_unfinished_markers, &["src", "crates", "tests"], &bad, &[("src/a.rs", "let todo_list = 1;")]);
}

/// Whether these lines start with a statement that destructures a tuple literal, assigning several values at once.
fn destructures_tuple_literal(lines: &[&str]) -> bool {
    let first = lines[0].trim_start();
    if !first.starts_with("let (") && !first.starts_with('(') {
        return false;
    }
    let indent = |line: &str| line.len() - line.trim_start().len();
    let continues = |line: &&&str| indent(line) > indent(lines[0]) || line.trim_start().starts_with(')');
    let rest = lines[1..].iter().take_while(continues).map(|line| line.trim());
    let statement = [first].into_iter().chain(rest).collect::<Vec<_>>().join(" ");
    let Some((_, value)) = statement.split_once(") = (").filter(|(names, _)| !names.contains('"')) else {
        return false;
    };
    let mut depth = 0;
    let mut is_tuple = false;
    let mut is_text = false;
    let mut letters = value.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => drop(letters.next()),
            '"' => is_text = !is_text,
            _ if is_text => {}
            '(' | '[' | '{' => depth += 1,
            // Allow a tuple that is followed by `else` or a method call, since it is not merely destructured.
            ')' if depth == 0 => return is_tuple && letters.next() == Some(';'),
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => is_tuple = true,
            _ => {}
        }
    }
    false
}

fn one_binding_per_let(source: &SourceFile) -> Vec<String> {
    let lines: Vec<&str> = source.text.lines().collect();
    let packed = (0..lines.len()).filter(|at| destructures_tuple_literal(&lines[*at..]));
    packed.map(|at| format!("line {}: give each value a statement of its own", at + 1)).collect()
}

#[test]
fn each_value_has_its_own_let() {
    let bad = [
        ("src/a.rs", "    let (a, mut b) = (f(1, 2), \")\");"),
        ("src/a.rs", "    let (a, b): (u8, u8) = (1, 2);"),
        ("src/a.rs", "    let (a, b) =\n        (1, 2);"),
        ("src/a.rs", "    let (a, b) = (\n        1,\n        2,\n    );"),
        ("src/a.rs", "    (self.a, self.b) = (1, 2);"),
    ];
    let good = [
        ("src/a.rs", "let (tell, told) = channel();\nlet pair = (1, 2);"),
        ("src/a.rs", "let (a, b) = (0..9).partition(|n| f(n, 2));"),
        ("src/a.rs", "let (a, b) = if c { (1, 2) } else { (2, 1) };"),
        ("src/a.rs", "let (Some(a), Some(b)) = (x, y) else { return };"),
    ];
    assert_rule_holds(one_binding_per_let, &["src", "crates", "tests", "benches", "examples"], &bad, &good);
}

/// A crate and all the workspace crates that it depends on, directly or transitively.
fn transitive_dependencies(name: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut waiting = vec![name.to_owned()];
    while let Some(name) = waiting.pop() {
        let path = format!("{}/../{name}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
        let manifest = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let used = manifest.lines().filter_map(|line| line.strip_prefix("mutirao-")?.strip_suffix(".workspace = true"));
        // Dev-dependencies can form a cycle.
        if all.insert(name) {
            waiting.extend(used.map(str::to_owned));
        }
    }
    all
}

#[test]
fn the_client_depends_on_no_node_crate() {
    let allowed = [
        "auth",
        "conventions",
        "dependency-features",
        "files",
        "http-framing",
        "os",
        "primitives",
        "slurm",
        "transport",
        "wire",
    ];
    let mut others = transitive_dependencies("batch");
    others.retain(|name| !allowed.contains(&name.as_str()));
    assert_eq!(Vec::from_iter(others), ["batch", "cli-support", "client", "testing"]);
}

#[test]
fn the_process_crate_depends_on_no_node_crate() {
    let expected = ["dependency-features", "os", "primitives", "process", "ptrace"];
    assert_eq!(Vec::from_iter(transitive_dependencies("process")), expected);
}

#[test]
fn crates_that_handle_no_messages_do_not_depend_on_wire() {
    for name in ["http-framing", "os", "process", "slurm"] {
        assert!(!transitive_dependencies(name).contains("wire"), "{name}");
    }
}

#[test]
fn the_lab_is_built_without_the_command_line_and_the_event_loop() {
    let used = transitive_dependencies("lab");
    assert!(!used.contains("cli-support") && !used.contains("runtime"), "{used:?}");
}

fn no_printing_in_engine(source: &SourceFile) -> Vec<String> {
    let prints = |line: &&str| ["print!", "println!", "stdout()", "stderr()"].iter().any(|word| line.contains(word));
    let lines = source.code().filter(|line| source.path.starts_with("crates/client/src/engine/") && prints(line));
    lines.map(|line| format!("show an `Event` instead of `{}`", line.trim())).collect()
}

#[test]
fn the_engine_prints_nothing() {
    let line = "eprintln!(\"note\");";
    assert_rule_holds(
        no_printing_in_engine,
        &["crates"],
        &[("crates/client/src/engine/run.rs", line)],
        &[("src/cli/why.rs", line)],
    );
}

/// The usual variable names for the text of a refusal, a failure or an event.
const MESSAGE_NAMES: [&str; 8] =
    ["detail", "reason", "why", "problem", "failure", "last_error", "refusal", "error.to_string()"];

/// The code that may parse message text: a path prefix, and a substring of the line.
const MESSAGE_PARSERS: &[(&str, &str)] = &[
    // These read stored records that have no code or facts.
    ("crates/queue/src/history/implied_facts.rs", ""),
    ("crates/queue/src/queue/job.rs", "=> Cause::"),
    // These only shorten a sentence for display, or put a name into it.
    ("crates/wire/src/log_text.rs", ""),
    ("crates/dashboard/src/terminal_events.rs", "idle"),
    ("crates/dashboard/src/terminal_events.rs", "rsplit_once"),
    ("crates/queue/src/history/page.rs", "this node "),
    // These modules parse the output of other programs.
    ("crates/classroom/", ""),
    ("crates/worker/src/course.rs", ""),
    ("crates/transfer/src/worker/outputs.rs", "ermission denied"),
    ("crates/supervisor/src/autostart.rs", "no crontab"),
    ("crates/service/src/gpus/nvidia_smi.rs", "device handle"),
    ("src/cli/launcher.rs", "bad option"),
    ("src/cli/toml_error.rs", ""),
    // These only avoid showing the same sentence twice.
    ("crates/core/src/node/why.rs", "(&denial)"),
    ("crates/state-machine/src/refusals.rs", "(&denial)"),
    // This oracle reads what a master tells its worker.
    ("crates/sim/src/gpus/preemption.rs", "was preempted for"),
    // The demo reads the logs of nodes that it has started and named itself.
    ("crates/demo/src/phases.rs", ""),
    ("crates/demo/src/testbed.rs", "dashboard: "),
    // These search an error's text only to word a message for the user. The error has a public type that offers nothing
    // but that text.
    ("crates/client/src/ask.rs", "try again"),
    ("crates/service/src/inner_call.rs", "IN_CALL"),
    ("crates/store/src/error.rs", "this version reads"),
    ("src/cli/proxy/backend.rs", "speaks HTTPS"),
    // Only its message tells a shell's syntax error from any other exit code 2.
    ("crates/batch/src/collect/failures.rs", "Syntax error"),
    // This module is itself a test that reads source code.
    ("src/cli/rules.rs", ""),
];

fn no_message_parsing(source: &SourceFile) -> Vec<String> {
    let methods = [
        "contains",
        "starts_with",
        "ends_with",
        "strip_prefix",
        "strip_suffix",
        "split_once",
        "rsplit_once",
        "find",
        "rfind",
    ];
    let is_message = |receiver: &str| MESSAGE_NAMES.iter().any(|name| receiver.ends_with(name));
    let has_words = |argument: &str| {
        let literal = argument.strip_prefix('"').and_then(|rest| rest.split('"').next()).unwrap_or_default();
        literal.split(' ').filter(|word| word.starts_with(char::is_alphabetic)).count() > 1
    };
    let searches = |line: &&str| {
        let mut calls = methods.iter().filter_map(|method| line.split_once(&format!(".{method}(")));
        let is_constant =
            |argument: &str| argument.chars().take(3).all(|letter| letter.is_uppercase() || letter == '_');
        let compares = |(left, right)| is_message(left) && (has_words(right) || is_constant(right));
        calls.any(|(receiver, argument)| is_message(receiver) || has_words(argument))
            || [" == ", " != "].iter().filter_map(|operator| line.split_once(operator)).any(compares)
    };
    let may_search = |line: &str| {
        line.contains("assert")
            || MESSAGE_PARSERS.iter().any(|(path, part)| source.path.starts_with(path) && line.contains(part))
    };
    // Unlike `code`, this continues past the declaration of a test module.
    let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {") && !source.is_test_module());
    let lines = lines.filter(searches).filter(|line| !source.is_under("tidy") && !may_search(line));
    lines.map(|line| format!("decide by a `Cause`, not by `{}`", line.trim())).collect()
}

#[test]
fn no_decision_depends_on_message_text() {
    let file = "crates/core/src/node.rs";
    let bad = [
        (file, "if error.detail.ends_with(SLOTS_BUSY) {"),
        (file, "#[cfg(test)]\nmod tests;\nif text.contains(\"no worker offers\") {"),
        (file, "if error.to_string() == REVOKED {"),
    ];
    let good = [(file, "key.starts_with(PREFIX) && cause == Cause::Busy"), ("crates/wire/src/log_text.rs", bad[0].1)];
    assert_rule_holds(no_message_parsing, &["src", "crates"], &bad, &good);
}
