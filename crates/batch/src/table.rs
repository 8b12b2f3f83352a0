//! The results of a batch as CSV: a row for each job, with its inputs, how it ran, and its output.
//!
//! The columns are known only once all outputs are, so the outputs are buffered in a `SpillMap`. Cells are escaped so
//! that a spreadsheet never treats one as a formula.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Write};
use std::time::Duration;

use csv::{QuoteStyle, WriterBuilder};
use mutirao_client::command_result::{exit_code, runs_command, stream_tail};
use mutirao_client::engine::results::CollectedJob;
use mutirao_client::engine::saving::copy_result;
use mutirao_client::engine::spill_map::SpillMap;
use mutirao_client::files::outputs::JobOutputs;
use mutirao_wire::text::{escape_controls, printable_with_tabs, to_utf8};
use mutirao_wire::{Address, JobRecord, JobView, Json, Stream};
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::inputs::readable;
use crate::job_file::OrderedFields;
use crate::printed;

/// The maximum number of bytes fetched per output. A longer JSON object is treated as text.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// The longest text of a cell, in bytes. Excel allows 32,767 characters.
const MAX_CELL: usize = 32_000;

/// The maximum number of columns for output fields. An output that would exceed it is stored as plain text.
const MAX_FIELDS: usize = 1000;

/// The columns that say how a job ran.
const STATUS_COLUMNS: [&str; 4] = ["status", "exit", "duration", "worker"];

/// The column for any output outside a job's JSON object.
const OUTPUT: &str = "output";

/// Cells, each with the name of its column.
type NamedCells = Vec<(String, String)>;

/// The id of the run that submitted a job, and the job's position among that run's inputs, if known.
fn origin(job: &JobRecord) -> (Option<Uuid>, Option<usize>) {
    // Without ROW, the position comes from the key that `each` and `submit --file` generate.
    let key = job.key.as_deref().and_then(|key| key.split_at_checked(Hyphenated::LENGTH));
    let key = key.and_then(|(run, mark)| Some((Uuid::try_parse(run).ok()?, mark.strip_prefix('-')?)));
    let stated = job.options.row.as_ref().and_then(|row| row.member("N")?.as_str().parse().ok());
    (key.map(|(run, _)| run), stated.or_else(|| key?.1.split(['.', '-']).next()?.parse().ok()))
}

/// Sorts jobs into input order, given each master's jobs in order of acceptance. The jobs of one run stay together.
pub fn in_input_order(jobs: Vec<(Address, JobRecord)>) -> Vec<JobRecord> {
    // The masters' lists are merged by job age. Jobs on later pages of a listing seem older than they are, because they
    // were fetched later, so cap each age at that of the previous job.
    let mut youngest = BTreeMap::<Address, Duration>::new();
    let mut aged = Vec::new();
    for (master, job) in jobs {
        let age = youngest.entry(master).or_insert(Duration::MAX);
        *age = job.view.age.unwrap_or_default().min(*age);
        aged.push((*age, job));
    }
    aged.sort_by_key(|(age, _)| Reverse(*age));
    let mut first_of_run = BTreeMap::new();
    let mut placed = Vec::new();
    for (nth, (_, job)) in aged.into_iter().enumerate() {
        let (run, position) = origin(&job);
        let first = if position.is_some() { *first_of_run.entry(run).or_insert(nth) } else { nth };
        placed.push(((first, position), job));
    }
    placed.sort_by_key(|(order, _)| *order);
    let mut jobs = Vec::from_iter(placed.into_iter().map(|(_, job)| job));
    // After `--update`, jobs from several runs belong to one input list, so sort them by their position in it.
    mutirao_wire::batch::sort_by_position(&mut jobs, |job| job.options.identity.as_ref().and(job.options.position()));
    jobs
}

