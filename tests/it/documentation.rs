//! Checks that every link, file, command and option mentioned in the documentation exists. The commands themselves are
//! run by `tests/slow`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::support::pages::{LESSONS, pages, pages_in, read, root};

#[test]
fn portuguese_lessons_have_the_commands_and_output_of_the_english_ones() {
    let blocks = |page: &PathBuf| {
        let blocks: Vec<String> = read(page).split("```").skip(1).step_by(2).map(str::to_owned).collect();
        (page.file_name().map(ToOwned::to_owned), blocks)
    };
    let english = pages_in(Path::new(LESSONS));
    let portuguese = pages_in(&Path::new(LESSONS).join("pt-BR"));
    assert!(english.len() >= 8 && english.len() == portuguese.len(), "{english:?} and {portuguese:?}");
    for (english, portuguese) in english.iter().zip(&portuguese) {
        assert_eq!(blocks(english), blocks(portuguese));
    }
}

/// The anchors that GitHub generates from a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let anchor = |heading: &str| {
        let kept = heading.chars().filter(|letter| letter.is_alphanumeric() || [' ', '-', '_'].contains(letter));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_leads_somewhere() {
    let mut broken = Vec::new();
    let mut count = 0;
    for page in pages() {
        let text = read(&page);
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if target.starts_with("https://") {
                continue;
            }
            count += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let directory = root().join(page.parent().unwrap_or(Path::new("")));
            let file = if file.is_empty() { root().join(&page) } else { directory.join(file) };
            let leads = file.exists()
                && (anchor.is_empty() || fs::read_to_string(&file).is_ok_and(|text| anchors(&text).contains(anchor)));
            if !leads {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(broken.is_empty() && count > 50, "{count} links; broken: {broken:#?}");
}

#[test]
fn every_file_in_a_sentence_exists() {
    let folders = ["src", "tests", "docs", "examples", "packaging", "crates", "benches", "fuzz", ".ci", ".github"];
    let mut missing = Vec::new();
    for page in pages() {
        let text = read(&page);
        let words = text.split(|letter: char| letter.is_whitespace() || "`()[]|,:;#".contains(letter));
        let files = words.filter(|word| word.split_once('/').is_some_and(|(folder, _)| folders.contains(&folder)));
        let gone = files.map(|file| file.trim_end_matches('.')).filter(|file| !exists(file));
        missing.extend(gone.map(|file| format!("{}: {file}", page.display())));
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn a_comment_above_an_example_names_tests_that_exist() {
    let mut count = 0;
    for page in pages() {
        for comment in read(&page).lines().filter_map(|line| line.strip_prefix("<!-- tested by ")) {
            let tests = comment.trim_end_matches(" -->");
            assert!(tests.split(", ").all(exists), "{}: {tests}", page.display());
            count += 1;
        }
    }
    assert!(count > 20, "{count}");
}

/// Whether the file exists in the repository, with or without an added `.rs`.
fn exists(file: &str) -> bool {
    root().join(file).exists() || root().join(format!("{file}.rs")).exists()
}

/// Parses the options of each command from its page in docs/commands. A master's options are also listed under
/// `mutirao`.
fn options() -> BTreeMap<String, BTreeSet<String>> {
    let mut options = BTreeMap::<String, BTreeSet<String>>::new();
    for page in pages_in(Path::new("docs/commands")) {
        let text = read(&page);
        let Some((command, rest)) = text.strip_prefix("# mutirao ").and_then(|text| text.split_once('\n')) else {
            continue;
        };
        let lines = rest.lines().filter(|line| line.starts_with("| `") || line.starts_with("[Shared options]"));
        let words = lines.filter_map(|line| line.split('`').nth(1)).flat_map(|code| code.split([' ', ',', '[', '=']));
        options.insert(command.to_owned(), words.filter(|word| word.starts_with('-')).map(str::to_owned).collect());
    }
    options.insert("mutirao".to_owned(), options["master"].clone());
    // `up` also forwards master and worker options, which its help does not list.
    let passed_on = &options["mutirao"] | &options["worker"];
    options.entry("up".to_owned()).or_default().extend(passed_on);
    options
}

/// Describes the problem if a page shows a command or option that does not exist.
fn misnamed(shown: &str, options: &BTreeMap<String, BTreeSet<String>>) -> Option<String> {
    let name = |word: &str| word.split(['=', '[']).next().unwrap_or_default().to_owned();
    let is_option = |word: &str| word.starts_with("--") && word.len() > 2;
    // Options in quotes are for another program.
    let shown: String = shown.split('\'').step_by(2).collect();
    let words: Vec<&str> = shown.split_whitespace().take_while(|word| !["--", "#", "|", ">"].contains(word)).collect();
    let words = match words[..] {
        [option, ..] if is_option(option) => {
            let known = options.values().any(|options| options.contains(&name(option)));
            return (!known).then(|| format!("no command has {option}"));
        }
        ["node" | "mutirao", "help", ..] => return None,
        ["node" | "mutirao", ref words @ ..] => words,
        _ => return None,
    };
    let is_plain = |word: &str| word.starts_with(|letter: char| letter.is_ascii_lowercase());
    let plain = words.iter().take_while(|word| is_plain(word)).count();
    let longest = (1..=plain).rev().map(|count| words[..count].join(" ")).find(|path| options.contains_key(path));
    let command = longest.unwrap_or_else(|| if plain == 0 { "mutirao" } else { words[0] }.to_owned());
    let Some(known) = options.get(&command) else { return Some(format!("there is no command {command}")) };
    // Only a command group, such as `job`, has no options.
    if known.is_empty()
        && options.keys().any(|other| other.starts_with(&format!("{command} ")))
        && plain > command.split(' ').count()
    {
        return Some(format!("{command} has no such subcommand"));
    }
    let general = ["--help", "--version"];
    let wrong = words
        .iter()
        .copied()
        .filter(|word| is_option(word))
        .find(|word| !known.contains(&name(word)) && !general.contains(word));
    wrong.map(|word| format!("{command} has no option {word}"))
}

#[test]
fn every_command_and_option_in_a_sentence_exists() {
    let options = options();
    let mut wrong = Vec::new();
    let mut count = 0;
    for page in pages() {
        let text = read(&page);
        let mut in_block = false;
        let mut in_console = false;
        let mut lists_removed = false;
        for (line, text) in text.lines().enumerate() {
            if let Some(language) = text.strip_prefix("```") {
                in_block = !in_block;
                in_console = language == "console";
            }
            lists_removed = text == "| Removed | Use |" || lists_removed && text.starts_with('|');
            // The first column of these tables contains removed commands, or those of other programs.
            let text = match text.split_once(" | ") {
                Some((_, current)) if lists_removed || page.ends_with("migrating.md") => current,
                _ => text,
            };
            let shown: Vec<&str> = match in_block {
                // Skip output lines in console blocks, since they may also begin with the word `node`.
                true if in_console && !text.starts_with("$ ") => Vec::new(),
                true => vec![text.trim_start_matches("$ ").trim()],
                false => text.split('`').skip(1).step_by(2).collect(),
            };
            count += shown.len();
            let errors = shown.iter().filter_map(|shown| Some((shown, misnamed(shown, &options)?)));
            wrong.extend(errors.map(|(shown, error)| format!("{}:{}: `{shown}`: {error}", page.display(), line + 1)));
        }
    }
    assert!(wrong.is_empty() && count > 500, "of {count}: {wrong:#?}");
}
