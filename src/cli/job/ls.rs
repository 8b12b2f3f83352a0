//! `mutirao job ls`: shows the number of jobs by status, or lists the jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::{parse_key, parse_name};
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::batches::BatchSummary;
use mutirao_client::command_result::command_text;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::gather::{oldest_first, records};
use mutirao_client::question::{WithLines, each_page_of_records, question};
use mutirao_os::PROGRAM;
use mutirao_wire::text::{bytes_text, one_line, printable};
use mutirao_wire::time::age_text;
use mutirao_wire::{
    BatchName, BatchesAnswer, Body, DEFAULT_QUEUE, JOBS_PAGE, JobCounts, JobRecord, JobStatus, JobsAnswer, NamesQuery,
    QueueName, RecordsAnswer, RecordsQuery, ServiceName, Share, quote, status_words,
};
use serde_json::value::RawValue;

use crate::cli::admin::token::parse_ttl;
use crate::cli::all_masters::{MasterScopeArgs, ReportUnreachable, gather};
use crate::cli::loan::guests;
use crate::cli::node_args::{NodeArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::fit;
use crate::cli::submit::work::parse_service;
use crate::cli::{exit, queue};

/// Options of `mutirao job ls`.
#[derive(Args, Debug)]
pub(crate) struct JobsArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// List only jobs with these statuses; separate waiting, running, succeeded, failed or cancelled with commas
    #[arg(long, alias = "state", value_name = "STATUS", value_parser = parse_status)]
    status: Option<BTreeSet<JobStatus>>,

    /// List only jobs of this service
    #[arg(long, value_name = "NAME", value_parser = parse_service)]
    service: Option<ServiceName>,

    /// List only jobs in this batch
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    batch: Option<BatchName>,

    /// List only jobs submitted by this user
    #[arg(long, value_name = "NAME", value_parser = parse_key)]
    owner: Option<String>,

    /// List only jobs in this queue
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    queue: Option<QueueName>,

    /// List only jobs running or finished on this worker, by name or id
    #[arg(long, value_name = "NAME", value_parser = parse_key)]
    worker: Option<String>,

    /// List only jobs accepted within this time, such as 10m or 2d
    #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
    since: Option<Duration>,

    /// List only jobs accepted at least this long ago
    #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
    before: Option<Duration>,

    /// Show a summary instead; job counts by status and each master's limits
    #[arg(long, conflicts_with_all = ["status", "service", "batch", "owner", "queue", "worker", "since", "before"])]
    summary: bool,

    #[command(flatten)]
    scope: MasterScopeArgs,

    /// Print JSON with all fields, one line per page
    #[arg(long)]
    json: bool,
}

fn parse_status(text: &str) -> Result<BTreeSet<JobStatus>, &'static str> {
    let lists = Vec::from_iter(text.split(',').map(status_words::selected_by));
    if lists.iter().any(Vec::is_empty) {
        return Err("expected waiting, running, succeeded, failed or cancelled, or several separated by commas");
    }
    Ok(lists.into_iter().flatten().collect())
}

impl JobsArgs {
    fn selects(&self, status: JobStatus) -> bool {
        self.status.as_ref().is_none_or(|wanted| wanted.contains(&status))
    }

    /// Builds the query. A master can filter by at most one status, so if several are wanted, the query asks for all
    /// statuses and `selects` filters the jobs.
    fn query(&self) -> RecordsQuery {
        RecordsQuery {
            status: self.status.as_ref().filter(|wanted| wanted.len() == 1).and_then(BTreeSet::first).copied(),
            service: self.service.clone(),
            batch: self.batch.clone(),
            owner: self.owner.clone(),
            queue: self.queue.clone(),
            worker: self.worker.clone(),
            max_age: self.since,
            min_age: self.before,
            ..RecordsQuery::default()
        }
    }
}

