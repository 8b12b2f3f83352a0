//! Guesses the paths that a shell script builds from variables. Nothing is run, and the result may be wrong.

use super::syntax::first_name;

/// Maximum length of a result of [`expanded`], in bytes, so that repeated assignments cannot exhaust memory.
const MAX_BYTES: usize = 4096;

/// Splits a script into words, dropping quotes and operators. Variables and assignments are kept intact.
pub fn unexpanded_words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|ch: char| ch.is_whitespace() || ";&|<>()`,[]".contains(ch));
    words.filter(|word| !word.is_empty()).map(|word| word.replace(['"', '\''], ""))
}

/// Expands `~`, `$NAME` and `${NAME...}` in a word. Unknown variables expand to nothing. Returns an empty string if the
/// result is too long.
pub fn expanded(word: &str, value_of: &dyn Fn(&str) -> Option<String>) -> String {
    let word = word.strip_prefix("~/").map_or_else(|| word.to_owned(), |rest| format!("$HOME/{rest}"));
    let mut rest = word.as_str();
    let mut result = String::new();
    while let Some((before, after)) = rest.split_once('$') {
        let name = first_name(after.trim_start_matches('{'));
        result += before;
        result += &value_of(name).unwrap_or_default();
        if result.len() > MAX_BYTES {
            return String::new();
        }
        rest = if after.starts_with('{') { after.split_once('}').unwrap_or_default().1 } else { &after[name.len()..] };
    }
    result + rest
}

/// Whether a line has only plain words and single quotes, so that a shell expands and redirects nothing in it.
pub fn is_simple(line: &str) -> bool {
    !line.contains("\\'")
        && line.split('\'').step_by(2).all(|part| !part.contains(|it| "#;\"*?[]&|<>(){}$`^~!\n".contains(it)))
}
