//! Searches shell text for programs, files and variables. Comments and quoted text are included; script files are not
//! read.

use super::quoting::escape_single_quotes;
use super::split::{QUOTES, split};

fn program_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

/// Whether `text` mentions `program`, with or without a directory.
pub fn mentions_program(text: &str, program: &str) -> bool {
    split(text, "").any(|word| program_name(word) == program)
}

/// Whether a command runs the Python on the `PATH` without first selecting another interpreter.
pub fn runs_python_on_path<'a>(arguments: impl IntoIterator<Item = &'a str>) -> bool {
    let selects_another = |word: &str| {
        matches!(program_name(word), "activate" | "uv" | "pixi" | "conda" | "mamba" | "micromamba")
            || word.ends_with("/python")
            || word.ends_with("/python3") && word != "/usr/bin/python3"
            || word.starts_with("python3.")
    };
    let is_script = |word: &str| word.starts_with("./") && word.ends_with(".py");
    let words = arguments.into_iter().flat_map(|text| split(text, QUOTES));
    let mut words = words.take_while(|word| !selects_another(word));
    words.any(|word| matches!(word, "python" | "python3" | "/usr/bin/python3") || is_script(word))
}

/// Whether `text` contains the file name, quoted or not, other than as part of a longer name.
pub fn mentions_file(text: &str, name: &str) -> bool {
    [name, &escape_single_quotes(name), &name.replace(' ', r"\ ")]
        .iter()
        .any(|spelling| contains_whole_name(text, spelling))
}

/// Whether `text` contains `$NAME`, `${NAME}` or `%NAME%` as a complete file name, and not as part of a longer one.
pub fn mentions_variable(text: &str, name: &str) -> bool {
    [format!("${name}"), format!("${{{name}}}"), format!("%{name}%")]
        .iter()
        .any(|spelling| contains_whole_name(text, spelling))
}

/// Like [`mentions_variable`], but `$NAME.bak`, `${NAME%.csv}` and even `$NAMES` count too.
pub fn may_use_variable(words: &[String], name: &str) -> bool {
    let spellings = [format!("${name}"), format!("${{{name}"), format!("%{name}%")];
    words.iter().any(|word| spellings.iter().any(|spelling| word.contains(spelling)))
}

fn contains_whole_name(text: &str, part: &str) -> bool {
    let is_in_file_name = |ch: char| ch.is_alphanumeric() || "._-".contains(ch);
    let is_alone =
        |at: usize| !text[..at].ends_with(is_in_file_name) && !text[at + part.len()..].starts_with(is_in_file_name);
    text.match_indices(part).any(|(at, _)| is_alone(at))
}

/// The [`words`](super::words) that directly follow `marker`, such as `>` or `-o`.
pub fn words_after<'a>(words: &'a [String], marker: &'a str) -> impl Iterator<Item = &'a str> {
    words.windows(2).filter(move |pair| pair[0] == marker).map(|pair| pair[1].as_str())
}

/// Returns the paths that a line appends to with `>>` or `tee -a`.
pub fn appended_paths(line: &str) -> Vec<String> {
    let first_word = |rest: &str| super::split::unquoted_words(rest, true).into_iter().next();
    let mut paths = Vec::from_iter(line.split(">>").skip(1).filter_map(first_word));
    for command in line.split(['|', ';', '&', '\n', '>']) {
        let words = super::split::unquoted_words(command, true);
        let operands = words.split(|word| word == "tee" || word.ends_with("/tee")).nth(1).unwrap_or_default();
        let appends = |word: &String| {
            word.starts_with("--a") || word.strip_prefix('-').is_some_and(|it| !it.starts_with('-') && it.contains('a'))
        };
        if operands.iter().any(appends) {
            paths.extend(operands.iter().filter(|word| !word.starts_with('-')).cloned());
        }
    }
    paths.retain(|path| !path.is_empty());
    paths
}

/// The first operand of each `mkdir` among the [`words`](super::words).
pub fn created_directories(words: &[String]) -> Vec<String> {
    let after_mkdir = words.split(|word| word == "mkdir").skip(1);
    after_mkdir.filter_map(|rest| rest.iter().find(|word| !word.starts_with('-'))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::words;

    #[test]
    fn only_redirections_and_tee_append() {
        assert_eq!(appended_paths("a >>log; b 2>> 'my log' | tee -ia one two >c"), ["log", "my log", "one", "two"]);
        assert_eq!(appended_paths("a > log | tee all; ls -a tee"), [""; 0]);
    }

    #[test]
    fn a_program_is_found_in_any_directory_and_after_any_operator() {
        let has_sudo = |text| mentions_program(text, "sudo");
        assert_eq!(["sudo a", "a&&/usr/bin/sudo b", "a $(sudo b)"].map(has_sudo), [true; 3]);
        assert_eq!(["sudoku", "cat sudo/a", "a --with=sudo", "echo 'sudo'"].map(has_sudo), [false; 4]);
    }

    #[test]
    fn python_counts_until_another_one_is_selected() {
        let runs = |line| runs_python_on_path(["sh", "-c", line]);
        assert_eq!(["bash -c 'python a'", "/usr/bin/python3 a", "./a.py; uv run b"].map(runs), [true; 3]);
        assert_eq!([". env/bin/activate; python a", "env/bin/python3 ./a.py", "a --with=python"].map(runs), [false; 3]);
    }

    #[test]
    fn a_file_is_found_however_it_is_quoted_but_not_within_a_longer_name() {
        assert!(mentions_file("dd if=./a.mp3", "a.mp3") && mentions_file(r"cat a\ b", "a b"));
        assert!(mentions_file(r"cat 'it'\''s'", "it's"));
        assert!(!mentions_file("cat data.mp3 a.mp3.gz", "a.mp3"));
    }

    #[test]
    fn a_modified_variable_may_be_used_but_is_not_named() {
        let found = |text| (mentions_variable(text, "IN"), may_use_variable(&words([text]), "IN"));
        assert_eq!(["cat \"$IN\"", "cat ${IN}", "type %IN%"].map(found), [(true, true); 3]);
        assert_eq!(["cat $IN.bak", "cat ${IN%.csv}", "cat $INK"].map(found), [(false, true); 3]);
        assert_eq!(found("cat IN"), (false, false));
    }

    #[test]
    fn written_files_and_created_directories_are_found() {
        let words = words(["mkdir -p a b && fit -o c >d; mkdir e >"]);
        assert_eq!(created_directories(&words), ["a", "e"]);
        assert_eq!([">", "-o"].map(|marker| Vec::from_iter(words_after(&words, marker))), [["d"], ["c"]]);
    }
}
