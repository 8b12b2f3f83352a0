//! Reads the inputs of `mutirao each` (lines, combinations of lists, or table rows), and turns each into a shell
//! command line.
//!
//! Inputs are read lazily, so memory use does not grow with their number. Warnings go to standard error.

mod commands;
mod layout;
mod lists;
mod preamble;
mod records;
mod rows;
mod spreadsheet;
mod template;
mod text_lines;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::{iter, slice};

pub use layout::{ColumnSeparator, InputLayout};
pub use lists::{FILES, is_separator};
pub use mutirao_wire::shell::Shell;
use mutirao_wire::shell::may_use_variable;
use mutirao_wire::text::{not_utf8, one_line};
use mutirao_wire::{InvalidInput, Json};
pub use template::{CommandText, PathTemplate};

use self::commands::CommandInputs;
use self::lists::Combinations;
use self::rows::CsvRows;
use self::spreadsheet::DataRows;
use self::template::{CommandTemplate, InputKind, SLOT_ADVICE};

/// The most inputs that the lists after `:::` may give. More are almost certainly a mistyped range.
const MAX_LISTED_INPUTS: u64 = 1_000_000_000;

/// The values of one input, one for each list or column.
type InputValues = Vec<Vec<u8>>;

/// Items that are read on demand.
type LazyItems<T> = Box<dyn Iterator<Item = Result<T, String>> + Send>;

/// One input of `mutirao each`, which becomes one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EachInput {
    /// The input's position, counted from 1.
    pub number: u64,
    /// The shell command line, with its placeholders filled in.
    pub line: String,
    /// The job's `ROW`, such as `{"N":1,"INPUTS":{"name":"value"}}`.
    pub row: Json,
    /// One value for each list or column.
    pub values: Vec<Vec<u8>>,
}

/// An iterator over the inputs of `mutirao each`. An error says where and why reading failed, and is the last item.
pub struct EachInputs {
    values: LazyItems<InputValues>,
    names: Vec<String>,
    origin: InputKind,
    shell: Shell,
    template: CommandTemplate,
    commands: Option<CommandInputs>,
    /// Whether a job with several values is an error, because GNU parallel would repeat a word such as `{}.out` for
    /// each value. See [`InputLayout::repeats_words`].
    takes_one_value: bool,
    /// The differences from GNU parallel that the user has been warned of.
    differences: Vec<&'static str>,
    count: u64,
    total: Option<u64>,
}

/// The placeholders that a command may use for some inputs.
pub struct Placeholders {
    origin: InputKind,
    names: Vec<String>,
}

impl Placeholders {
    /// Parses a path template with the same placeholders as the command.
    pub fn path(&self, text: &[u8]) -> PathTemplate {
        PathTemplate::new(text, self.origin, &self.names)
    }
}

impl EachInputs {
    fn new(
        command: CommandText<'_>,
        origin: InputKind,
        names: Vec<String>,
        values: impl Iterator<Item = Result<InputValues, String>> + Send + 'static,
    ) -> Result<EachInputs, InvalidInput> {
        let template = CommandTemplate::new(command, origin, &names)?;
        let commands = if names.len() == 1 || command.line.is_empty() { CommandInputs::new(command) } else { None };
        Ok(EachInputs {
            values: Box::new(values),
            names,
            origin,
            shell: command.shell,
            template,
            commands,
            takes_one_value: false,
            differences: Vec::new(),
            count: 0,
            total: None,
        })
    }

    /// Creates an input for each line that is not blank. Warns once about skipped blank lines, unless they are at the
    /// end or `skips_quietly` is set.
    pub fn lines(
        command: CommandText<'_>,
        source: impl Read + Send + 'static,
        skips_quietly: bool,
    ) -> Result<EachInputs, InvalidInput> {
        let mut is_quiet = skips_quietly || CommandInputs::new(command).is_some();
        let mut has_skipped = false;
        let lines = records::lines(source).filter(move |line| {
            let is_blank = line.as_ref().is_ok_and(|line| line.trim_ascii().is_empty());
            has_skipped |= is_blank;
            if has_skipped && !is_blank && !std::mem::replace(&mut is_quiet, true) {
                warn("blank lines get no job, unlike in GNU parallel; -r skips them silently, and `-a -` keeps them");
            }
            !is_blank
        });
        EachInputs::from_single_values(command, lines)
    }

