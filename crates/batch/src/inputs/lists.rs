//! The lists after `:::`, with their ranges, and all combinations of their values. Nothing is expanded ahead of its
//! use.

use super::Values;

/// The word that begins a list.
pub const LIST: &str = ":::";

#[derive(Debug)]
enum Item {
    Word(Vec<u8>),
    /// `count` numbers, padded with zeros to `width` characters.
    Range {
        first: i128,
        step: i128,
        count: u128,
        width: usize,
    },
}

impl Item {
    /// Reads `FIRST..LAST` and `FIRST..LAST..STEP` as bash does within braces. Any other word stands for itself.
    fn new(word: &[u8], warnings: &mut Vec<String>) -> Result<Item, String> {
        let text = str::from_utf8(word).unwrap_or_default();
        let numbers: Vec<&str> = text.split("..").collect();
        let is_number = |text: &&str| text.parse::<f64>().is_ok() && !text.contains(char::is_alphabetic);
        if !matches!(numbers.len(), 2 | 3) || !numbers.iter().all(is_number) {
            return Ok(Item::Word(word.to_vec()));
        }
        if numbers.iter().any(|number| number.contains('.')) {
            warnings.push(format!("{text} is one input: a range has whole numbers; seq prints others"));
            return Ok(Item::Word(word.to_vec()));
        }
        let parse = |number: &str| {
            number.parse::<i64>().map(i128::from).map_err(|_| format!("the range {text} has too large a number"))
        };
        let first = parse(numbers[0])?;
        let last = parse(numbers[1])?;
        let step = numbers.get(2).map_or(Ok(1), |step| parse(step))?.abs();
        if step == 0 {
            return Err(format!("the range {text} has the step 0, so it would never end"));
        }
        let ends = &numbers[..2];
        let is_padded = ends.iter().any(|end| matches!(end.trim_start_matches('-').as_bytes(), [b'0', _, ..]));
        Ok(Item::Range {
            first,
            step: if first <= last { step } else { -step },
            count: ((last - first) / step).unsigned_abs() + 1,
            width: if is_padded { ends[0].len().max(ends[1].len()) } else { 0 },
        })
    }

    fn count(&self) -> u128 {
        if let Item::Range { count, .. } = self { *count } else { 1 }
    }

    fn value(&self, nth: u128) -> Vec<u8> {
        match self {
            Item::Word(word) => word.clone(),
            Item::Range { first, step, width, .. } => format!("{:0width$}", first + step * nth as i128).into_bytes(),
        }
    }
}

/// A list, and the place of its next value.
#[derive(Debug, Default)]
struct List {
    items: Vec<Item>,
    item: usize,
    nth: u128,
}

impl List {
    /// Goes to the next value. After the last one it begins again, and returns false.
    fn advance(&mut self) -> bool {
        self.nth = (self.nth + 1) % self.items[self.item].count();
        if self.nth == 0 {
            self.item = (self.item + 1) % self.items.len();
        }
        self.nth > 0 || self.item > 0
    }
}

/// All combinations of one value of each list. The last list changes fastest.
#[derive(Debug)]
pub(super) struct Combinations {
    lists: Vec<List>,
    has_ended: bool,
}

impl Combinations {
    /// Reads the words behind the command.
    pub(super) fn new(words: &[Vec<u8>], warnings: &mut Vec<String>) -> Result<Combinations, String> {
        let mut lists = Vec::<List>::new();
        for word in words {
            let shown = String::from_utf8_lossy(word);
            match (&*shown, lists.last_mut()) {
                (LIST, _) => lists.push(List::default()),
                (":::+" | "::::" | "::::+", _) => {
                    return Err(format!("{shown} is known only to GNU parallel; use --csv FILE, or standard input"));
                }
                (_, Some(list)) => list.items.push(Item::new(word, warnings)?),
                (_, None) => {
                    return Err(format!("unexpected `{shown}`; put the whole command in quotes, and inputs after :::"));
                }
            }
        }
        Ok(Combinations { has_ended: lists.iter().any(|list| list.items.is_empty()), lists })
    }

    /// The names of the values, which are the numbers of the lists.
    pub(super) fn names(&self) -> Vec<String> {
        (1..=self.lists.len()).map(|number| number.to_string()).collect()
    }

    /// How many combinations there are. `None` if that is too large a number.
    pub(super) fn total(&self) -> Option<u64> {
        let mut counts = self.lists.iter().map(|list| list.items.iter().map(Item::count).sum());
        counts.try_fold(1, u128::checked_mul)?.try_into().ok()
    }
}

impl Iterator for Combinations {
    type Item = Values;

    fn next(&mut self) -> Option<Values> {
        if self.has_ended {
            return None;
        }
        let values = self.lists.iter().map(|list| list.items[list.item].value(list.nth)).collect();
        self.has_ended = !self.lists.iter_mut().rev().any(List::advance);
        Some(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(words: &str) -> Result<Combinations, String> {
        Combinations::new(&words.split(' ').map(Vec::from).collect::<Vec<_>>(), &mut Vec::new())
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
    fn ranges_count_as_in_bash() {
        assert_eq!(first("::: 08..10 2..-1 0..0"), "08 09 10 2 1 0 -1 0");
        assert_eq!(first("::: 0..10..4 9..1..-5 -01..1"), "0 4 8 9 4 -01 000 001");
        assert_eq!(first("::: ../a v1..v2 1.. 0.1..0.3 1e1..2 1...3"), "../a v1..v2 1.. 0.1..0.3 1e1..2 1...3");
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
            ("::: a :::+ b", "GNU"),
            ("::: 1..5..0", "step"),
            ("::: 1..99999999999999999999", "large"),
        ] {
            assert!(open(words).unwrap_err().contains(cause), "{words}");
        }
    }
}