/// Counts the inputs that have no job, from the gaps in the jobs' `ROW` numbers. The jobs must be in input order.
pub fn missing_rows(jobs: &[JobRecord]) -> usize {
    let mut last = (None, 0);
    let mut missing = 0_usize;
    for job in jobs.iter().filter(|job| job.options.row.is_some() && job.options.identity.is_none()) {
        let (run @ Some(_), Some(position)) = origin(job) else { continue };
        let before = if last.0 == run { last.1 } else { 0 };
        missing = missing.saturating_add(position.saturating_sub(before).saturating_sub(1));
        last = (run, position);
    }
    missing
}

/// The names of columns, each with the row and the position in which it first occurs.
#[derive(Debug, Default)]
struct ColumnOrder(BTreeMap<String, (usize, usize)>);

impl ColumnOrder {
    fn add(&mut self, row: usize, cells: &NamedCells) {
        for (position, (name, _)) in cells.iter().enumerate() {
            let first = self.0.entry(name.clone()).or_insert((row, position));
            *first = (row, position).min(*first);
        }
    }

    fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.0.iter().map(|(name, first)| (first, name.as_str())).collect();
        names.sort();
        names.into_iter().map(|(_, name)| name).collect()
    }
}

/// Collects the outputs of jobs in any order, and then writes the table.
#[derive(Debug, Default)]
pub struct CsvResultTable {
    /// By row: the exit code, the fields of the output, and the rest of its text.
    outputs: SpillMap<(Option<u8>, NamedCells, String)>,
    fields: ColumnOrder,
    has_text: bool,
    /// The space into which each output is downloaded.
    buffer: Vec<u8>,
    /// Whether a terminal shows the table. Invisible characters are then escaped; in a file they are data.
    pub is_for_terminal: bool,
    /// The number of cells that were truncated.
    pub shortened: usize,
    /// Whether the table begins with a byte order mark, by which Excel recognises UTF-8.
    pub has_bom: bool,
}

impl CsvResultTable {
    /// Downloads the output of a finished job, whose `info` is its row, and adds it. After an error, the row has the
    /// part that has arrived.
    pub fn fetch(&mut self, job: &JobView, outcome: &CollectedJob<'_, usize>, outputs: &JobOutputs) -> io::Result<()> {
        self.buffer.resize(MAX_OUTPUT_BYTES, 0);
        let mut output = Cursor::new(self.buffer.as_mut_slice());
        let fetched = outcome.result.map_or(Ok(()), |_| copy_result(outputs, &mut output));
        let length = output.position() as usize;
        // The table uses the last JSON object in the output, so keep the end of a long output.
        if length == MAX_OUTPUT_BYTES
            && let Some((end, _)) = outcome.result.and_then(|it| stream_tail(it, Stream::Out))
        {
            let end = [b"\n{ left out\n...", end.as_slice()].concat();
            self.buffer.splice(MAX_OUTPUT_BYTES.saturating_sub(end.len()).., end);
        }
        let mut output = self.buffer[..length].to_vec();
        let exit = if runs_command(job) {
            // A command that was stopped or never started has no exit code.
            outcome.result.filter(|it| it.member("EXIT").or_else(|| it.member("SIGNAL")).is_some()).and_then(exit_code)
        } else {
            if let Ok(text) = serde_json::from_slice::<Option<String>>(&output) {
                output = text.unwrap_or_default().into_bytes();
            }
            Some(u8::from(!outcome.status.is_ok()))
        };
        self.add(*outcome.info, exit, output);
        // Ignore the error if the buffer is full, because that is how the download of a long output stops.
        if length < MAX_OUTPUT_BYTES { fetched } else { Ok(()) }
    }