    /// Creates an input for each NUL-terminated name. The bytes are not decoded.
    pub fn names(command: CommandText<'_>, source: impl Read + Send + 'static) -> Result<EachInputs, InvalidInput> {
        EachInputs::from_single_values(command, records::names(source))
    }

    fn from_single_values(
        command: CommandText<'_>,
        values: impl Iterator<Item = Result<Vec<u8>, String>> + Send + 'static,
    ) -> Result<EachInputs, InvalidInput> {
        let values = values.filter(|value| !value.as_ref().is_ok_and(Vec::is_empty)).map(|value| Ok(vec![value?]));
        EachInputs::new(command, InputKind::Lines, vec!["input".to_owned()], values)
    }

    /// An input for each combination. `words` are the lists, each of which begins with a [separator](is_separator).
    /// A file is read to its end first, unless it is the only list.
    pub fn lists(
        command: CommandText<'_>,
        words: &[OsString],
        layout: &InputLayout,
    ) -> Result<EachInputs, InvalidInput> {
        let mut total = None;
        let header;
        let values: LazyItems<InputValues> = match words {
            [separator, path] if separator == FILES => {
                let mut values = records::open(path.as_ref(), layout.null)?;
                let name = if layout.has_header { values.next().transpose()? } else { None };
                header = vec![name.unwrap_or_default()];
                Box::new(values.map(|value| Ok(vec![value?])))
            }
            _ => {
                let mut warnings = Vec::new();
                let combinations = Combinations::new(words, layout, &mut warnings)?;
                warnings.dedup();
                warnings.iter().for_each(|warning| warn(warning));
                let Some(count) = combinations.total().filter(|count| *count <= MAX_LISTED_INPUTS) else {
                    return Err(
                        "the lists give more than 1,000,000,000 inputs, which is the limit; check the ranges".into()
                    );
                };
                total = layout.jobs(count);
                header = combinations.header();
                Box::new(combinations.map(Ok))
            }
        };
        let origin = if layout.reshapes() { InputKind::Columns } else { InputKind::Lists };
        let mut inputs = EachInputs::new(command, origin, layout.names(header)?, layout.clone().apply(values))?;
        inputs.takes_one_value = layout.repeats_words && inputs.template.has_values_within_word();
        Ok(EachInputs { total, ..inputs })
    }

    /// Creates an input for each row of a table; `-` is standard input. A regular file is fully validated first.
    pub fn table(command: CommandText<'_>, path: &Path) -> Result<EachInputs, InvalidInput> {
        let label = format!("--csv {}", path.display());
        let with_context = move |what: String| format!("{label}: {what}");
        let mut total = None;
        let source: Box<dyn Read + Send> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            let mut file = File::open(path).map_err(|error| with_context(error.to_string()))?;
            if file.metadata().is_ok_and(|data| data.is_file()) {
                total = Some(count_rows(&file, command).map_err(&with_context)?);
                file.rewind().map_err(|error| with_context(error.to_string()))?;
            }
            Box::new(file)
        };
        let rows = CsvRows::new(source, &command.columns()).map_err(&with_context)?;
        let names = rows.names.clone();
        // A numeric column name suggests that the first row is data, not a header. The exception is the column's own
        // number, which is the name that an unnamed column gets.
        let is_value = |(name, number): (&String, u32)| name.parse().is_ok_and(|it: f64| it != f64::from(number));
        // pandas leaves the first column without a name, and numbers the others from 0.
        let is_from_pandas = names.first().is_some_and(|name| name == "column1");
        if !is_from_pandas && names.iter().zip(1..).any(is_value) {
            warn(&with_context(
                "the first row has numbers, but is used as the header, so no job is run for it".to_owned(),
            ));
        }
        let template = CommandTemplate::new(command, InputKind::Table, &names)?;
        let rows = DataRows::new(rows, |column| template.uses(column, names.len()));
        let values = rows.map(move |row| row.map_err(&with_context));
        Ok(EachInputs { total, ..EachInputs::new(command, InputKind::Table, names, values.fuse())? })
    }

    /// Switches to a more readable quoting style. Use this only for display, because a job is identified by its command
    /// line, which this changes.
    pub fn quote_in_place(&mut self) {
        self.template.quote_in_place();
    }

    /// How many inputs there are, if that is known before they are read.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    pub fn placeholders(&self) -> Placeholders {
        Placeholders { origin: self.origin, names: self.names.clone() }
    }

    fn input(&mut self, values: InputValues) -> Result<EachInput, String> {
        let number = self.count;
        let line = match &self.commands {
            Some(commands) => commands.line(&values.join(&b' ')),
            None if self.takes_one_value && values.len() > 1 => {
                Err("with -N, {} must be an unquoted word of its own; inside quotes or a longer word, use {1}, {2} \
                     and so on"
                    .to_owned())
            }
            None => self.template.fill(number, &values),
        };
        let line = line.and_then(|line| with_parallel_variables(line, number, self.shell));
        let line = line.map_err(|what| format!("input {number}: {what}"))?;
        if let Some(warning) = self.template.parallel_warning(&values).filter(|it| !self.differences.contains(it)) {
            self.differences.push(warning);
            warn(&format!("input {number}: {warning}"));
        }
        self.names.extend((self.names.len()..values.len()).map(|index| (index + 1).to_string()));
        let member = |(name, value): (&String, &Vec<u8>)| {
            format!("{}:{}", Json::string(name).as_str(), Json::string(&readable(value)).as_str())
        };
        let members: Vec<String> = self.names.iter().zip(&values).map(member).collect();
        let row = Json::trusted(format!("{{\"N\":{number},\"INPUTS\":{{{}}}}}", members.join(",")));
        Ok(EachInput { number, line, row, values })
    }
}

