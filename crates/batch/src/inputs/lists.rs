//! The lists after `:::` and in the files after `::::`, and all combinations of their values. Ranges and combinations
//! are expanded lazily.

use std::ffi::OsString;
use std::path::Path;

use super::{InputLayout, InputValues, records};

/// The separator that introduces files, each of which contains a list.
pub const FILES: &str = "::::";

/// Whether this word is `:::` or `::::`, which begin a list of values or of files. With a trailing `+`, the list is
/// zipped with the one before it.
pub fn is_separator(word: &[u8]) -> bool {
    matches!(word, b":::" | b":::+" | b"::::" | b"::::+")
}

#[derive(Debug)]
enum ValueListItem {
    Word(Vec<u8>),
    /// `count` numbers, padded with zeros to `width` characters.
    Range {
        first: i128,
        step: i128,
        count: u128,
        width: usize,
    },
}

impl ValueListItem {
    /// Parses `FIRST..LAST` and `FIRST..LAST..STEP` like bash's brace expansion. Any other word is a literal.
    fn new(word: &[u8], warnings: &mut Vec<String>) -> Result<ValueListItem, String> {
        let text = str::from_utf8(word).unwrap_or_default();
        let numbers: Vec<&str> = text.split("..").collect();
        let is_number = |text: &&str| text.parse::<f64>().is_ok() && !text.contains(char::is_alphabetic);
        if !matches!(numbers.len(), 2 | 3) || !numbers.iter().all(is_number) {
            return Ok(ValueListItem::Word(word.to_vec()));
        }
        if numbers.iter().any(|number| number.contains('.')) {
            return Err(format!(
                "the range {text} needs whole numbers; list fractions with `seq`, or pass that text on standard input"
            ));
        }
        let parse = |number: &str| {
            number
                .parse::<i64>()
                .map(i128::from)
                .map_err(|_| format!("the range {text} has a number that is too large"))
        };
        let first = parse(numbers[0])?;
        let last = parse(numbers[1])?;
        let step = numbers.get(2).map_or(Ok(1), |step| parse(step))?.abs();
        if step == 0 {
            return Err(format!("the range {text} has the step 0, so it would never end"));
        }
        if Path::new(text).exists() {
            warnings.push(format!(
                "{text} is a range, unlike in GNU parallel; if you mean the file of that name, write ./{text}"
            ));
        }
        let ends = &numbers[..2];
        let is_padded = ends.iter().any(|end| matches!(end.trim_start_matches('-').as_bytes(), [b'0', _, ..]));
        Ok(ValueListItem::Range {
            first,
            step: if first <= last { step } else { -step },
            count: ((last - first) / step).unsigned_abs() + 1,
            width: if is_padded { ends[0].len().max(ends[1].len()) } else { 0 },
        })
    }

    fn count(&self) -> u128 {
        if let ValueListItem::Range { count, .. } = self { *count } else { 1 }
    }

    fn value(&self, nth: u128) -> Vec<u8> {
        match self {
            ValueListItem::Word(word) => word.clone(),
            ValueListItem::Range { first, step, width, .. } => {
                format!("{:0width$}", first + step * nth as i128).into_bytes()
            }
        }
    }
}

/// A list of values, with a cursor at the next one.
#[derive(Debug, Default)]
struct ValueList {
    /// The list's name, which is empty without a header.
    name: Vec<u8>,
    items: Vec<ValueListItem>,
    item: usize,
    nth: u128,
}

impl ValueList {
    fn from_words(
        mut words: &[OsString],
        layout: &InputLayout,
        warnings: &mut Vec<String>,
    ) -> Result<ValueList, String> {
        let mut list = ValueList::default();
        if layout.has_header
            && let Some(name) = words.split_off_first()
        {
            list.name = name.as_encoded_bytes().to_vec();
        }
        for word in words.iter().map(|word| word.as_encoded_bytes()) {
            if word.contains(&b'\n') && !layout.null {
                warnings.push(
                    "a value with line breaks is one input, unlike in GNU parallel; pipe it in to split it, or add -0"
                        .to_owned(),
                );
            }
            list.items.push(ValueListItem::new(word, warnings)?);
        }
        Ok(list)
    }

    fn from_file(path: &OsString, layout: &InputLayout) -> Result<ValueList, String> {
        let mut values = records::open(path.as_ref(), layout.null)?;
        let name = if layout.has_header { values.next().transpose()? } else { None };
        let items = values.map(|value| value.map(ValueListItem::Word)).collect::<Result<_, _>>()?;
        Ok(ValueList { name: name.unwrap_or_default(), items, ..ValueList::default() })
    }

    /// Advances to the next value, wrapping around after the last.
    fn advance(&mut self) {
        self.nth = (self.nth + 1) % self.items[self.item].count();
        if self.nth == 0 {
            self.item = (self.item + 1) % self.items.len();
        }
    }
}

/// Lists that are zipped: they all advance to their next value together.
#[derive(Debug)]
struct LinkedLists {
    lists: Vec<ValueList>,
    length: u128,
    position: u128,
}

