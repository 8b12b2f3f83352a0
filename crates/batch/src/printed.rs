//! Finds the JSON object in what a job has printed. `assets/results-data.js` does the same for the dashboard.

/// The words that Python prints for non-finite numbers, which JSON lacks.
const NOT_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

/// Splits the output into the text that may be its JSON result, and all other text. The candidate begins at the last
/// `{` that starts a line, and is not validated here. Earlier objects are taken to be progress reports.
pub(crate) fn split(output: &str) -> Option<(&str, String)> {
    let begins_line = |at: &usize| *at == 0 || output[..*at].ends_with(['\n', '\r']);
    let start = output.rmatch_indices('{').map(|(at, _)| at).find(begins_line)?;
    let (before, rest) = output.split_at(start);
    let mut length = 0;
    for line in rest.split_inclusive('\n') {
        length += line.len();
        // In a multi-line object, the inner lines are indented, so an unindented line that ends with `}` closes it.
        if line.starts_with(['{', '}']) && line.trim_end().ends_with('}') {
            break;
        }
    }
    let (object, after) = rest.split_at(length);
    Some((object, format!("{before}{after}")))
}

/// Puts quotes around each [`NOT_FINITE`] word, so that the text becomes valid JSON.
pub(crate) fn with_quoted_numbers(mut rest: &str) -> String {
    let mut json = String::with_capacity(rest.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    while let Some(letter) = rest.chars().next() {
        if !is_in_string && let Some(word) = NOT_FINITE.into_iter().find(|word| rest.starts_with(word)) {
            json.extend(["\"", word, "\""]);
            rest = &rest[word.len()..];
            continue;
        }
        is_in_string ^= letter == '"' && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        json.push(letter);
        rest = &rest[letter.len_utf8()..];
    }
    json
}
