//! `mutirao loan ls`: shows the lent and borrowed workers of a master. With `--follow` it also reports events about
//! loans and workers. `--totals` is in `totals`.

pub(super) mod guests;
pub(super) mod pause;
pub(super) mod totals;

use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use clap::Args;
use comfy_table::Color;
use mutirao_cli_support::{CliResult, credentials};
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::connection::Connection;
use mutirao_client::event_stream::{EventStream, StreamEvent};
use mutirao_client::question::{WithLines, list_workers, question};
use mutirao_wire::log_text::without_counts;
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{Body, Event, LoanId, LoanState, LoanView, LoansAnswer, ServerId};

use crate::cli::all_masters::{MasterAnswer, MasterScopeArgs, ReportUnreachable};
use crate::cli::exit;
use crate::cli::node::view::{event_text, json, unix_now};
use crate::cli::node_args::{NodeArgs, ToArgs};
use crate::cli::output::command_output::{OutputStyle, report_write_error};
use crate::cli::output::table::{self, TableColumns};

/// Options of `mutirao loan ls`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct LoansArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Keep printing loan and worker events until Ctrl-C
    #[arg(short, long)]
    follow: bool,

    /// Show the slot time each master lent and borrowed; totals persist across restarts
    #[arg(long, conflicts_with = "follow")]
    totals: bool,

    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    scope: MasterScopeArgs,
}

const EXAMPLES: &str = "\
Examples:
  node loan ls
  node loan ls 127.0.0.1:9102 --follow
  node loan ls --totals
  node loan ls --json

OUT: lent by this master; IN: borrowed by this master. LEASE is the remaining
time. `slots-N` is a slot loan: it has no lease, it is listed while its jobs
run, and each master gives it a number of its own. With --totals, two slots for
an hour are 2 h.

With --json, answers are printed with the key MASTER, one line for each page.
Events are printed as lines with the counts local, lent and borrowed, which are
null if the master does not answer.";

/// How `--follow` prints events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoanOutputFormat {
    /// For people
    Text,
    /// For programs
    Json,
}

/// A master's counts of local, lent and borrowed workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LoanWorkerCounts {
    local: u64,
    lent: u64,
    borrowed: u64,
}

/// Requests the loans and prints them.
pub(crate) fn run(args: &LoansArgs) -> CliResult {
    let to = args.node.to();
    let style = OutputStyle::for_stdout(args.json);
    if args.follow {
        return follow_all(&to, args.scope, if style.json { LoanOutputFormat::Json } else { LoanOutputFormat::Text });
    }
    let current = |connection: &mut Connection| {
        fetch_all(connection).map(|(lines, answer)| (lines, listing(&answer, style) + &footer(connection, style)))
    };
    let account = |connection: &mut Connection| {
        totals::fetch_all(connection).map(|(lines, account)| (lines, totals::listing(account)))
    };
    let section = |connection: &mut Connection| if args.totals { account(connection) } else { current(connection) };
    Ok(args.scope.sections(&to, style, section).print())
}

/// The text below the loan table: neighbours' jobs, and the workers that are not lent, each with the reason.
fn footer(connection: &mut dyn RequestChannel, style: OutputStyle) -> String {
    let guests = guests::list(connection, false);
    let (_, workers) = list_workers(connection).unwrap_or_default();
    let not_lent =
        workers.iter().filter_map(|it| Some(format!("{} is not lent: {}", it.name, it.facts.not_lent.as_ref()?)));
    let table = (!guests.is_empty()).then(|| format!("\n\n{}", guests::table(&guests, style)));
    not_lent.map(|line| format!("\n{}", one_line(&line))).chain(table).collect()
}

/// Follows the events of every reachable master, each on its own thread. Returns the exit code of the first thread to
/// finish.
fn follow_all(to: &ToArgs, scope: MasterScopeArgs, format: LoanOutputFormat) -> CliResult {
    let masters = match scope.local {
        true => vec![MasterAnswer { address: to.first_reachable(), name: String::new(), answer: () }],
        false => scope.gather(to, |connection| fetch_all(connection).map(drop))?.report_unreachable(),
    };
    let (ended, codes) = crossbeam_channel::unbounded();
    for master in masters {
        let mut node = credentials::connection(&master.address, to.timeout.0);
        let ended = ended.clone();
        thread::spawn(move || ended.send(follow(format, &master, &mut node)));
    }
    drop(ended);
    codes.recv().unwrap_or(Ok(exit::FAILURE))
}