/// Prints the job list or the job counts, and returns the exit code.
pub(crate) fn run(args: &JobsArgs) -> u8 {
    let to = args.node.to();
    let style = OutputStyle::for_stdout(args.json);
    if args.summary {
        return args.scope.sections(&to, style, |connection| overview(connection, style)).print();
    }
    if style.terminal && !style.json && args.selects(JobStatus::Nok) && !args.selects(JobStatus::Buried) {
        eprintln!("note: `nok` omits some failures, such as timeouts; `--status failed` lists all failed jobs");
    }
    match list(args, &to, style, &mut io::stdout().lock()) {
        Ok(()) => exit::OK,
        Err(JobListError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => exit::OK,
        Err(failure) => CommandOutput::error(failure).print(),
    }
}

#[derive(Debug, thiserror::Error)]
enum JobListError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
    #[error("{0}")]
    Unknown(String),
}

fn list(args: &JobsArgs, to: &ToArgs, style: OutputStyle, out: &mut dyn Write) -> Result<(), JobListError> {
    let mut connection = if args.scope.local { to.open() } else { to.join()? };
    check_names(args, to)?;
    match connection.masters().has_multiple() && !args.scope.local {
        true => show_all(args, &connection, style, out)?,
        false => show(args, &mut connection, style, out)?,
    }
    show_guests(args, &mut connection, style, out)
}