impl Iterator for EachInputs {
    type Item = Result<EachInput, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let values = self.values.next()?;
        self.count += 1;
        let input = values.and_then(|values| self.input(values));
        if input.is_err() {
            self.values = Box::new(iter::empty());
        }
        Some(input)
    }
}

/// Sets GNU parallel's `PARALLEL_SEQ` in a line that names it, and refuses a line that reads `PARALLEL_JOBSLOT`. Other
/// lines do not get the variable, because an update would then rerun every job whose position has changed.
fn with_parallel_variables(line: String, number: u64, shell: Shell) -> Result<String, String> {
    if !line.contains("PARALLEL_") {
        return Ok(line);
    }
    let reads = |name| may_use_variable(slice::from_ref(&line), name);
    if reads("PARALLEL_JOBSLOT") {
        return Err(format!("only GNU parallel sets $PARALLEL_JOBSLOT; {SLOT_ADVICE}"));
    }
    match shell {
        Shell::Cmd if reads("PARALLEL_SEQ") => Err("cmd.exe does not get PARALLEL_SEQ; use {#}".to_owned()),
        Shell::Sh | Shell::Bash if line.contains("PARALLEL_SEQ") => Ok(format!("export PARALLEL_SEQ={number}; {line}")),
        _ => Ok(line),
    }
}

fn count_rows(file: &File, command: CommandText<'_>) -> Result<u64, String> {
    let rows = CsvRows::new(file, &command.columns())?;
    let width = rows.names.len();
    // The caller reports a mistake in the command, which is not the table's fault.
    let template = CommandTemplate::new(command, InputKind::Table, &rows.names).ok();
    let is_used = |column| template.as_ref().is_some_and(|template| template.uses(column, width));
    DataRows::new(rows, is_used).try_fold(0, |count, row| row.map(|_| count + 1))
}

/// Fails for a value that is neither text in UTF-8 nor the name of a file that exists here.
fn check_encoding(value: &[u8], line: u64) -> Result<(), String> {
    let Err(error) = str::from_utf8(value) else { return Ok(()) };
    #[cfg(unix)]
    if Path::new(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(value)).symlink_metadata().is_ok() {
        return Ok(());
    }
    Err(format!("line {line}: `{}` is {}", mutirao_wire::quote(&readable(value), 40), not_utf8(error)))
}