/// Requests all pages. Returns all loans, with the counts of the last page.
pub(crate) fn fetch_all(connection: &mut dyn RequestChannel) -> Result<WithLines<LoansAnswer>, AskError> {
    let mut replies = Vec::new();
    let mut loans: Vec<LoanView> = Vec::new();
    loop {
        let after: Option<LoanId> = loans.last().map(|last| last.loan_id.clone());
        let (line, mut answer) =
            question::<LoansAnswer>(connection, Body::Loans { after: after.clone() }, Duration::ZERO)?;
        loans.append(&mut answer.loans);
        // Stop if the cursor has not advanced, to avoid an infinite loop.
        let more = answer.more && loans.last().map(|last| &last.loan_id) > after.as_ref();
        replies.extend(line);
        if !more {
            return Ok((replies, LoansAnswer { loans, more: false, ..answer }));
        }
    }
}

const LOANS: TableColumns = TableColumns {
    titles: &["LOAN", "WAY", "WORKER", "PEER", "STATUS", "EPOCH", "LEASE", "AGE", "DONE", "REASON"],
    numbers: &[6, 7, 8],
    droppable: &[5, 9, 6, 7, 8],
    coloured: Some((4, colour)),
};

fn colour(status: &str) -> Color {
    match status {
        "ACTIVE" => table::HEALTHY,
        "ENDED" => table::ENDED,
        _ => table::UNUSUAL,
    }
}

/// Formats the worker counts, the reason why the master is or is not requesting workers, and the loan table.
fn listing(answer: &LoansAnswer, style: OutputStyle) -> String {
    let LoansAnswer { local, lent, borrowed, asks, .. } = answer;
    let borrowing = format!("this master {}", one_line(asks));
    let mut lines = vec![format!("local {local}, lent {lent}, borrowed {borrowed}"), borrowing];
    if answer.loans.is_empty() {
        lines.push("no loans now; --totals shows what was lent and borrowed so far".to_owned());
        return lines.join("\n");
    }
    lines.push(String::new());
    let rows: Vec<[String; 10]> = answer.loans.iter().map(row).collect();
    lines.extend(table::grid(&LOANS, &rows, style.viewport()));
    lines.join("\n")
}

fn row(loan: &LoanView) -> [String; 10] {
    let peer = ServerId::new(loan.peer.as_str()).map_or_else(|| loan.peer.clone(), |id| id.tag().to_owned());
    let lease = match loan.lease {
        Some(lease) => age_text(lease),
        None if loan.status == LoanState::Ended || loan.is_slot_loan() => String::new(),
        None => "open".to_owned(),
    };
    // Only loans under the course's 2026/2 protocol have a UUID as their id, and their epoch is a single number.
    let is_course_loan = loan.loan_id.as_str().parse::<uuid::Uuid>().is_ok();
    let epoch = loan.epoch.map(|epoch| if is_course_loan { epoch.counter.to_string() } else { epoch.to_string() });
    [
        loan.loan_id.to_string(),
        if loan.out { "OUT" } else { "IN" }.to_owned(),
        loan.worker.tag().to_owned(),
        peer,
        loan.status.as_str().to_owned(),
        epoch.unwrap_or_default(),
        lease,
        age_text(loan.age),
        // Only the borrower knows the number of finished jobs.
        if loan.out { String::new() } else { loan.done.to_string() },
        loan.reason.clone(),
    ]
}

/// Prints events until standard output is closed or the credentials are refused. Returns the exit code.
fn follow(format: LoanOutputFormat, master: &MasterAnswer<()>, node: &mut Connection) -> CliResult {
    let address = &master.address;
    let mut following = EventStream::new(address.clone(), credentials::current());
    loop {
        let line = match (following.next(Duration::from_secs(1)), format) {
            (StreamEvent::Nothing, _) => continue,
            (StreamEvent::Event(event), _) if !event.kind.is_about_farm() => continue,
            (StreamEvent::Event(event), _) => event_line(&event, fetch_counts(node), format),
            (StreamEvent::Lost(error), _) if error.is_denied() => return Err(error.into()),
            // With JSON output, only events go to standard output.
            (StreamEvent::Connected, LoanOutputFormat::Json) => {
                eprintln!("following {address}");
                continue;
            }
            (StreamEvent::Lost(error), LoanOutputFormat::Json) => {
                eprintln!("{}; retrying", one_line(&error.to_string()));
                continue;
            }
            (StreamEvent::Connected, LoanOutputFormat::Text) => match fetch_counts(node) {
                Some(now) => format!("{} following {address}  [{}]", clock(), now.text()),
                None => format!("{} following {address}", clock()),
            },
            (StreamEvent::Lost(error), LoanOutputFormat::Text) => {
                format!("{} {}; retrying", clock(), one_line(&error.to_string()))
            }
        };
        let line = match format {
            LoanOutputFormat::Json => master.with_master_key(&line),
            LoanOutputFormat::Text if master.name.is_empty() => line,
            LoanOutputFormat::Text => line.replacen(' ', &format!(" {} ", one_line(&master.name)), 1),
        };
        if let Err(error) = writeln!(io::stdout(), "{line}") {
            return Ok(report_write_error(&error, exit::OK));
        }
    }
}

