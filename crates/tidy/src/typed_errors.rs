//! Checks that errors which can leave a crate have a type other than a string.

use super::{SourceFile, assert_rule_holds};

/// The functions that may return a string as their error: a path prefix, and a substring of the signature.
const EXCEPTIONS: &[(&str, &str)] = &[
    // The library exports this signature.
    ("crates/wire/src/jobs/needs.rs", "fn with_named("),
    // The callers of these only show the text.
    ("crates/state-machine/src/record.rs", "fn apply("),
    ("crates/wire/src/consensus/settings.rs", "fn read("),
    ("crates/wire/src/course/payload.rs", "fn of("),
    ("crates/wire/src/consensus/ledger_json.rs", "fn from_json("),
];

/// Whether `output` contains a `Result` whose last type argument is a string.
fn has_string_error(output: &str) -> bool {
    output.match_indices("Result<").any(|(at, _)| {
        let mut depth = 0;
        let closes = |letter: char| {
            depth += i32::from(letter == '<') - i32::from(letter == '>');
            letter == '>' && depth == 0
        };
        let result = output[at..].split(closes).next().unwrap_or_default();
        result.rsplit_once(", ").is_some_and(|(_, error)| is_string(error))
    })
}

fn is_string(name: &str) -> bool {
    name == "String" || name.starts_with('&') && name.ends_with("str")
}

fn no_string_errors(source: &SourceFile) -> Vec<String> {
    if source.is_test_module() {
        return Vec::new();
    }
    let mut lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        let is_untyped = if line.starts_with("pub fn ") || line.starts_with("pub const fn ") {
            let end = if line.ends_with('(') { lines.find(|line| line.starts_with(')')) } else { Some(line) };
            end.and_then(|end| end.rsplit_once(" -> ")).is_some_and(|(_, output)| has_string_error(output))
        } else {
            line.strip_prefix("type Err = ").is_some_and(|error| is_string(error.trim_end_matches(';')))
        };
        if is_untyped && !EXCEPTIONS.iter().any(|(path, part)| source.path.starts_with(path) && line.contains(part)) {
            found.push(format!("use `InvalidInput` or another error type in `{line}`"));
        }
    }
    found
}

#[test]
fn errors_that_leave_a_crate_are_typed() {
    let file = "crates/lab/src/roster.rs";
    let bad = [
        (file, "pub fn parse(text: &str) -> Result<Vec<u8>, String> {"),
        (file, "pub fn next(\n    key: [u8; 32],\n) -> Option<Result<(), &'static str>> {"),
        (file, "type Err = String;"),
    ];
    let good = [
        (file, "pub fn parse(text: &str) -> Result<String, InvalidInput> {"),
        (file, "pub fn read() -> io::Result<BTreeMap<String, String>> {"),
        (file, "pub(crate) fn parse(text: &str) -> Result<u8, String> {"),
    ];
    assert_rule_holds(no_string_errors, &["crates"], &bad, &good);
}
