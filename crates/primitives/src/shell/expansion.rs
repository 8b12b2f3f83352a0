//! Guesses the paths that a script builds from variables. Nothing is run, and the result may be wrong.

use super::is_in_name;

/// The longest result of [`expanded`] in bytes, so that repeated assignments cannot fill the memory.
const MAX_BYTES: usize = 4096;

/// The words of a script without quotes and operators. Variables and assignments stay whole.
pub fn unexpanded_words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|letter: char| letter.is_whitespace() || ";&|<>()`,[]".contains(letter));
    words.filter(|word| !word.is_empty()).map(|word| word.replace(['"', '\''], ""))
}

/// A word with its `~`, `$NAME` and `${NAME...}` replaced. Unknown variables are empty, and so is an overlong result.
pub fn expanded(word: &str, value_of: &dyn Fn(&str) -> Option<String>) -> String {
    let word = word.strip_prefix("~/").map_or_else(|| word.to_owned(), |rest| format!("$HOME/{rest}"));
    let mut rest = word.as_str();
    let mut result = String::new();
    while let Some((before, after)) = rest.split_once('$') {
        let name = after.trim_start_matches('{').split(|letter| !is_in_name(letter)).next().unwrap_or_default();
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
