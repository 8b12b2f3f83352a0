//! Refuses what a spreadsheet means differently from a program: decimal commas, and rows of units or totals.
//!
//! Nothing is converted or skipped, because `0,1` may be a list and `total` a name. Quotes say that a value, or a whole
//! row, is meant as it stands. A row is judged by those before it and at most one more, so a pipe is read as it arrives.

use std::io::Read;

use mutirao_wire::quote;

use super::rows::{CsvRows, TableRow};
use super::{InputValues, readable};

/// The first words of the labels that spreadsheets give to a sum.
const TOTAL_LABELS: [&str; 9] = ["total", "totals", "subtotal", "grand", "sum", "soma", "suma", "summe", "gesamt"];

/// Common units that have none of the signs by which [`is_unit`] knows the others.
const UNITS: &str = "s ms us ns sec seconds h hours d days years m km cm mm um nm g kg mg ug t l ml ul mol mmol k c \
    pa kpa bar hz khz mhz v mv w kw j kj ev ppm bp kb mb gb deg usd eur";

/// What the rows so far have in one column.
#[derive(Clone, Copy, Default)]
struct ColumnSummary {
    filled: u64,
    numbers: u64,
    sum: f64,
}

/// The rows of a table, with an error in place of each one that is not plain data.
pub(super) struct DataRows<R> {
    rows: CsvRows<R>,
    /// For each column, whether the command uses it.
    used: Vec<bool>,
    /// The second row, if it was read to judge the first.
    second: Option<TableRow>,
    columns: Vec<ColumnSummary>,
    count: u64,
}

impl<R: Read> DataRows<R> {
    pub(super) fn new(rows: CsvRows<R>, is_used: impl Fn(usize) -> bool) -> DataRows<R> {
        let used = Vec::from_iter((0..rows.names.len()).map(is_used));
        DataRows { columns: vec![ColumnSummary::default(); used.len()], rows, used, second: None, count: 0 }
    }

    fn check(&mut self, row: TableRow) -> Result<InputValues, String> {
        let cells = cells_of(&row);
        let is_all_quoted = row.quoted.iter().all(|is_quoted| *is_quoted);
        if !is_all_quoted && let Some(what) = self.summary_kind(&cells)? {
            return Err(format!(
                "line {} seems to hold {what}; remove it, or put each of its fields in quotes to give it a job",
                row.line
            ));
        }
        // PowerShell quotes every field, so in its tables the quotes say nothing about a number.
        let ignores_quotes = is_all_quoted && self.rows.separator == Some(b';');
        let is_misread =
            |at: &usize| self.used[*at] && (ignores_quotes || !row.quoted[*at]) && has_decimal_comma(&cells[*at]);
        if let Some(at) = (0..cells.len()).find(is_misread) {
            let how = if ignores_quotes { "separate the fields with commas" } else { "put the value in quotes" };
            return Err(format!(
                "line {}: `{}` in the column `{}` has a comma, but programs expect a decimal point; write the number \
                 with a point, or {how} to keep its comma",
                row.line,
                quote(&cells[at], 40),
                quote(&self.rows.names[at], 40)
            ));
        }
        self.count += 1;
        for (column, cell) in self.columns.iter_mut().zip(&cells) {
            column.filled += u64::from(!cell.is_empty());
            if let Some(value) = number(cell) {
                column.numbers += 1;
                column.sum += value;
            }
        }
        Ok(row.fields)
    }

    /// What the next row holds, if that is not data.
    fn summary_kind(&mut self, cells: &[String]) -> Result<Option<&'static str>, String> {
        if self.count > 0 {
            return Ok(self.is_totals(cells).then_some("totals"));
        }
        let has_no_label = cells[0].is_empty() || cells[0] == "-";
        if cells.iter().any(|cell| number(cell).is_some()) || !has_no_label && !cells.iter().any(|cell| is_unit(cell)) {
            return Ok(None);
        }
        self.second = self.rows.next().transpose()?;
        let below = self.second.as_ref().map(cells_of).unwrap_or_default();
        let names_unit = |(cell, below): (&String, &String)| {
            number(below).is_some() && (is_unit(cell) || has_no_label && cell.contains(char::is_alphabetic))
        };
        Ok(cells.iter().zip(&below).any(names_unit).then_some("units"))
    }

    /// A label, a sum or an empty cell also occurs in ordinary data, so it takes two of them.
    fn is_totals(&self, cells: &[String]) -> bool {
        let columns = || self.columns.iter().zip(cells);
        let is_gap = |(column, cell): (&ColumnSummary, &String)| cell.is_empty() && column.filled == self.count;
        let is_sum = |(column, cell): (&ColumnSummary, &String)| {
            // A spreadsheet adds the exact values, and saves rounded ones.
            let tolerance = if cell.contains(['.', ',']) { column.sum.abs() / 200.0 } else { 0.5 };
            let is_close = number(cell).is_some_and(|value| value != 0.0 && (value - column.sum).abs() <= tolerance);
            is_close && column.numbers == self.count
        };
        let has_sum = self.count >= 2 && columns().any(is_sum);
        let first_word = cells.iter().find_map(|cell| cell.split([' ', ':']).find(|word| !word.is_empty()));
        if first_word.is_some_and(|word| TOTAL_LABELS.iter().any(|label| word.eq_ignore_ascii_case(label))) {
            has_sum || self.count >= 2 && columns().any(is_gap) && cells.iter().any(|cell| number(cell).is_some())
        } else {
            has_sum && columns().take(1).any(is_gap)
        }
    }
}

