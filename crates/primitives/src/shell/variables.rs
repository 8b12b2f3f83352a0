//! Finds whether a command line depends on the working directory.

use super::syntax::first_name;

/// Keywords that may precede a command or an assignment.
const KEYWORDS: &str = "if then else elif while until do ! { time";

fn list_contains(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn leading_name(text: &str) -> &str {
    let name = first_name(text);
    if name.starts_with(|first: char| first.is_ascii_digit()) { "" } else { name }
}

fn assigned_name(word: &str) -> Option<&str> {
    let name = leading_name(word);
    (!name.is_empty() && word[name.len()..].starts_with('=')).then_some(name)
}

/// Splits a line into simple commands, ignoring quotes. Each is a pair: the leading assignments and keywords, and the
/// remaining words.
fn statements(line: &str) -> impl Iterator<Item = (Vec<&str>, Vec<&str>)> {
    line.split([';', '&', '|', '(', '`', '\n']).map(|statement| {
        let mut words = Vec::from_iter(statement.split_whitespace());
        let prefix =
            words.iter().take_while(|word| list_contains(KEYWORDS, word) || assigned_name(word).is_some()).count();
        let rest = words.split_off(prefix);
        (words, rest)
    })
}

/// Whether a line is certainly independent of the working directory, because it only uses commands such as `echo` and
/// `sleep`.
pub fn ignores_directory(line: &str) -> bool {
    const COMMANDS: &str =
        "echo printf sleep true false : exit seq expr factor hostname uname nproc whoami id printenv";
    // This redirection opens no file.
    let line = &format!("{line} ").replace(">&2 ", " ").replace(">&2;", ";");
    let is_harmless = |first: &&str| list_contains(COMMANDS, first.trim_end_matches([')', '"']));
    !line.contains(['<', '>', '*', '?', '[', '`', '~'])
        && !line.contains("PWD")
        && statements(line).all(|(prefix, words)| {
            // Reject assignments with quotes, `$` or `\`. Their value may continue into the next words, so the first of
            // `words` may not be the command.
            prefix.iter().all(|word| !word.contains(['\'', '"', '$', '\\'])) && words.first().is_none_or(is_harmless)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_commands_without_paths_ignore_the_directory() {
        assert_eq!(["echo hello a.txt", "sleep 1 && echo \"$(hostname)\" a"].map(ignores_directory), [true; 2]);
        assert_eq!(["echo a >&2; echo b >&2", "printenv A", "echo >&2x"].map(ignores_directory), [true, true, false]);
        for line in ["ls", "echo *", "echo > a", "echo $(cat a)", "echo $PWD", "A='b echo ' rm a", "A=$(id) rm a"] {
            assert!(!ignores_directory(line), "{line}");
        }
    }
}
