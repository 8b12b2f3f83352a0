//! Checks that only `wire/jobs/command` accesses the keys of a command's `PARAMS` directly.

use std::sync::LazyLock;

use super::{SourceFile, assert_rule_holds, sources};

const OWNER_DIR: &str = "crates/wire/src/jobs/command/";

/// The path prefixes whose JSON is never a command: other services, and the answers of the proxy's backends.
const EXEMPT: [&str; 3] = ["crates/service/src/builtin/", "crates/proxy/", "crates/tidy/"];

/// The keys of a command's `PARAMS`, read from the field names of `CommandSpec`.
static KEYS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let files = sources(&[OWNER_DIR]);
    let declaration = files.iter().find_map(|file| file.text.split_once("pub struct CommandSpec {"));
    let lines = declaration.expect("the struct is declared there").1.lines().take_while(|line| *line != "}");
    lines.filter_map(|line| Some(line.trim().strip_prefix("pub ")?.split_once(':')?.0.to_owned())).collect()
});

/// The method calls that look up, insert or remove a key.
const ACCESSES: [&str; 7] = [".member(", ".get(", ".get_mut(", ".entry(", ".insert(", ".remove(", ".contains_key("];

/// Whether a line uses this key on some JSON value, or searches or writes JSON text with it.
fn uses_key(line: &str, key: &str) -> bool {
    let is_access = |before: &str| {
        let is_indexed =
            |value: &str| value.ends_with(|letter: char| letter.is_alphanumeric() || "])".contains(letter));
        before.strip_suffix('[').is_some_and(is_indexed) || ACCESSES.iter().any(|access| before.ends_with(access))
    };
    line.match_indices(&format!("\"{key}\"")).any(|(at, _)| is_access(&line[..at]))
        || line.contains("params")
            && [format!("\\\"{key}\\\""), format!("\"{key}\":")].iter().any(|it| line.contains(it))
}

/// Whether a line indexes parameters with a non-literal key, which could be a command key.
fn uses_dynamic_key(line: &str) -> bool {
    let accesses = ["params[", "params.value()[", "params.member("];
    accesses.iter().any(|access| line.split(access).skip(1).any(|key| !key.starts_with('"')))
}

fn no_raw_command_keys(source: &SourceFile) -> Vec<String> {
    if EXEMPT.iter().chain([&OWNER_DIR]).any(|path| source.path.starts_with(path)) || source.is_test_module() {
        return Vec::new();
    }
    // Unlike `SourceFile::code`, this continues past the declaration of a test module.
    let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.map(|line| line.split_once("//").map_or(line, |(code, _)| code));
    let has_key = |line: &str| line.contains('"') && KEYS.iter().any(|key| line.contains(key) && uses_key(line, key));
    let offences = code.filter(|line| uses_dynamic_key(line) || has_key(line));
    offences.map(|line| format!("use `CommandSpec` or its `CommandSummary` instead of `{}`", line.trim())).collect()
}

#[test]
fn only_one_module_indexes_the_parameters_of_a_command() {
    let file = "crates/queue/src/a.rs";
    let bad = [
        (file, r#"let dir = value["dir"].as_str();"#),
        (file, r#"job.params().member("datasets_in_place")"#),
        (file, r#"members.insert("setup".to_owned(), setup);"#),
        (file, r#"params.as_str().contains("\"resident\":")"#),
        (file, r#"let params = json!({"command": words});"#),
        (file, "#[cfg(test)]\nmod tests;\nparams[FIELD] = names.into();"),
    ];
    let good = [
        (file, r#"let user = params.member("USER"); // params["dir"]"#),
        (file, r#"let names = ["env", "dir"];"#),
        ("crates/queue/src/tests.rs", bad[0].1),
        ("crates/wire/src/jobs/command/check.rs", bad[0].1),
    ];
    assert_rule_holds(no_raw_command_keys, &["src", "crates"], &bad, &good);
}