fn fetch_counts(connection: &mut dyn RequestChannel) -> Option<LoanWorkerCounts> {
    let (_, LoansAnswer { local, lent, borrowed, .. }) =
        question(connection, Body::Loans { after: None }, Duration::ZERO).ok()?;
    Some(LoanWorkerCounts { local, lent, borrowed })
}

impl LoanWorkerCounts {
    fn text(self) -> String {
        format!("local {}, lent {}, borrowed {}", self.local, self.lent, self.borrowed)
    }
}

/// The current time of day in UTC, as in the log of a node.
fn clock() -> String {
    let millis = (unix_now() * 1000.0) as u64;
    let seconds = millis / 1000 % 86_400;
    let rest = millis % 1000;
    format!("{:02}:{:02}:{:02}.{rest:03}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[derive(serde::Serialize)]
struct LoanEventJson<'a> {
    event: String,
    time: f64,
    seq: u64,
    server_id: Option<&'a str>,
    detail: &'a str,
    local: Option<u64>,
    lent: Option<u64>,
    borrowed: Option<u64>,
}

/// An event on one line, followed by the counts.
fn event_line(event: &Event, counts: Option<LoanWorkerCounts>, format: LoanOutputFormat) -> String {
    if format == LoanOutputFormat::Json {
        return json(&LoanEventJson {
            event: event.kind.as_str().to_ascii_lowercase(),
            time: unix_now(),
            seq: event.seq,
            server_id: event.server_id.as_ref().map(|id| id.as_str()),
            detail: &event.detail,
            local: counts.map(|now| now.local),
            lent: counts.map(|now| now.lent),
            borrowed: counts.map(|now| now.borrowed),
        });
    }
    let Some(now) = counts else { return format!("{} {}", clock(), one_line(&event_text(event))) };
    let event = Event { detail: without_counts(&event.detail).to_owned(), ..event.clone() };
    format!("{} {}  [{}]", clock(), one_line(&event_text(&event)), now.text())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{Epoch, EventKind};

    use super::*;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    #[derive(Parser, Debug)]
    struct LoansCommandLine {
        #[command(flatten)]
        loans: LoansArgs,
    }

    fn loan(id: &str, out: bool, status: LoanState) -> LoanView {
        LoanView {
            loan_id: LoanId::new(id).unwrap(),
            worker: ServerId::new("22033f58-cda6-4cf0-abfb-213c6d65c90b").unwrap(),
            out,
            peer: "790ef0b8-da2c-48b4-b92a-3d499f4aa843".to_owned(),
            status,
            epoch: Some(Epoch { generation: 0, counter: 16_777_217 }),
            lease: (status != LoanState::Ended).then_some(Duration::from_millis(3800)),
            agreed: true,
            age: Duration::from_millis(1200),
            done: 11,
            reason: "it works\nhere".to_owned(),
            facts: Box::default(),
        }
    }

    fn answer(loans: Vec<LoanView>, more: bool) -> LoansAnswer {
        let server_id = ServerId::new("m").unwrap();
        LoansAnswer { server_id, local: 3, lent: 0, borrowed: 2, asks: "is not borrowing".to_owned(), loans, more }
    }

    fn page(ids: &[&str], more: bool) -> ScriptStep {
        let loans = ids.iter().map(|id| loan(id, false, LoanState::Active)).collect();
        ScriptStep::Answer(Body::LoansAnswer(Box::new(answer(loans, more))))
    }

    #[test]
    fn arguments_have_their_defaults_and_their_forms() {
        let parsed =
            |words: &[&str]| LoansCommandLine::try_parse_from(["loans"].iter().chain(words)).map(|line| line.loans);
        let plain = parsed(&["b:9102"]).unwrap();
        assert_eq!((plain.node.to().to.to_string().as_str(), plain.follow, plain.json), ("b:9102", false, false));
        assert!(parsed(&["-f", "--json", "b:1"]).is_ok_and(|args| args.follow && args.json));
        assert!(parsed(&["lab"]).is_err());
    }

    #[test]
    fn all_pages_are_fetched_and_a_paging_loop_is_broken() {
        let mut script = ScriptedNode::new("a:1", [page(&["a-1", "a-2"], true), page(&["a-3"], false)]);
        let (replies, all) = fetch_all(&mut script).unwrap();
        assert_eq!((replies.len(), all.loans.len(), all.borrowed), (2, 3, 2));
        assert_eq!(script.requests()[1], Body::Loans { after: LoanId::new("a-2") });
        let mut script = ScriptedNode::new("a:1", (0..9).map(|_| page(&["a-1"], true)));
        fetch_all(&mut script).unwrap();
        assert_eq!(script.requests().len(), 2);
        let mut script = ScriptedNode::new("a:1", [page(&[], true)]);
        assert_eq!(fetch_all(&mut script).unwrap().1.loans.len(), 0);
    }

    #[test]
    fn the_listing_has_the_counts_the_reason_and_a_row_for_each_loan() {
        let loans = vec![loan("a-1", false, LoanState::Active), loan("a-2", true, LoanState::Ended)];
        let text = listing(&answer(loans, false), PLAIN);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[..3], ["local 3, lent 0, borrowed 2", "this master is not borrowing", ""]);
        assert_eq!(lines[3], "LOAN WAY WORKER PEER STATUS EPOCH LEASE AGE DONE REASON");
        assert_eq!(lines[4], "a-1 IN 22033f58 790ef0b8 ACTIVE 0.1.1 3.8 s 1.2 s 11 it works here");
        assert_eq!(lines[5], "a-2 OUT 22033f58 790ef0b8 ENDED 0.1.1 1.2 s it works here");
        assert!(listing(&answer(Vec::new(), false), PLAIN).contains("--totals"));
        let open = LoanView { lease: None, ..loan("a-1", false, LoanState::Active) };
        assert_eq!(row(&open)[6], "open");
        let of_slots = LoanView { loan_id: LoanId::new("slots-1").unwrap(), epoch: None, ..open };
        assert_eq!(row(&of_slots)[5..7], ["", ""], "slots have no epoch and no lease");
    }

    #[test]
    fn an_event_is_a_line_with_the_counts_after_it() {
        let detail =
            "w1 of m2 works here, lease 4.9 s; 1 worker borrowed in total; 3 own workers here, 0 lent, 0 borrowed";
        let event = Event {
            seq: 7,
            kind: EventKind::WorkerBorrowed,
            server_id: None,
            address: None,
            detail: detail.to_owned(),
            job_id: None,
            loan_id: None,
            facts: Box::default(),
            service: None,
            worker_name: None,
        };
        let counts = Some(LoanWorkerCounts { local: 3, lent: 0, borrowed: 1 });
        let text = event_line(&event, counts, LoanOutputFormat::Text);
        let (time, rest) = text.split_once(' ').unwrap();
        assert!(time.len() == 13 && time.ends_with('Z'), "{time}");
        assert_eq!(
            rest,
            "WORKER_BORROWED: w1 of m2 works here, lease 4.9 s; 1 worker borrowed in total  [local 3, lent 0, borrowed 1]"
        );
        assert!(
            event_line(&event, None, LoanOutputFormat::Text).ends_with("0 borrowed"),
            "the node's own where it cannot be asked"
        );
        let line: serde_json::Value =
            serde_json::from_str(&event_line(&event, counts, LoanOutputFormat::Json)).unwrap();
        assert_eq!(
            (&line["event"], &line["borrowed"], &line["seq"]),
            (&"worker_borrowed".into(), &1.into(), &7.into())
        );
        let line: serde_json::Value = serde_json::from_str(&event_line(&event, None, LoanOutputFormat::Json)).unwrap();
        assert!(line["local"].is_null() && line.get("lent").is_some());
    }

    #[test]
    fn only_real_counts_are_stripped_from_an_event() {
        for kept in [
            "",
            "a; b",
            "x; 3 own workers here",
            "x;  own workers here, 0 lent, 0 borrowed",
            "3 own workers here, 0 lent, 0 borrowed",
        ] {
            assert_eq!(without_counts(kept), kept);
        }
        assert_eq!(without_counts("x; 12 own workers here, 0 lent, 3 borrowed"), "x");
    }

    #[test]
    fn job_peer_and_leader_events_are_not_loan_events() {
        let all: Vec<EventKind> = EventKind::ALL.into_iter().filter(|kind| kind.is_about_farm()).collect();
        assert_eq!(all.len(), 15);
        assert!(!all.contains(&EventKind::JobEnded) && !all.contains(&EventKind::PeerAlive));
    }
}