    /// Adds the exit code and the output of the job in this row, counted from 0.
    pub fn add(&mut self, row: usize, exit: Option<u8>, output: Vec<u8>) {
        let output = readable(&to_utf8(output));
        let fits = |cells: &NamedCells| {
            self.fields.0.len() + cells.iter().filter(|(name, _)| !self.fields.0.contains_key(name)).count()
                <= MAX_FIELDS
        };
        let found = members(&output).map(|fields| (fields, String::new())).or_else(|| {
            let (object, log) = printed::split(&output)?;
            Some((members(&printed::with_quoted_numbers(object))?, log))
        });
        let (fields, text) = found.filter(|(fields, _)| fits(fields)).unwrap_or((NamedCells::new(), output));
        let text = text.trim_end_matches(['\n', '\r']).to_owned();
        self.fields.add(row, &fields);
        self.has_text |= !text.is_empty();
        self.outputs.put(row as u64, &(exit, fields, text));
    }

    /// Writes a row for each job. If a job's inputs are not known, `work` supplies the text for a `command` column
    /// instead.
    pub fn write(&mut self, jobs: &[JobRecord], work: fn(&JobRecord) -> String, out: &mut dyn Write) -> io::Result<()> {
        let inputs_of = |job: &JobRecord| {
            let inputs = job.options.row.as_ref().and_then(inputs_in);
            inputs.unwrap_or_else(|| vec![("command".to_owned(), work(job))])
        };
        let mut inputs = ColumnOrder::default();
        jobs.iter().enumerate().for_each(|(row, job)| inputs.add(row, &inputs_of(job)));
        let inputs = inputs.names();
        let fields = std::mem::take(&mut self.fields);
        let fields = fields.names();
        let has_text = self.has_text || fields.is_empty();
        if self.has_bom {
            write!(out, "\u{feff}")?;
        }
        self.write_row(header_row(&inputs, &fields, has_text), out)?;
        for (row, job) in jobs.iter().enumerate() {
            let (exit, values, text) = self.outputs.take(row as u64)?.unwrap_or_default();
            let worker = job.worker_name.as_deref().or(job.view.worker.as_ref().map(|id| id.as_str()));
            let duration = job.duration.filter(|_| job.view.status.is_ended());
            let mut cells = in_column_order(inputs_of(job), &inputs);
            cells.push(job.view.status.as_str().to_owned());
            cells.push(exit.map(|code| code.to_string()).unwrap_or_default());
            cells.push(duration.map(|time| format!("{:.3}", time.as_secs_f64())).unwrap_or_default());
            cells.push(worker.unwrap_or_default().to_owned());
            cells.extend(in_column_order(values, &fields));
            cells.extend(has_text.then_some(text));
            self.write_row(cells, out)?;
        }
        out.flush()
    }

    fn write_row(&mut self, cells: Vec<String>, out: &mut dyn Write) -> io::Result<()> {
        let cells: Vec<String> = cells.iter().map(|text| self.cell(text)).collect();
        out.write_all(csv_row(&cells).as_bytes())
    }

    /// Escapes text, so that a spreadsheet displays it literally.
    fn cell(&mut self, text: &str) -> String {
        let mut text = text.replace("\r\n", "\n");
        text = if self.is_for_terminal { printable_with_tabs(&text) } else { escape_controls(&text) };
        if text.len() > MAX_CELL {
            let end = (0..=MAX_CELL).rfind(|at| text.is_char_boundary(*at)).unwrap_or_default();
            text.replace_range(end.., " [cut]");
            self.shortened += 1;
        }
        escape_formula(text)
    }
}

/// Marks text that a spreadsheet would take for a formula.
pub fn escape_formula(mut text: String) -> String {
    let is_number = text.ends_with(|last: char| last.is_ascii_digit()) && text.trim_start().parse::<f64>().is_ok();
    if text.trim_start().starts_with(['=', '+', '-', '@']) && !is_number {
        text.insert(0, '\'');
    }
    text
}

