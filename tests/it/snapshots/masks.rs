//! Hides what differs between two runs of a story, by the rules in `masks.list`.
//!
//! Ids and ports get numbered names, such as `<job2>`, which later commands of the story can use.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use regex_lite::{Captures, Regex};

use crate::support::ports::free_port;

static NUMBERED_NAME: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"<[a-z]+\d+>").unwrap());
static TABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?m)^[A-Z_/.]+  [A-Z_/. ]+\n(.*  .*\n)+").unwrap());

pub(super) struct Masks {
    /// Patterns and their replacements.
    rules: Vec<(Regex, String)>,
    /// Real home directories, and how they are shown.
    homes: Vec<(String, String)>,
    /// Numbered names, and their values.
    names: Vec<(String, String)>,
    /// The words of the commands so far, and the ports of examples. They are the same in every run, so they get no name.
    constants: BTreeSet<String>,
}

impl Masks {
    pub(super) fn read() -> Masks {
        let text = fs::read_to_string(super::file("masks.list")).unwrap();
        let rules = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            let (pattern, replacement) = line.split_once(" =>").unwrap_or_else(|| panic!("`{line}` is not a rule"));
            (Regex::new(&format!("(?m){pattern}")).unwrap(), replacement.trim().to_owned())
        });
        Masks {
            rules: rules.collect(),
            homes: Vec::new(),
            names: Vec::new(),
            constants: ["9101", "9102"].map(str::to_owned).into(),
        }
    }

    pub(super) fn add_home(&mut self, home: &Path, person: &str) {
        for path in [&home.canonicalize().unwrap(), home] {
            self.homes.push((path.display().to_string(), format!("/home/{person}")));
        }
    }

    /// Replaces the numbered names and home directories in a command by their values. A new `<portN>` becomes a free
    /// port, and any other unknown name is the error.
    pub(super) fn reveal(&mut self, command: &str) -> Result<String, String> {
        self.constants.extend(command.split([' ', ':']).map(str::to_owned));
        let mut revealed = command.to_owned();
        for name in NUMBERED_NAME.find_iter(command).map(|found| found.as_str()) {
            if name.starts_with("<port") && self.value(name).is_none() {
                self.names.push((name.to_owned(), free_port().to_string()));
            }
            revealed = revealed.replace(name, self.value(name).ok_or(name)?);
        }
        Ok(self.homes.iter().fold(revealed, |text, (real, shown)| text.replace(shown, real)))
    }

    /// Masks the output of a command.
    pub(super) fn hide(&mut self, output: &str) -> String {
        // The widths of columns depend on the values that are hidden, so tables are laid out again afterwards.
        let mut text = TABLE.replace_all(output, |table: &Captures| separate_cells(&table[0])).into_owned();
        for (real, shown) in &self.homes {
            text = text.replace(real, shown);
        }
        for (pattern, replacement) in &self.rules {
            let replace = |found: &Captures| {
                let mut replaced = String::new();
                found.expand(replacement, &mut replaced);
                match pattern.capture_names().flatten().next() {
                    Some(kind) if self.constants.contains(&found[kind]) => found[0].to_owned(),
                    Some(kind) => replaced.replace("<>", &name_of(&mut self.names, kind, &found[kind])),
                    None => replaced,
                }
            };
            text = pattern.replace_all(&text, replace).into_owned();
        }
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        lines.chunk_by(|a, b| a.contains(CELL_END) && b.contains(CELL_END)).map(align).collect()
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.names.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// The numbered name of a value. A new value gets the lowest number that is free for its kind.
fn name_of(names: &mut Vec<(String, String)>, kind: &str, value: &str) -> String {
    if let Some((name, _)) = names.iter().find(|(name, known)| known == value && name[1..].starts_with(kind)) {
        return name.clone();
    }
    let mut candidates = (1..=names.len() + 1).map(|number| format!("<{kind}{number}>"));
    let name = candidates.find(|name| names.iter().all(|(taken, _)| taken != name)).unwrap();
    names.push((name.clone(), value.to_owned()));
    name
}

/// The ASCII unit separator, which no command prints.
const CELL_END: char = '\x1f';

/// Replaces the padding of a table by [`CELL_END`]. A column begins after two positions that are blank in all rows.
fn separate_cells(table: &str) -> String {
    let rows: Vec<Vec<char>> = table.lines().map(|line| line.chars().collect()).collect();
    let width = rows.iter().map(Vec::len).max().unwrap_or(0);
    let is_blank = |at: usize| rows.iter().all(|row| row.get(at).is_none_or(|letter| *letter == ' '));
    let starts = (2..width).filter(|&at| is_blank(at - 2) && is_blank(at - 1) && !is_blank(at));
    let edges: Vec<usize> = [0].into_iter().chain(starts).chain([width]).collect();
    let mut separated = String::new();
    for row in &rows {
        for edge in edges.windows(2) {
            separated += row.iter().take(edge[1]).skip(edge[0]).collect::<String>().trim();
            separated.push(CELL_END);
        }
        separated.push('\n');
    }
    separated
}

/// Pads the cells of consecutive rows to the left-aligned columns of a table. A line without cells stays as it is.
fn align(lines: &[&str]) -> String {
    let rows: Vec<Vec<&str>> = lines.iter().map(|line| line.split(CELL_END).collect()).collect();
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let mut aligned = String::new();
    for (end, cells) in rows.iter().filter_map(|row| row.split_last()) {
        for (column, cell) in cells.iter().enumerate() {
            aligned += &format!("{cell:0$}  ", width(column).unwrap_or(0));
        }
        aligned += end;
    }
    aligned
}

#[test]
fn runs_that_differ_only_in_ids_times_and_padding_look_the_same() {
    let header = "JOB_ID        EXIT";
    let fast = format!("{header}  AGE    STATUS\n0123abcd-1-9        0.2 s  QUEUED\n0123abcd-1-9 waits\n");
    let slow = format!("{header}  AGE     STATUS\n99887766-1-0        12.0 s  QUEUED\n99887766-1-0 waits\n");
    let mut masks = Masks::read();
    let hidden = masks.hide(&fast);
    assert_eq!(hidden, Masks::read().hide(&slow));
    assert_ne!(hidden, Masks::read().hide(&slow.replace("0 waits", "1 waits")));
    assert_eq!(masks.reveal("why <job1>").unwrap(), "why 0123abcd-1-9");
    assert_eq!(masks.reveal("why <job2>").unwrap_err(), "<job2>");
}