/// Lists the guest jobs from neighbours, if any. With `--json`, they form an extra page with an empty `JOBS` list.
fn show_guests(
    args: &JobsArgs,
    connection: &mut Connection,
    style: OutputStyle,
    out: &mut dyn Write,
) -> Result<(), JobListError> {
    let query = args.query();
    let mut all = match connection.masters().has_multiple() && !args.scope.local {
        true => {
            let parts = gather(connection, |connection| Ok(guests::matching(connection, &query)))?.found;
            parts.into_iter().flat_map(|part| part.answer).collect()
        }
        false => guests::matching(connection, &query),
    };
    all.retain(|guest| args.selects(guest.status()));
    if all.is_empty() {
        return Ok(());
    }
    if !style.json {
        return Ok(writeln!(out, "\n{}", guests::table(&all, style))?);
    }
    let list = Vec::from_iter(all.iter().map(|guest| guest.to_text())).join(",");
    Ok(writeln!(out, "{}", style.value(&format!(r#"{{"JOBS":[],"MORE":false,"GUESTS":[{list}]}}"#)))?)
}

/// Fails if the given batch or queue does not exist, instead of silently printing an empty list.
fn check_names(args: &JobsArgs, to: &ToArgs) -> Result<(), JobListError> {
    let is_unknown = |has: &(dyn Fn(&mut Connection) -> Result<bool, AskError> + Sync)| {
        args.scope
            .gather(to, has)
            .is_ok_and(|all| all.unreachable.is_empty() && all.found.iter().all(|part| !part.answer))
    };
    let has_batch = |connection: &mut Connection| {
        let query = Body::Batches(Box::new(NamesQuery { name: args.batch.clone(), after: None }));
        Ok(!question::<BatchesAnswer>(connection, query, Duration::ZERO)?.1.batches.is_empty())
    };
    let has_queue =
        |connection: &mut Connection| Ok(!queue::fetch_queues(connection, args.queue.as_ref())?.1.is_empty());
    match (&args.batch, &args.queue) {
        (Some(name), _) if is_unknown(&has_batch) => {
            Err(JobListError::Unknown(BatchSummary::not_found(&to.open(), name)))
        }
        (_, Some(name)) if is_unknown(&has_queue) => Err(JobListError::Unknown(queue::not_found(name))),
        _ => Ok(()),
    }
}

/// Lists the jobs of several masters, oldest first. With `--json`, each master has its own pages.
fn show_all(
    args: &JobsArgs,
    connection: &Connection,
    style: OutputStyle,
    out: &mut dyn Write,
) -> Result<(), JobListError> {
    let mut all = records(connection, &args.query(), style.json)?;
    all.found.iter_mut().for_each(|part| part.answer.retain(|job| args.selects(job.view.status)));
    if all.unreachable.is_empty() {
        // Drop standby replicas. All masters have answered, so a replica is still in the list only if the original job
        // did not match the filter.
        for part in &mut all.found {
            part.answer.retain(|job| !is_standby(&job.codes));
        }
    }
    let parts = all.report_unreachable();
    let mut out = io::BufWriter::new(out);
    if style.json {
        let answer = |jobs, more| Body::RecordsAnswer(Box::new(RecordsAnswer { jobs, more }));
        for part in &parts {
            for page in OutputStyle::pages(&part.answer, false, answer) {
                writeln!(out, "{}", style.value(&part.with_master_key(&page)))?;
            }
        }
        return Ok(out.flush()?);
    }
    let lists = parts.iter().map(|part| part.answer.iter().map(|job| (&part.name, job)));
    let jobs = oldest_first(lists, |(_, job)| job.view.age);
    let rows = || jobs.iter().map(|(master, job)| cells(job, master, style));
    let columns = columns(&rows().take(JOBS_PAGE).collect::<Vec<_>>());
    let width = style.viewport().width;
    for cells in [TITLES.map(str::to_owned)].into_iter().chain(rows()) {
        writeln!(out, "{}", row(&cells, width, &columns))?;
    }
    Ok(out.flush()?)
}

/// Chooses the columns and their widths from the first page of jobs.
fn columns(jobs: &[JobRow]) -> Vec<(usize, usize)> {
    let longest = |at: usize| jobs.iter().map(|cells| cells[at].chars().count()).max().unwrap_or_default();
    let shown = WIDTHS.into_iter().enumerate().filter(|(at, _)| !OPTIONAL.contains(at) || longest(*at) > 0);
    shown
        .map(|(at, width)| (at, if NAME_COLUMNS.contains(&at) { longest(at).clamp(width, 24) } else { width }))
        .collect()
}

/// Lists one master's jobs, printing each page as it arrives.
fn show(
    args: &JobsArgs,
    connection: &mut dyn RequestChannel,
    style: OutputStyle,
    out: &mut dyn Write,
) -> Result<(), JobListError> {
    let query = args.query();
    let counts = args
        .json
        .then(|| question::<JobsAnswer>(connection, Body::Jobs(Box::default()), Duration::ZERO))
        .transpose()?;
    let width = style.viewport().width;
    let mut titles = Some(TITLES.map(str::to_owned));
    let mut shown = None;
    let mut print = |line: String, jobs: &mut dyn Iterator<Item = JobRow>| {
        let jobs: Vec<JobRow> = jobs.collect();
        let shown = shown.get_or_insert_with(|| columns(&jobs));
        let text: String = match args.json {
            true => style.value(&line) + "\n",
            false => titles.take().into_iter().chain(jobs).map(|cells| row(&cells, width, shown) + "\n").collect(),
        };
        Ok(out.write_all(text.as_bytes())?)
    };
    each_page_of_records(connection, &query, |_, mut line, mut page| {
        if page.jobs.extract_if(.., |job| !args.selects(job.view.status)).count() > 0 {
            if page.jobs.is_empty() && page.more {
                return Ok(());
            }
            line = OutputStyle::encoded(Body::RecordsAnswer(Box::new(page.clone())));
        }
        let line =
            counts.as_ref().and_then(|(counts, _)| merge_json(&counts.concat(), &line, page.more)).unwrap_or(line);
        print(line, &mut page.jobs.iter().map(|job| cells(job, "", style)))
    })
}

/// Embeds a page of records in a `JOBS` response, so that scripts also get the counts.
fn merge_json(counts: &str, records: &str, more: bool) -> Option<String> {
    let records: BTreeMap<&str, &RawValue> = serde_json::from_str(records).ok()?;
    Some(format!("{},\"JOBS\":{},\"MORE\":{more}}}", counts.trim_end().strip_suffix('}')?, records.get("JOBS")?))
}

/// The number of jobs by status, and the queues if any are in use.
fn overview(connection: &mut dyn RequestChannel, style: OutputStyle) -> Result<WithLines<String>, AskError> {
    let (lines, answer) = question(connection, Body::Jobs(Box::default()), Duration::ZERO)?;
    let mut text = summary(&answer, style);
    if style.json {
        return Ok((lines, text));
    }
    let (_, mut queues) = queue::fetch_queues(connection, None)?;
    queues.retain(queue::is_used);
    if queues.iter().any(|queue| queue.share != Share::default() || queue.name.as_str() != DEFAULT_QUEUE) {
        text += &format!("\n\n{}", queue::table(&queues, style));
    }
    Ok((lines, text))
}

/// Formats the number of jobs by status.
fn summary(answer: &JobsAnswer, style: OutputStyle) -> String {
    let advice = format!("   {PROGRAM} job retry --all queues them again");
    let JobCounts { delayed, queued, running, ok, nok, cancelled, buried } = answer.counts;
    let open = delayed + queued + running;
    let oldest = answer.oldest.map(|age| format!("   oldest {}", age_text(age))).unwrap_or_default();
    let mut lines: Vec<String> = Vec::new();
    for status in JobStatus::ALL {
        let (count, note) = match status {
            // On a terminal, DELAYED is counted in the row of QUEUED, and BURIED in the row of NOK.
            JobStatus::Delayed | JobStatus::Buried if style.terminal => continue,
            JobStatus::Queued if style.terminal => (delayed + queued, oldest.as_str()),
            JobStatus::Nok if style.terminal => (nok + buried, ""),
            JobStatus::Delayed => (delayed, ""),
            JobStatus::Queued => (queued, oldest.as_str()),
            JobStatus::Running => (running, ""),
            JobStatus::Ok => (ok, ""),
            JobStatus::Nok => (nok, ""),
            JobStatus::Cancelled => (cancelled, ""),
            JobStatus::Buried => (buried, if buried > 0 { advice.as_str() } else { "" }),
        };
        lines.push(format!("{:<9} {count:>10}{note}", status_words::label(status.as_str(), style.terminal)));
    }
    lines.push(format!("open      {open:>10}   of {}", answer.max_jobs));
    lines.push(format!("bytes     {:>10}   of {}", bytes_text(answer.bytes), bytes_text(answer.max_bytes)));
    let problem = answer.disk.as_ref().map(|disk| format!("   {}", printable(disk))).unwrap_or_default();
    lines.push(format!("durable   {:>10}{problem}", answer.durability.as_str()));
    lines.join("\n")
}

type JobRow = [String; 16];

const TITLES: [&str; 16] = [
    "JOB_ID",
    "STATUS",
    "SERVICE.METHOD",
    "ATTEMPT",
    "AGE",
    "WORKER",
    "STARTED",
    "DURATION",
    "CPU",
    "MEMORY",
    "EXIT",
    "OWNER",
    "MASTER",
    "TRANSFER",
    "COMMAND",
    "REASON",
];

/// Widths of all columns but the last. They are fixed because each page is printed as it arrives. A longer cell shifts
/// the rest of its line.
const WIDTHS: [usize; 15] = [16, 9, 14, 7, 6, 8, 10, 8, 6, 11, 4, 8, 8, 33, 24];

/// The columns that hold names. Their width is fitted to the first page.
const NAME_COLUMNS: [usize; 3] = [5, 11, 12];

/// The columns that are only shown if some job on the first page has a value for them.
const OPTIONAL: [usize; 5] = [8, 9, 11, 12, 13];

/// The columns that a narrow terminal omits, in this order, to leave room for the command.
const DROPPABLE: [usize; 7] = [4, 3, 2, 6, 8, 9, 12];

/// Builds a job's table row.
fn cells(record: &JobRecord, master: &str, style: OutputStyle) -> JobRow {
    let job = &record.view;
    let target = match (&job.service, &job.method) {
        (Some(service), Some(method)) => format!("{service}.{method}"),
        (Some(service), None) => service.to_string(),
        _ => String::new(),
    };
    [
        job.job_id.to_string(),
        status_words::label(job.status.as_str(), style.terminal).to_owned(),
        target,
        job.attempt.to_string(),
        job.age.map(age_text).unwrap_or_default(),
        record.worker_name.clone().or_else(|| Some(job.worker.as_ref()?.tag().to_owned())).unwrap_or_default(),
        record.started.map(|ago| age_text(ago) + " ago").unwrap_or_default(),
        record.duration.map(age_text).unwrap_or_default(),
        record.cpu.map(age_text).unwrap_or_default(),
        record.peak_memory.map(|peak| format!("≥ {}", bytes_text(peak))).unwrap_or_default(),
        record.exit.map(|code| code.to_string()).unwrap_or_default(),
        record.options.owner.clone().unwrap_or_default(),
        master.to_owned(),
        record.traffic.describe().unwrap_or_default(),
        quote(&command_text(record), 200),
        job.reason.clone().unwrap_or_default(),
    ]
}

fn row(cells: &JobRow, width: u16, columns: &[(usize, usize)]) -> String {
    let mut shown = columns.to_vec();
    for column in DROPPABLE {
        if shown.iter().map(|(_, width)| width + 2).sum::<usize>() > width.into() {
            shown.retain(|(at, _)| *at != column);
        }
    }
    let padded: String = shown.into_iter().map(|(at, width)| format!("{:<width$}  ", cells[at])).collect();
    fit(&one_line((padded + &cells[WIDTHS.len()]).trim_end()), width)
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{Durability, JobId, JobView, ServerId, decode};

    use super::*;
    use crate::cli::output::command_output::tests::job;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    #[derive(Parser, Debug)]
    struct JobsCommandLine {
        #[command(flatten)]
        jobs: JobsArgs,
    }

    pub(crate) fn answer(ids: &[&str], status: JobStatus, more: bool) -> JobsAnswer {
        let jobs = ids.iter().map(|id| JobView {
            job_id: JobId::new(*id).unwrap(),
            service: ServiceName::new("sleep"),
            method: Some(ServiceName::run()),
            age: Some(Duration::from_secs(90)),
            worker: ServerId::new("3fa9c1d2-0000-4000-8000-000000000000"),
            reason: Some("because\n\u{1b}[2J".to_owned()),
            ..job(status)
        });
        JobsAnswer {
            counts: JobCounts { delayed: 1, queued: 2, running: 3, ok: 4, nok: 5, cancelled: 6, buried: 7 },
            bytes: 2048,
            oldest: Some(Duration::from_millis(1500)),
            max_jobs: 1000,
            max_bytes: 1 << 30,
            durability: Durability::Fsync,
            disk: Some("it is slow".to_owned()),
            jobs: Some(jobs.collect()),
            more,
        }
    }

    fn records(ids: &[&str], status: JobStatus, more: bool) -> RecordsAnswer {
        let record = |id| {
            serde_json::json!({
                "JOB_ID": id, "STATUS": status.as_str(), "PRIORITY": 4, "SERVICE": "sleep", "METHOD": "run",
                "ATTEMPT": 1, "AGE_MS": 90_000, "WORKER_UUID": "3fa9c1d2-0000-4000-8000-000000000000",
                "REASON": "because\n\u{1b}[2J",
            })
        };
        let jobs = Vec::from_iter(ids.iter().map(record));
        let line = serde_json::json!({"TASK": "RECORDS", "RESPONSE": "OK", "JOBS": jobs, "MORE": more}).to_string();
        let Body::RecordsAnswer(page) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        *page
    }

    fn reply(page: RecordsAnswer) -> ScriptStep {
        ScriptStep::Answer(Body::RecordsAnswer(Box::new(page)))
    }

    fn run(words: &[&str], steps: impl IntoIterator<Item = ScriptStep>) -> (String, Vec<RecordsQuery>) {
        let args = JobsCommandLine::try_parse_from(["jobs"].iter().chain(words))
            .unwrap_or_else(|error| panic!("{error}"))
            .jobs;
        let mut script = ScriptedNode::new("a:1", steps);
        let mut out = Vec::new();
        show(&args, &mut script, PLAIN, &mut out).unwrap();
        let asked = script.requests().into_iter().map(|body| match body {
            Body::Records(query) => *query,
            other => panic!("{other:?}"),
        });
        (String::from_utf8(out).unwrap(), asked.collect())
    }

    #[test]
    fn the_summary_shows_counts_by_status_the_oldest_job_and_the_limits() {
        let counts = Body::JobsAnswer(Box::new(JobsAnswer { jobs: None, ..answer(&[], JobStatus::Ok, false) }));
        let queues = decode(br#"{"TASK":"QUEUES","RESPONSE":"OK","QUEUES":[],"MORE":false}"#).unwrap().body;
        let mut script = ScriptedNode::new("a:1", [counts, queues].map(ScriptStep::Answer));
        let (_, out) = overview(&mut script, PLAIN).unwrap();
        assert_eq!(script.requests()[0], Body::Jobs(Box::default()));
        let lines: Vec<String> =
            out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in [
            "DELAYED 1",
            "QUEUED 2 oldest 1.5 s",
            "RUNNING 3",
            "OK 4",
            "NOK 5",
            "CANCELLED 6",
            "BURIED 7 node job retry --all queues them again",
            "open 6 of 1000",
            "bytes 2.0 KiB of 1.0 GiB",
            "durable fsync it is slow",
        ] {
            assert!(lines.iter().any(|shown| shown == line), "{line} is missing in\n{out}");
        }
    }

    #[test]
    fn a_listing_goes_through_all_pages() {
        let pages = [
            reply(records(&["a-1-1", "a-1-2"], JobStatus::Queued, true)),
            reply(records(&["a-1-3"], JobStatus::Queued, false)),
        ];
        let (out, asked) = run(&["--status", "queued", "--service", "sleep"], pages);
        assert_eq!(
            asked.iter().map(|query| query.after.as_ref().map(JobId::as_str)).collect::<Vec<_>>(),
            [None, Some("a-1-2")]
        );
        assert!(asked.iter().all(|query| query.status == Some(JobStatus::Queued) && query.service.is_some()));
        let lines: Vec<&str> = out.lines().collect();
        assert_eq!(lines.len(), 4, "one title, three jobs:\n{out}");
        let words: Vec<&str> = lines[3].split_whitespace().collect();
        assert_eq!(words, ["a-1-3", "QUEUED", "sleep.run", "1", "1", "min", "3fa9c1d2", "because", "\\u001b[2J"]);
        assert_eq!(lines[0].find("STATUS"), lines[1].find("QUEUED"));
    }

    #[test]
    fn a_list_of_statuses_continues_past_pages_without_a_match() {
        let pages =
            [("a-1-1", JobStatus::Nok, true), ("a-1-2", JobStatus::Ok, true), ("a-1-3", JobStatus::Delayed, false)];
        let (out, _) =
            run(&["--status", "failed,waiting"], pages.map(|(id, status, more)| reply(records(&[id], status, more))));
        assert_eq!(pages.map(|(id, ..)| out.contains(id)), [true, false, true], "{out}");
    }

    #[test]
    fn a_long_name_of_a_worker_shifts_no_column() {
        let mut cells = cells(&records(&["a-1-1"], JobStatus::Ok, false).jobs[0], "", PLAIN);
        cells[5] = "laptop-worker".to_owned();
        cells[14] = "true".to_owned();
        let columns = columns(std::slice::from_ref(&cells));
        let titles = row(&TITLES.map(str::to_owned), 200, &columns);
        assert_eq!(titles.find("COMMAND"), row(&cells, 200, &columns).find("true"));
    }

    #[test]
    fn paging_stops_if_a_node_announces_more_but_does_not_advance() {
        let circle = (0..9).map(|_| reply(records(&["a-1-1"], JobStatus::Ok, true)));
        let (_, asked) = run(&["--local"], circle);
        assert_eq!(asked.len(), 2);
        let (_, asked) = run(&["--local"], [reply(records(&[], JobStatus::Ok, true))]);
        assert_eq!(asked.len(), 1);
    }

    #[test]
    fn an_unknown_status_is_refused_with_the_valid_ones() {
        let error = JobsCommandLine::try_parse_from(["jobs", "--status", "lost"]).unwrap_err().to_string();
        assert!(error.contains("waiting") && error.contains("failed"), "{error}");
    }
}
