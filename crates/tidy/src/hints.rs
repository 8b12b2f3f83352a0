//! Checks that no message suggests a `node ...` command, because only `mutirao` exists in every installation.

use super::{SourceFile, assert_rule_holds, files_with, violations};

/// The subcommands and options that can follow the program's name, one per line.
const FIRST_WORDS: &str = include_str!("../../../src/cli/launcher_words.txt");

/// The path prefixes that are exempt from this rule: the classroom tools, which call the program `node` on purpose, and
/// tests that are not in a test module.
const EXEMPT: [&str; 5] =
    ["crates/classroom/", "src/cli/compatibility.rs", "src/cli/class/", "src/cli/rules.rs", "crates/tidy/"];

/// What precedes `node` when it starts a command, rather than meaning a master or worker.
const OPENINGS: [&str; 13] = ["`", "\"", "'", "(", ": ", "; ", "| ", "\\n  ", "see ", "run ", "type ", "use ", "with "];

fn has_node_command(line: &str) -> bool {
    line.match_indices("node ").any(|(at, name)| {
        let word = line[at + name.len()..].split(|letter: char| !letter.is_alphanumeric() && letter != '-').next();
        let before = &line[..at];
        (before.is_empty() || OPENINGS.iter().any(|opening| before.ends_with(opening)))
            && FIRST_WORDS.lines().any(|first| Some(first) == word)
    })
}

fn no_node_hints(source: &SourceFile) -> Vec<String> {
    if EXEMPT.iter().any(|path| source.path.starts_with(path)) || source.is_test_module() {
        return Vec::new();
    }
    let mut found = Vec::new();
    // A command's examples, and the text after them, may say `node`: the help replaces it with the name under which the
    // program was invoked.
    let mut in_examples = false;
    for line in source.text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim) {
        in_examples |= line == "Examples:" || line.contains("\"Examples:");
        // The `# Written by` header of generated configuration files is exempt. Changing it would rewrite each of those
        // files and reload the server that uses it.
        let is_exempt = in_examples || line.starts_with("//") || line.contains("# Written by");
        if !is_exempt && has_node_command(line) {
            found.push(format!("write `PROGRAM` or `mutirao` instead of `node` in: {line}"));
        }
        let code = line.trim_end_matches([';', ')', ']']);
        in_examples &= !code.ends_with('"') || code.ends_with("\\\"");
    }
    found
}

#[test]
fn no_hint_needs_the_node_launcher() {
    let file = "crates/queue/src/a.rs";
    let bad = [
        (file, r#"format!("to continue: node batch retry {name}")"#),
        (file, "const HELP: &str = \"Examples:\n  node up\";\nconst HINT: &str = \"try `node up`\";"),
    ];
    let good = [
        (file, r#""the node status is unknown; see `mutirao status`""#),
        (file, "/// Options of `node up`."),
        (file, "const HELP: &str = \"Examples:\n  node up\n\nSee `node down`.\";"),
        ("crates/classroom/src/a.rs", bad[0].1),
    ];
    assert_rule_holds(no_node_hints, &["src", "crates"], &bad, &good);
    for extension in ["js", "html", "toml"] {
        assert_eq!(violations(no_node_hints, &files_with(extension, &["crates/http"])), Vec::<String>::new());
    }
}
