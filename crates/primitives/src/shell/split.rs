//! Splits shell text into words, without expanding anything.

/// Control operators, which end an unquoted word as whitespace does.
const CONTROL: &str = ";|&()`";

pub(super) const QUOTES: &str = "'\"";

/// Characters that may precede a path, as in `<in`, `>out` and `--file=name`.
const BEFORE_PATH: &str = "<>=";

fn ends_word(ch: char, separators: &str) -> bool {
    ch.is_whitespace() || CONTROL.contains(ch) || separators.contains(ch)
}

/// Splits at whitespace, control operators and `separators`, even within quotes. Skips empty words.
pub(super) fn split<'a>(text: &'a str, separators: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(|ch| ends_word(ch, separators)).filter(|word| !word.is_empty())
}

/// Splits a command's arguments into words, dropping quotes and operators. Quoted text is split too, because it may be
/// code. Each `>` is kept as a word, so that callers can recognise outputs.
pub fn words<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let line = Vec::from_iter(arguments).join(" ").replace('>', " > ");
    split(&line, "'\"<=").map(str::to_owned).collect()
}

/// Splits `text` at quote characters only, so that names with spaces stay intact.
fn between_quotes(text: &str) -> impl Iterator<Item = &str> {
    text.split(|ch| QUOTES.contains(ch))
}

/// Returns every part of a line that could be a path, possibly with duplicates. Targets of `>` are included only if
/// `with_overwritten` is set.
pub fn possible_paths(line: &str, with_overwritten: bool) -> Vec<String> {
    let mut paths = Vec::new();
    // Quotes may hold one name with spaces, or code with several names.
    for word in unquoted_words(line, with_overwritten) {
        paths.extend(split(&word, BEFORE_PATH).chain(between_quotes(&word)).map(str::to_owned));
        paths.push(word);
    }
    paths.push(line.to_owned());
    paths.retain(|path| !path.is_empty());
    paths
}

/// Splits a line into its simple commands, and those into words without their quotes. Comments are left out.
pub fn simple_commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars().chain(['\n']).peekable();
    while let Some(ch) = chars.next() {
        match (ch, quote) {
            _ if quote == Some(ch) => quote = None,
            ('\'' | '"', None) => {
                word.get_or_insert_default();
                quote = Some(ch);
            }
            ('\\', None) => match chars.next() {
                Some('\n') | None => {}
                Some(escaped) => word.get_or_insert_default().push(escaped),
            },
            ('#', None) if word.is_none() => while chars.next_if(|next| *next != '\n').is_some() {},
            (_, None) if ends_word(ch, "<>") => {
                words.extend(word.take());
                if (ch == '\n' || CONTROL.contains(ch)) && !words.is_empty() {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.get_or_insert_default().push(ch),
        }
    }
    commands
}

/// Splits a line into words as a shell does, and removes its quotes. Targets of `>` are included only if
/// `with_overwritten` is set.
pub(super) fn unquoted_words(line: &str, with_overwritten: bool) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    // The number of `>` before the word.
    let mut arrows = 0;
    let mut chars = line.chars().chain([' ']);
    while let Some(ch) = chars.next() {
        match (ch, quote) {
            _ if quote == Some(ch) => quote = None,
            ('\'' | '"', None) => quote = Some(ch),
            ('\\', None) if cfg!(unix) => word.extend(chars.next()),
            (_, None) if ends_word(ch, BEFORE_PATH) => {
                if !word.is_empty() {
                    if arrows != 1 || with_overwritten {
                        words.push(word.clone());
                    }
                    word.clear();
                    arrows = 0;
                }
                arrows += usize::from(ch == '>');
            }
            _ => word.push(ch),
        }
    }
    words.push(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simple_commands_end_at_unquoted_operators() {
        let found = simple_commands("cd 'a b' && uv run --with='x>1' \\\n '' a\\;b>out # it's\n(c)");
        assert_eq!(found, [&["cd", "a b"][..], &["uv", "run", "--with=x>1", "", "a;b", "out"], &["c"]]);
    }

    #[test]
    fn words_lose_their_quotes_and_all_operators_but_redirections_of_output() {
        let found = words(["sh", "-c", "fit --in='a b'<c|(d&&`e`)>>\"f\";"]);
        assert_eq!(found, ["sh", "-c", "fit", "--in", "a", "b", "c", "d", "e", ">", ">", "f"]);
    }

    #[test]
    fn quoted_text_may_be_one_path_or_code_with_several() {
        let paths = possible_paths(r#"cat 'a b' --in=c; python3 -c "open('d e')" 'unclosed"#, false);
        for path in ["a b", "a", "b", "c", "d e", "unclosed"] {
            assert!(paths.iter().any(|found| found == path), "{path} is not among {paths:?}");
        }
        assert_eq!(possible_paths(r"cat a\ b", false).contains(&"a b".to_owned()), cfg!(unix));
    }

    #[test]
    fn an_overwritten_file_counts_only_on_request_but_an_appended_one_always() {
        let has = |line, with_overwritten| possible_paths(line, with_overwritten).contains(&"out".to_owned());
        assert_eq!([has("a > out", false), has("a > out", true), has("a >>out", false)], [false, true, true]);
    }
}