/// Formats a row of CSV, with its line break.
pub fn csv_row(cells: &[String]) -> String {
    // Some spreadsheets also split at semicolons and tabs. The dashboard's download quotes in the same way.
    let has_separator = cells.iter().any(|cell| cell.contains([';', '\t']));
    let style = if has_separator { QuoteStyle::Always } else { QuoteStyle::Necessary };
    let mut row = Vec::new();
    WriterBuilder::new().quote_style(style).from_writer(&mut row).write_record(cells).expect("a vector takes any row");
    String::from_utf8(row).expect("the cells are UTF-8")
}

/// The members of a JSON object, in order. Non-string values are kept as JSON text, so that numbers keep all their
/// digits.
fn members(json: &str) -> Option<NamedCells> {
    let OrderedFields(entries) = serde_json::from_str(json).ok()?;
    let text = |json: &str| match serde_json::from_str::<Option<String>>(json) {
        Ok(text) => text.unwrap_or_default(),
        Err(_) => Json::compact(json).as_str().to_owned(),
    };
    Some(entries.into_iter().map(|(name, value)| (name, text(value.get()))).collect())
}

/// The inputs in a job's `ROW`, each with its name.
pub(crate) fn inputs_in(row: &Json) -> Option<NamedCells> {
    members(row.member("INPUTS")?.as_str())
}

/// Arranges the cells in the order of `columns`, with an empty string for each missing one.
fn in_column_order(cells: NamedCells, columns: &[&str]) -> Vec<String> {
    let mut cells: BTreeMap<String, String> = cells.into_iter().collect();
    columns.iter().map(|name| cells.remove(*name).unwrap_or_default()).collect()
}