/// The bytes as text, with `\xe3` for a byte that is not UTF-8.
pub fn readable(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

fn warn(warning: &str) {
    eprintln!("warning: {}", one_line(warning));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(line: &str) -> CommandText<'_> {
        CommandText { line, shell: Shell::Sh }
    }

    fn lines(inputs: Result<EachInputs, InvalidInput>) -> Vec<String> {
        inputs.unwrap().map(|input| input.map_or_else(|error| error, |input| input.line)).collect()
    }

    #[test]
    fn empty_lines_have_no_number() {
        let text = "\u{feff}a\r\n\r\n \t\r\nb\r\n".as_bytes();
        assert_eq!(lines(EachInputs::lines(sh("echo {#} {}"), text, true)), ["echo 1 a", "echo 2 b"]);
        assert_eq!(lines(EachInputs::names(sh("echo {#} {}"), &b"\xef\xbb\xbfa\0\0b"[..])), ["echo 1 a", "echo 2 b"]);
    }

    #[test]
    fn a_name_that_is_not_utf8_passes_with_nul_bytes_but_a_list_in_a_code_page_does_not() {
        let name = EachInputs::names(sh("ls"), &b"S\xe3o\0"[..]).unwrap().next().unwrap().unwrap();
        assert_eq!(name.line, r#"_in0='S'"$(printf '\343')"'o'; ls "$_in0""#);
        assert_eq!(name.row.as_str(), r#"{"N":1,"INPUTS":{"input":"S\\xe3o"}}"#);
        for text in [&b"a\r\nS\xe3o\r\nb\r\n"[..], b"a\nS\xe3o\nb\n"] {
            let list = lines(EachInputs::lines(sh("ls"), text, true));
            let [_, error] = &list[..] else { panic!("{list:?}") };
            assert!(error.starts_with("line 2") && error.contains("1252") && error.contains("-0"), "{error}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_line_that_is_not_utf8_passes_if_it_names_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let name = [dir.path().as_os_str().as_encoded_bytes(), b"/S\xe3o"].concat();
        std::fs::write(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(&name), "").unwrap();
        let mut inputs = EachInputs::lines(sh("ls"), io::Cursor::new(name.clone()), true).unwrap();
        assert_eq!(inputs.next().unwrap().unwrap().values, [name]);
    }

    #[test]
    fn a_list_that_is_not_text_gives_no_job() {
        let utf16 = Vec::from_iter("日本\na\n".encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [utf16, b"PK\x03\x04\n\0".to_vec(), b"a\nb\0c\0".to_vec()] {
            let list = lines(EachInputs::lines(sh("ls"), io::Cursor::new(bytes), true));
            assert!(matches!(&list[..], [error] if error.contains("-0") && error.contains("UTF-16")), "{list:?}");
        }
    }

    #[test]
    fn placeholders_tell_the_header_from_a_title_but_no_data_is_dropped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for above in ["", "Report\n\n", "Report;;\nDate:;May;\n", "# one, two, three, 5\"\n#four\n", "sep=;\nReport\n"]
        {
            std::fs::write(&file, format!("{above}file;Rate;n\na.c;2;3\n")).unwrap();
            assert_eq!(
                lines(EachInputs::table(sh("echo {file.} {rate} ${x}"), file.path())),
                ["echo a 2 ${x}"],
                "{above}"
            );
        }
        std::fs::write(&file, "#id,key\n1,name\n").unwrap();
        let error = EachInputs::table(sh("jq '{name}' {1}"), file.path()).err().unwrap().to_string();
        assert!(error.contains("names the columns #id, key"), "{error}");
        assert_eq!(lines(EachInputs::table(sh(r"jq '\{name}' {1}"), file.path())), ["jq '{name}' 1"]);
    }

    #[test]
    fn a_variable_of_gnu_parallel_is_set_or_refused() {
        let of = |command, text: &'static str| lines(EachInputs::lines(sh(command), text.as_bytes(), true));
        assert_eq!(of("cp {} out$PARALLEL_SEQ", "a\nb")[1], "export PARALLEL_SEQ=2; cp b out$PARALLEL_SEQ");
        assert_eq!(of("", "ls\nprintenv PARALLEL_SEQ"), ["ls", "export PARALLEL_SEQ=2; printenv PARALLEL_SEQ"]);
        assert!(of("echo ${PARALLEL_JOBSLOT}", "a")[0].contains("{#} is unique"));
    }

    #[test]
    fn an_endless_line_is_an_error() {
        assert!(lines(EachInputs::lines(sh("ls"), io::repeat(b'a'), true))[0].contains("longer than"));
        assert!(lines(EachInputs::names(sh("ls"), io::repeat(b'a')))[0].contains("longer than"));
    }

    #[test]
    fn a_table_file_is_validated_before_its_first_row_is_returned() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "z,a\n1,2\n").unwrap();
        let mut inputs = EachInputs::table(sh("echo {a}"), file.path()).unwrap();
        assert_eq!(inputs.total(), Some(1));
        assert_eq!(inputs.next().unwrap().unwrap().row.as_str(), r#"{"N":1,"INPUTS":{"z":"1","a":"2"}}"#);
        std::fs::write(&file, "z,a\n1,2\n3\n").unwrap();
        assert!(
            EachInputs::table(sh("echo {a}"), file.path()).is_err_and(|error| error.to_string().contains("line 3"))
        );
    }
}