impl<R: Read> Iterator for DataRows<R> {
    type Item = Result<InputValues, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.second.take().map(Ok).or_else(|| self.rows.next())?;
        Some(row.and_then(|row| self.check(row)))
    }
}

fn cells_of(row: &TableRow) -> Vec<String> {
    row.fields.iter().map(|field| readable(field.trim_ascii())).collect()
}

/// The value of a number with a decimal point or comma.
fn number(cell: &str) -> Option<f64> {
    let text = if cell.contains(',') { cell.replace('.', "").replace(',', ".") } else { cell.to_owned() };
    text.trim_end_matches('%').parse().ok().filter(|value: &f64| value.is_finite())
}

/// Whether this is a number such as `0,5`, `1.234,5` or `1,5E-03`.
pub(super) fn has_decimal_comma(cell: &str) -> bool {
    let Some((whole, fraction)) = cell.split_once(',') else { return false };
    let has_thousands_only = whole.split('.').skip(1).all(|group| group.len() == 3);
    let is_between_digits =
        whole.ends_with(|it: char| it.is_ascii_digit()) && fraction.starts_with(|it: char| it.is_ascii_digit());
    has_thousands_only && is_between_digits && !fraction.contains('.') && number(cell).is_some()
}

fn is_unit(cell: &str) -> bool {
    let is_named = |name: &str| UNITS.split(' ').any(|unit| name.eq_ignore_ascii_case(unit));
    let is_bracketed = cell.starts_with(['(', '[']) && cell.contains(char::is_alphabetic);
    is_bracketed || cell.contains(['%', '°', 'µ', '²', '³']) || cell.split('/').any(is_named)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of rows, for a command that uses all columns but the third.
    fn count(text: &str) -> Result<usize, String> {
        let mut rows = DataRows::new(CsvRows::new(text.as_bytes(), &[])?, |column| column != 2);
        rows.try_fold(0, |count, row| row.map(|_| count + 1))
    }

    #[test]
    fn what_only_a_spreadsheet_understands_is_refused() {
        for (text, cause) in [
            ("n;rate\n1;2\n2;0,5\n", "line 3: `0,5` in the column `rate`"),
            ("rate\n-1.234,5\n", "put the value in quotes"),
            ("n\trate\n1\t1,5E-03\n", "decimal point"),
            ("\"n\";\"rate\"\n\"1\";\"0,5\"\n", "separate the fields with commas"),
            ("name,mass\n,stone\na,1\n", "line 2 seems to hold units"),
            ("time,speed\ns,m/s\n1,2\n", "line 2 seems to hold units"),
            ("name,mass\nunit,[lb]\na,1\n", "line 2 seems to hold units"),
            ("name,mass\na,1\nb,2\n,3\n", "line 4 seems to hold totals"),
            ("name;n;mass\na;1;0,33\nb;1;1,33\nTotal:;1;1,665\n", "line 4 seems to hold totals"),
            ("name,site,mass\na,x,1\nb,y,2\nTOTAL,,7\n", "line 4 seems to hold totals"),
        ] {
            assert!(count(text).is_err_and(|error| error.contains(cause)), "{text}: {:?}", count(text));
        }
    }

    #[test]
    fn ordinary_and_quoted_rows_are_data() {
        for text in [
            "n,gpus\n1,\"0,1\"\n",
            "n;gpus\n1;\"0,1\"\n2;0,1,2\n3;0.1,0.2\n",
            "n;rate;unused\n1;2;0,5\n",
            "name,flags\nbase,\na,-x\nb,-y\n",
            "flags,name\n,base\n-x,a\n",
            "depth,jobs\nnone,auto\n1,2\n",
            "size,n\ns,1\nm,2\n",
            "name,seed,flags\na,1,-x\nb,2,-y\nc,3,\n",
            "method,k\nmin,2\nmax,2\nsum,2\ntotal,2\n",
            "name,mass\n\"\",\"kg\"\na,1\n",
            "name,mass\na,1\nb,2\n\"total\",\"3\"\n",
        ] {
            assert_eq!(count(text), Ok(text.lines().count() - 1), "{text}");
        }
    }
}