impl LinkedLists {
    /// Advances all lists. After the last values, wraps around and returns false.
    fn advance(&mut self) -> bool {
        self.position = (self.position + 1) % self.length;
        for list in &mut self.lists {
            if self.position > 0 {
                list.advance();
            } else {
                list.item = 0;
                list.nth = 0;
            }
        }
        self.position > 0
    }
}

/// The Cartesian product of the lists. The last list changes fastest.
#[derive(Debug)]
pub(super) struct Combinations {
    groups: Vec<LinkedLists>,
    has_ended: bool,
}

impl Combinations {
    /// Parses the arguments after the command.
    pub(super) fn new(
        words: &[OsString],
        layout: &InputLayout,
        warnings: &mut Vec<String>,
    ) -> Result<Combinations, String> {
        let mut all = Combinations { groups: Vec::new(), has_ended: false };
        for part in words.chunk_by(|_, next| !is_separator(next.as_encoded_bytes())) {
            let separator = part[0].to_string_lossy();
            let lists = match &part[1..] {
                _ if !is_separator(separator.as_bytes()) => {
                    return Err(format!(
                        "unexpected `{separator}`; put the whole command in quotes, and inputs after :::"
                    ));
                }
                values if !separator.starts_with(FILES) => vec![ValueList::from_words(values, layout, warnings)?],
                [] => return Err(format!("expected a file after {separator}")),
                paths => paths.iter().map(|path| ValueList::from_file(path, layout)).collect::<Result<_, _>>()?,
            };
            for list in lists {
                let length = list.items.iter().map(ValueListItem::count).sum();
                all.has_ended |= length == 0;
                match all.groups.last_mut() {
                    Some(group) if layout.link || separator.ends_with('+') => {
                        group.length = if layout.link { group.length.max(length) } else { group.length.min(length) };
                        group.lists.push(list);
                    }
                    _ => all.groups.push(LinkedLists { lists: vec![list], length, position: 0 }),
                }
            }
        }
        Ok(all)
    }

    fn lists(&self) -> impl Iterator<Item = &ValueList> {
        self.groups.iter().flat_map(|group| &group.lists)
    }

    /// The name of each list.
    pub(super) fn header(&self) -> InputValues {
        self.lists().map(|list| list.name.clone()).collect()
    }

    /// The total number of combinations, or `None` on overflow. Call this before iterating.
    pub(super) fn total(&self) -> Option<u64> {
        let mut lengths = self.groups.iter().map(|group| group.length);
        lengths.try_fold(u128::from(!self.has_ended), u128::checked_mul)?.try_into().ok()
    }
}

impl Iterator for Combinations {
    type Item = InputValues;

    fn next(&mut self) -> Option<InputValues> {
        if self.has_ended {
            return None;
        }
        let values = self.lists().map(|list| list.items[list.item].value(list.nth)).collect();
        self.has_ended = !self.groups.iter_mut().rev().any(LinkedLists::advance);
        Some(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(words: &str) -> Result<Combinations, String> {
        Combinations::new(
            &words.split(' ').map(OsString::from).collect::<Vec<_>>(),
            &InputLayout::default(),
            &mut Vec::new(),
        )
    }

    fn first(words: &str) -> String {
        let combinations = open(words).unwrap().take(9).map(|values| String::from_utf8(values.join(&b',')).unwrap());
        combinations.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_last_list_changes_fastest() {
        assert_eq!(first("::: a b ::: 1..2 x"), "a,1 a,2 a,x b,1 b,2 b,x");
        assert_eq!(open("::: a b ::: 1..2 x").unwrap().total(), Some(6));
        assert_eq!(first("::: a b :::"), "");
    }

    #[test]
    fn paired_lists_end_with_the_shortest() {
        assert_eq!(first("::: x y ::: 1..3 :::+ a b"), "x,1,a x,2,b y,1,a y,2,b");
        assert_eq!(open("::: x y ::: 1..3 :::+ a b").unwrap().total(), Some(4));
    }

    #[test]
    fn ranges_count_as_in_bash() {
        assert_eq!(first("::: 08..10 2..-1 0..0"), "08 09 10 2 1 0 -1 0");
        assert_eq!(first("::: 0..10..4 9..1..-5 -01..1"), "0 4 8 9 4 -01 000 001");
        assert_eq!(first("::: ../a v1..v2 1.. 1e1..2"), "../a v1..v2 1.. 1e1..2");
    }

    #[test]
    fn huge_ranges_are_not_expanded() {
        let all = "::: -9223372036854775808..9223372036854775807";
        assert_eq!(open(&[all; 3].join(" ")).unwrap().total(), None);
        assert!(first(all).starts_with("-9223372036854775808 -9223372036854775807 "));
    }

    #[test]
    fn mistakes_are_named() {
        for (words, cause) in [
            ("{} ::: a", "quotes"),
            ("::: a ::::", "expected a file"),
            ("::: a :::: missing", "missing: "),
            ("::: 1..5..0", "step"),
            ("::: 0.1..0.3", "`seq`"),
            ("::: 1...3", "whole numbers"),
            ("::: 1..99999999999999999999", "large"),
        ] {
            assert!(open(words).unwrap_err().contains(cause), "{words}");
        }
    }
}
