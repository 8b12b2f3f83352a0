//! Reshapes inputs as GNU parallel does: splits them into columns, takes names from a header, and groups them into jobs.

use std::iter;
use std::str::FromStr;

use mutirao_wire::InvalidInput;

use super::{InputValues, LazyItems, readable};

/// The options that determine how input lists and files are split and grouped into each job's values.
#[derive(Clone, Debug, Default)]
pub struct InputLayout {
    /// Whether NUL bytes separate the values in a file, instead of line breaks.
    pub null: bool,
    /// Whether to zip the lists instead of forming all combinations. Zipping continues until the longest list ends.
    pub link: bool,
    pub columns: Option<ColumnSeparator>,
    /// Whether the first value of each list is its name.
    pub has_header: bool,
    /// How many inputs a job gets. With 0, each input still makes a job, but is not passed to it.
    pub per_job: Option<usize>,
    /// Whether `-N` was given, with which GNU parallel repeats a word such as `{}.out` for each of a job's values. That
    /// is not supported here, so a job that would need it is an error.
    pub repeats_words: bool,
    pub skips_blank: bool,
}

impl InputLayout {
    /// Whether a job's number of values may differ from the number of lists.
    pub fn reshapes(&self) -> bool {
        self.columns.is_some() || self.has_header || self.per_job.is_some()
    }

    fn split(&self, values: InputValues) -> InputValues {
        match &self.columns {
            Some(separator) => values.iter().flat_map(|value| separator.split(value)).collect(),
            None if self.has_header => {
                values.iter().flat_map(|value| value.split(|byte| *byte == b'\t')).map(Vec::from).collect()
            }
            None => values,
        }
    }

    /// The names of the columns in a header. Fails if two are equal.
    pub(super) fn names(&self, header: InputValues) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        for field in self.split(header) {
            let name = if field.is_empty() { (names.len() + 1).to_string() } else { readable(&field) };
            if names.contains(&name) {
                return Err(format!("--header: two columns have the name `{}`", mutirao_wire::quote(&name, 40)));
            }
            names.push(name);
        }
        Ok(names)
    }

    /// The number of jobs for this many inputs, if it is known in advance.
    pub(super) fn jobs(&self, inputs: u64) -> Option<u64> {
        (!self.skips_blank).then(|| inputs.div_ceil(self.inputs_per_job() as u64))
    }

    fn inputs_per_job(&self) -> usize {
        self.per_job.unwrap_or(1).max(1)
    }

    /// The values of each job.
    pub(super) fn apply(self, inputs: LazyItems<InputValues>) -> impl Iterator<Item = Result<InputValues, String>> {
        let is_skipped =
            move |values: &InputValues| self.skips_blank && values.iter().all(|it| it.trim_ascii().is_empty());
        let mut inputs = inputs.filter(move |input| !input.as_ref().is_ok_and(is_skipped)).fuse();
        iter::from_fn(move || match inputs.by_ref().take(self.inputs_per_job()).collect::<Result<Vec<_>, _>>() {
            Ok(group) if group.is_empty() => None,
            Ok(_) if self.per_job == Some(0) => Some(Ok(Vec::new())),
            group => Some(group.map(|group| self.split(group.concat()))),
        })
    }
}

/// A `--colsep` pattern. Only a subset of regular expressions is supported: a literal string, or one character class
/// with an optional `+`.
#[derive(Clone, Debug)]
pub struct ColumnSeparator {
    /// The bytes that match at each position of the separator.
    classes: Vec<Vec<u8>>,
    repeats: bool,
}

const EXPECTED: &str = r"expected a text such as ',', '\t' or '\|', or one class such as '[,;]', ' +' or '\s+'";

impl FromStr for ColumnSeparator {
    type Err = InvalidInput;

    fn from_str(pattern: &str) -> Result<ColumnSeparator, InvalidInput> {
        let mut classes = Vec::new();
        let mut bytes = pattern.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b'+' if classes.len() == 1 && bytes.len() == 0 => {
                    return Ok(ColumnSeparator { classes, repeats: true });
                }
                b'\\' => classes.push(escaped(bytes.next())?),
                b'[' => classes.push(bracketed(&mut bytes)?),
                _ if b"+*?.|(){^$".contains(&byte) => return Err(EXPECTED.into()),
                _ => classes.push(vec![byte]),
            }
        }
        if classes.is_empty() { Err(EXPECTED.into()) } else { Ok(ColumnSeparator { classes, repeats: false }) }
    }
}

fn escaped(byte: Option<u8>) -> Result<Vec<u8>, &'static str> {
    match byte {
        Some(b't') => Ok(vec![b'\t']),
        Some(b's') => Ok(b" \t\n\x0b\x0c\r".to_vec()),
        Some(byte) if byte.is_ascii_punctuation() || byte == b' ' => Ok(vec![byte]),
        _ => Err(EXPECTED),
    }
}

fn bracketed(bytes: &mut impl Iterator<Item = u8>) -> Result<Vec<u8>, &'static str> {
    let mut class = Vec::new();
    loop {
        match bytes.next() {
            Some(b']') if !class.is_empty() => return Ok(class),
            Some(b'\\') => class.extend(escaped(bytes.next())?),
            None | Some(b'^' | b'-' | b'[' | 128..) => return Err(EXPECTED),
            Some(byte) => class.push(byte),
        }
    }
}

impl ColumnSeparator {
    /// The columns of a line, without the whitespace around them.
    fn split(&self, mut line: &[u8]) -> InputValues {
        let width = self.classes.len();
        let matches = |text: &[u8]| text.iter().zip(&self.classes).all(|(byte, class)| class.contains(byte));
        let mut columns = Vec::new();
        while let Some(at) = line.windows(width).position(matches) {
            columns.push(line[..at].trim_ascii().to_vec());
            line = &line[at + width..];
            while self.repeats && line.get(..1).is_some_and(matches) {
                line = &line[1..];
            }
        }
        columns.push(line.trim_ascii().to_vec());
        columns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_separator_splits_like_its_regular_expression_or_is_refused() {
        for (pattern, line, expected) in [
            (r"\t", " a \t\tb\t", "a//b/"),
            (r"\s+", " a \tb", "/a/b"),
            (r"[,\t]", "a,b\tc", "a/b/c"),
            (r"\|\|", "a|b||c", "a|b/c"),
        ] {
            let columns = pattern.parse::<ColumnSeparator>().unwrap().split(line.as_bytes());
            assert_eq!(columns.join(&b'/'), expected.as_bytes(), "{pattern}");
        }
        for pattern in ["", "|", ".", "+", ", +", " *", "[a-z]", "[^a]", "[a", r"\d", "\\"] {
            assert!(pattern.parse::<ColumnSeparator>().is_err(), "{pattern}");
        }
    }
}