/// Builds the header row. An input or output field whose name is already taken gets the prefix `input.` or `output.`.
fn header_row(inputs: &[&str], fields: &[&str], has_text: bool) -> Vec<String> {
    let mut titles = Vec::new();
    let add = |titles: &mut Vec<String>, name: &str, prefix: &str| {
        let mut title = name.to_owned();
        while STATUS_COLUMNS.contains(&title.as_str()) || (has_text && title == OUTPUT) || titles.contains(&title) {
            title.insert_str(0, prefix);
        }
        titles.push(title);
    };
    for name in inputs.iter() {
        add(&mut titles, name, "input.");
    }
    titles.extend(STATUS_COLUMNS.map(str::to_owned));
    for name in fields.iter() {
        add(&mut titles, name, "output.");
    }
    if has_text {
        titles.push(OUTPUT.to_owned());
    }
    titles
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Body, decode};

    use super::*;

    const RUN: &str = "9b2f0c1e-0000-4000-8000-00000000000";

    fn job(id: &str, more: &str) -> JobRecord {
        let job = format!(r#"{{"JOB_ID":"{id}","STATUS":"OK","PRIORITY":4,{more}}}"#);
        let line = format!(r#"{{"TASK":"RECORDS","RESPONSE":"OK","JOBS":[{job}],"MORE":false}}"#);
        let Body::RecordsAnswer(mut page) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        page.jobs.remove(0)
    }

    fn written(mut table: CsvResultTable, jobs: &[JobRecord]) -> String {
        let mut out = Vec::new();
        table.write(jobs, |_| "work".to_owned(), &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn the_jobs_of_each_command_are_in_the_order_of_its_inputs_at_whichever_master() {
        let listed = [
            ("a:1", "first-4", format!(r#""AGE_MS":90,"KEY":"{RUN}1-x","ROW":{{"N":4}}"#)),
            ("a:1", "single", r#""AGE_MS":50,"KEY":"k""#.to_owned()),
            ("a:1", "old-10", format!(r#""AGE_MS":40,"KEY":"{RUN}2-10""#)),
            ("a:1", "old-9", format!(r#""AGE_MS":60,"KEY":"{RUN}2-9""#)),
            ("b:1", "first-2", format!(r#""AGE_MS":10,"KEY":"{RUN}1-y","ROW":{{"N":2}}"#)),
        ];
        let jobs = in_input_order(listed.map(|(master, id, more)| (master.parse().unwrap(), job(id, &more))).into());
        let ids: Vec<&str> = jobs.iter().map(|job| job.view.job_id.as_str()).collect();
        assert_eq!(ids, ["first-2", "first-4", "single", "old-9", "old-10"]);
        assert_eq!(missing_rows(&jobs), 2);
    }

    #[test]
    fn the_columns_are_the_union_of_all_inputs_and_fields_under_names_that_differ() {
        let row = r#""ROW":{"N":1,"INPUTS":{"rate":"-0.5","exit":"north"}},"DURATION_MS":1500,"WORKER_NAME":"w""#;
        let mut table = CsvResultTable::default();
        table.add(2, Some(3), b"S\xe3o\x1b\r\nb\n".to_vec());
        table.add(1, Some(0), br#"{"new":null, "z":[1, 2]}"#.to_vec());
        table.add(0, Some(0), br#"{"z":12345678901234567890123,"rate":"a \"b\"","=1":true}"#.to_vec());
        let jobs = [job("a", row), job("b", row), job("c", row), job("d", r#""KEY":"k""#)];
        let expected = r#"rate,input.exit,command,status,exit,duration,worker,z,output.rate,'=1,new,output
-0.5,north,,OK,0,1.500,w,12345678901234567890123,"a ""b""",true,,
-0.5,north,,OK,0,1.500,w,"[1,2]",,,,
-0.5,north,,OK,3,1.500,w,,,,,"S\xe3o\u001b
b"
,,work,OK,,,,,,,,
"#;
        assert_eq!(written(table, &jobs), expected);
    }

    #[test]
    fn no_cell_is_a_formula_and_numbers_stay_numbers() {
        let mut table = CsvResultTable::default();
        for text in ["=1+1", "-1+1", "+a", "@SUM(1)", " =1", "-inf", "--flag"] {
            assert_eq!(table.cell(text), format!("'{text}"));
        }
        for text in ["-0.5", "+3", "-1e-9", "a=1", ""] {
            assert_eq!(table.cell(text), text);
        }
        assert!(table.cell(&"€".repeat(MAX_CELL)).ends_with("€ [cut]"));
        assert_eq!(table.shortened, 1);
    }

    #[test]
    fn no_spreadsheet_splits_a_cell() {
        for cell in ["a;=1", "a\t=1"] {
            assert_eq!(csv_row(&["1.5".to_owned(), cell.to_owned()]), format!("\"1.5\",\"{cell}\"\n"));
        }
    }

    #[test]
    fn an_object_with_too_many_fields_stays_text() {
        let fields: Vec<String> = (0..=MAX_FIELDS).map(|number| format!("\"{number}\":1")).collect();
        let mut table = CsvResultTable::default();
        table.add(0, Some(0), format!("{{{}}}", fields.join(",")).into());
        let text = written(table, &[job("a", r#""KEY":"k""#)]);
        assert!(text.starts_with("command,status,exit,duration,worker,output\nwork,OK,0,,,\"{"), "{text}");
    }

    #[test]
    fn the_last_object_is_found_among_lines_of_log_and_with_the_numbers_of_python() {
        for (output, columns, cells) in [
            (r#"{"a": NaN, "b": "\" NaN", "c": Infinity}"#, "a,b,c", r#"NaN,""" NaN",Infinity"#),
            ("loading\n{\"a\": 1}\n", "a,output", "1,loading"),
            ("{}\n{\n  \"a\": {\n  }\n}\ndone {}\n", "a,output", "{},\"{}\ndone {}\""),
            ("{\"a\":1}\n{", "output", "\"{\"\"a\"\":1}\n{\""),
        ] {
            let mut table = CsvResultTable { has_bom: true, ..CsvResultTable::default() };
            table.add(0, Some(0), output.into());
            let expected = format!("\u{feff}command,status,exit,duration,worker,{columns}\nwork,OK,0,,,{cells}\n");
            assert_eq!(written(table, &[job("a", r#""KEY":"k""#)]), expected);
        }
    }
}
