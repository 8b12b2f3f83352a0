//! `mutirao why`: explains the state of a job, worker, peer, loan or app, such as why a job is waiting. Without an
//! argument, it lists the latest decisions. Names and abbreviated ids are resolved through the node's listings.

use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_key;
use mutirao_cli_support::CliResult;
use mutirao_client::ask::{AskError, RequestChannel, ask};
use mutirao_client::connection::Connection;
use mutirao_client::failover::JobLocation;
use mutirao_client::question::{WithLines, all_pages, question};
use mutirao_dashboard::LabMember;
use mutirao_supervisor::presence;
use mutirao_wire::guests::{GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::text::printable;
use mutirao_wire::time::span_text;
use mutirao_wire::{
    Address, Body, Decision, ErrorAnswer, ErrorCode, JobId, JobRef, Lease, LoanId, LoanView, MAX_ID_BYTES, NodesAnswer,
    NodesQuery, ServerId, ServiceName, WhyAnswer, WhyQuery, quote,
};

use crate::cli::all_masters::{MasterScopeArgs, ReportUnreachable, gather};
use crate::cli::job::show::gpu_remarks_on;
use crate::cli::lock::lease;
use crate::cli::member::group;
use crate::cli::names::{self, Access, Noun, Work};
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::{app, batch, loan};

/// Longest text of a decision that is shown, in characters.
const MAX_DECISION_CHARS: usize = 2048;

/// Options of `mutirao why`.
#[derive(Args, Debug)]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    to: ToArgs,

    /// A job, batch, worker, peer, member, neighbour, loan, lock or app, by any name or id that another command prints.
    /// `last` is your latest job. If omitted, list the master's latest decisions
    #[arg(value_name = "JOB|WORKER|PEER|LOAN")]
    what: Vec<String>,

    #[command(flatten)]
    scope: MasterScopeArgs,

    /// Print the raw JSON responses, one per line
    #[arg(long)]
    json: bool,
}

/// Sends the query and prints the explanation.
pub(crate) fn run(args: &WhyArgs) -> u8 {
    let style = OutputStyle::for_stdout(args.json);
    if args.what.is_empty() {
        return args.scope.sections(&args.to, style, |channel| latest(channel).map(render)).print();
    }
    names::for_each(names::typed(args.what.iter().map(String::as_str)), |what| explain(args, what, style))
}

fn explain(args: &WhyArgs, what: &str, style: OutputStyle) -> CliResult {
    let mut node = args.to.open();
    let found = if args.scope.local { explain_object(&mut node, what) } else { explain_anywhere(&mut node, what) };
    let found = found.map(|found| with_batch_and_app(&mut node, what, found));
    let found = found.map(|found| if args.json { found } else { with_gpus(&mut node, what, found) });
    let output = match found.map(|found| with_lab(&mut node, what, found, args.json)) {
        Ok(found) if found.is_empty() => {
            if what == names::LAST
                && let Work::Job(JobRef::Id(id)) = names::latest(&mut args.to.join()?, Noun::Job, Access::Read)?
            {
                return explain(args, id.as_str(), style);
            }
            let text = format!("no job, worker, peer, loan, lock, app, batch or group is called `{}`", printable(what));
            CommandOutput::error(AskError::Refused(
                args.to.to.clone(),
                ErrorAnswer::new("WHY", ErrorCode::NotFound, text),
            ))
        }
        found => CommandOutput::answer(found.map(render), style, |text| text),
    };
    Ok(output.print())
}

fn render(found: Vec<Explanation>) -> WithLines<String> {
    let text = text(&found);
    (found.into_iter().map(|explanation| explanation.line).collect(), text)
}

/// A node's explanation for one object.
#[derive(Debug)]
struct Explanation {
    /// The kind of object, as shown to the user.
    kind: &'static str,
    /// The raw response line.
    line: String,
    /// Why the object is in its state. `None` when the latest decisions were asked for.
    why: Option<String>,
    /// The node's recorded decisions about the object.
    decisions: Vec<Decision>,
}

/// Explains `what`, trying this node first, then the master that holds a job with that id or key, then all other
/// masters.
fn explain_anywhere(channel: &mut Connection, what: &str) -> Result<Vec<Explanation>, AskError> {
    let here = explain_object(channel, what);
    if here.as_ref().map_or_else(|error| !error.is_unavailable(), |found| !found.is_empty()) {
        return here;
    }
    for job in [JobId::new(what).map(JobRef::Id), parse_key(what).ok().map(JobRef::Key)].into_iter().flatten() {
        if let JobLocation::Found(_) = channel.find_job(&job) {
            return explain_object(channel, what);
        }
    }
    let own = channel.address().clone();
    let elsewhere =
        |other: &mut Connection| if *other.address() == own { Ok(Vec::new()) } else { explain_object(other, what) };
    if channel.masters().has_multiple()
        && let Ok(all) = gather(channel, elsewhere)
        && let Some(part) = all.report_unreachable().into_iter().find(|part| !part.answer.is_empty())
    {
        channel.switch_to(&part.address);
        return Ok(part.answer);
    }
    here
}

/// Adds to `found` the explanations of any batch and any app named `what`. Both are skipped if a job was found, because
/// looking up an app waits for a majority of the masters.
fn with_batch_and_app(channel: &mut Connection, what: &str, mut found: Vec<Explanation>) -> Vec<Explanation> {
    let name = ServiceName::new(what).filter(|_| found.iter().all(|explanation| explanation.kind != "job"));
    if let Some((line, text)) = name.as_ref().and_then(|name| batch::explain(channel, name)) {
        found.push(Explanation { kind: "batch", line, why: Some(text.replace('\n', "\n  ")), decisions: Vec::new() });
    }
    match name.map_or(Ok(None), |name| app::why::explain(channel, &name)) {
        Ok(explanation) => found.extend(explanation.map(|(answers, lines)| Explanation {
            kind: "app",
            line: answers.join("\n"),
            why: Some(lines.join("\n  ")),
            decisions: Vec::new(),
        })),
        Err(error) if error.is_retryable_read() && found.is_empty() => {
            eprintln!("note: apps could not be searched: {error}")
        }
        Err(_) => {}
    }
    found
}

/// Adds to a job's explanation the GPUs that were hidden from it, or that it has used without asking.
fn with_gpus(channel: &mut Connection, what: &str, mut found: Vec<Explanation>) -> Vec<Explanation> {
    if let Some(why) = found.iter_mut().find(|it| it.kind == "job").and_then(|it| it.why.as_mut()) {
        let jobs = [JobId::new(what).map(JobRef::Id), parse_key(what).ok().map(JobRef::Key)];
        let remarks = jobs.iter().flatten().map(|job| gpu_remarks_on(channel, job)).find(|it| !it.is_empty());
        why.extend(remarks.iter().flatten().map(|remark| format!("\n  {remark}")));
    }
    found
}

/// Adds to `found` the explanation of any lab member named `what`. In text output about a job or batch, also adds the
/// lab's absent machines if jobs are waiting.
fn with_lab(channel: &mut Connection, what: &str, mut found: Vec<Explanation>, is_json: bool) -> Vec<Explanation> {
    let lab = presence::fetch(channel.address(), channel.timeout);
    let is_about_work = !is_json && found.iter().any(|explanation| matches!(explanation.kind, "job" | "batch"));
    let is_absent = |member: &LabMember| member.absent && member.is_machine();
    let lacks_workers = is_about_work && lab.members.iter().any(is_absent) && has_waiting_jobs(channel);
    let circle_matches = Vec::from_iter(lab.members.iter().filter(|member| member.name_in_circle() == Some(what)));
    if found.is_empty() && !circle_matches.is_empty() && lab.members.iter().all(|member| member.name != what) {
        let explain = |member: &LabMember| {
            let links = neighbours(channel, &member.name).unwrap_or_default();
            with_lab(channel, &member.name, links, is_json)
        };
        return circle_matches.into_iter().flat_map(explain).collect();
    }
    let is_unexplained = found.is_empty();
    for member in &lab.members {
        let is_named =
            what == member.name || what == member.worker_name() || !what.is_empty() && matches_id(what, &member.worker);
        let version = lab.version_mismatch(member);
        let is_noteworthy = is_unexplained || member.absent || version.is_some();
        if is_named && is_noteworthy || lacks_workers && is_absent(member) {
            let why = [lab.describe_presence(member)].into_iter().chain(version).collect::<Vec<_>>().join("; ");
            let line = serde_json::json!(member).to_string();
            found.push(Explanation { kind: "member", line, why: Some(why), decisions: Vec::new() });
        }
    }
    found
}

fn has_waiting_jobs(channel: &mut Connection) -> bool {
    let answer = ask(channel, Body::Stats, Duration::ZERO).map(|answer| answer.message.body);
    matches!(answer, Ok(Body::StatsAnswer(stats)) if stats.services.iter().any(|service| service.waiting > 0))
}

/// Explains `what`, trying each kind of object that it can name. The node is asked directly first, since it resolves
/// full ids and most names. Abbreviations are then looked up in its listings.
fn explain_object(channel: &mut dyn RequestChannel, what: &str) -> Result<Vec<Explanation>, AskError> {
    let direct = [
        ("job", JobId::new(what).map(JobRef::Id).map(WhyQuery::Job)),
        ("job", parse_key(what).ok().map(JobRef::Key).map(WhyQuery::Job)),
        ("worker", ServerId::new(what).map(WhyQuery::Worker)),
        ("peer", (1..=MAX_ID_BYTES).contains(&what.len()).then(|| WhyQuery::Peer(what.to_owned()))),
        ("loan", LoanId::new(what).map(WhyQuery::Loan)),
    ];
    let direct = direct.into_iter().filter_map(|(kind, query)| Some(ObjectMatch { kind, queries: vec![query?] }));
    let mut found = explain_matches(channel, direct.collect())?;
    if found.is_empty() {
        let listed = find(channel, what)?;
        found = explain_matches(channel, listed)?;
    }
    found.extend(leases(channel, what)?);
    if found.is_empty() {
        found.extend(group(channel, what)?);
        found.extend(neighbours(channel, what)?);
    }
    Ok(found)
}

/// Explains each object, with the first of its queries that the node can answer.
fn explain_matches(channel: &mut dyn RequestChannel, all: Vec<ObjectMatch>) -> Result<Vec<Explanation>, AskError> {
    let mut found = Vec::new();
    for ObjectMatch { kind, queries } in all {
        for query in queries {
            match question(channel, Body::Why(Box::new(query)), Duration::ZERO) {
                Ok((lines, WhyAnswer { why, decisions, .. })) => {
                    found.push(Explanation { kind, line: lines.concat(), why, decisions });
                    break;
                }
                Err(AskError::Refused(_, error)) if error.code == ErrorCode::NotFound => {}
                // User tokens may only query jobs, so skip the other kinds.
                Err(AskError::Refused(_, error)) if error.code == ErrorCode::Forbidden && kind != "job" => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(found)
}

/// All pages of the latest decisions.
fn latest(channel: &mut dyn RequestChannel) -> Result<Vec<Explanation>, AskError> {
    let latest = |before| Body::Why(Box::new(WhyQuery::Latest { before }));
    let (lines, pages) = all_pages::<WhyAnswer>(channel, Duration::ZERO, latest)?;
    let explanation = |(line, WhyAnswer { why, decisions, .. })| Explanation { kind: "", line, why, decisions };
    Ok(lines.into_iter().zip(pages).map(explanation).collect())
}

fn text(found: &[Explanation]) -> String {
    let mut lines = Vec::new();
    for Explanation { kind, why, decisions, .. } in found {
        if let Some(why) = why {
            lines.push(format!("{kind}: {}", printable(why)));
        }
        lines.extend(decisions.iter().map(|decision| line(decision, why.is_some())));
    }
    if lines.is_empty() {
        return "no decisions yet".to_owned();
    }
    lines.join("\n")
}

fn line(decision: &Decision, named: bool) -> String {
    let Decision { seq, age, about, text } = decision;
    let about = if named { String::new() } else { format!("{}: ", quote(about, MAX_DECISION_CHARS)) };
    format!("  {seq}, {} ago: {about}{}", span_text(*age), quote(text, MAX_DECISION_CHARS))
}

/// The minimum length of an abbreviated id.
const MIN_ID_PREFIX: usize = 4;

/// An object that the user's search term may refer to.
#[derive(Debug, PartialEq, Eq)]
struct ObjectMatch {
    /// The kind of object, as shown to the user.
    kind: &'static str,
    /// Queries about the object. The first one that the node can answer is used.
    queries: Vec<WhyQuery>,
}

/// Finds all workers, peers, members and loans that match the word. Lists that the node refuses are skipped.
fn find(channel: &mut dyn RequestChannel, word: &str) -> Result<Vec<ObjectMatch>, AskError> {
    // Strip the ellipsis that tables add to truncated cells, in case the user pasted one.
    let word = word.trim_end_matches('…');
    let mut found: Vec<ObjectMatch> = Vec::new();
    let mut add = |kind, queries: Vec<WhyQuery>| {
        // An object may be in several lists.
        if !found.iter().any(|known| known.queries.first() == queries.first()) {
            found.push(ObjectMatch { kind, queries });
        }
    };
    for worker in
        unless_refused(mutirao_client::question::list_workers(channel))?.map(|(_, workers)| workers).unwrap_or_default()
    {
        if matches_id(word, worker.worker.as_str()) || word == worker.name {
            add("worker", vec![WhyQuery::Worker(worker.worker)]);
        }
    }
    for (id, queries) in unless_refused(nodes(channel))?.unwrap_or_default() {
        if matches_id(word, id.as_str()) {
            add("peer", queries);
        }
    }
    if let Some((_, group)) = unless_refused(mutirao_client::question::elect(channel))? {
        for member in group.voters.iter().chain(&group.learners) {
            if matches_id(word, member.server_id.as_str()) || word == member.name {
                add("peer", peer(&member.server_id, &member.address));
            }
        }
    }
    for loan in unless_refused(loan::fetch_all(channel))?.map(|(_, answer)| answer.loans).unwrap_or_default() {
        let LoanView { loan_id, worker, peer, .. } = loan;
        if matches_id(word, loan_id.as_str()) {
            add("loan", vec![WhyQuery::Loan(loan_id)]);
        }
        if matches_id(word, worker.as_str()) {
            add("worker", vec![WhyQuery::Worker(worker)]);
        }
        if matches_id(word, &peer) {
            add("peer", vec![WhyQuery::Peer(peer)]);
        }
    }
    Ok(found)
}

/// The queries for a peer, by id and by address, because the node may only know its address.
fn peer(id: &ServerId, address: &Address) -> Vec<WhyQuery> {
    vec![WhyQuery::Peer(id.as_str().to_owned()), WhyQuery::Peer(address.to_string())]
}

/// This node and every peer in its registry, with the queries about each.
fn nodes(channel: &mut dyn RequestChannel) -> Result<Vec<(ServerId, Vec<WhyQuery>)>, AskError> {
    let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
    let (_, pages) = all_pages::<NodesAnswer>(channel, Duration::ZERO, page)?;
    let own = pages.first().map(|page| page.server_id.clone());
    let own = own.map(|own| (own.clone(), vec![WhyQuery::Peer(own.as_str().to_owned()), WhyQuery::Worker(own)]));
    let nodes = pages.into_iter().flat_map(|page| page.nodes);
    let with_id = nodes.filter_map(|node| Some((node.server_id?, node.address)));
    Ok(own.into_iter().chain(with_id.map(|(id, address)| (id.clone(), peer(&id, &address)))).collect())
}

/// Leases with this name or holder, each with its state.
fn leases(channel: &mut dyn RequestChannel, word: &str) -> Result<Vec<Explanation>, AskError> {
    let Some((lines, leases)) = unless_refused(lease::leases(channel, true))? else { return Ok(Vec::new()) };
    let line = lines.last().cloned().unwrap_or_default();
    let named = leases.iter().filter(|lease| lease.name == word || lease.holder.as_deref() == Some(word));
    let explanation = |Lease { name, holder, fence, .. }: &Lease| {
        let why = match holder {
            Some(holder) => format!("`{name}` is held by {holder}, fencing token {fence}"),
            None => format!("`{name}` is free; its last fencing token was {fence}"),
        };
        Explanation { kind: "lock", line: line.clone(), why: Some(why), decisions: Vec::new() }
    };
    Ok(named.map(explanation).collect())
}

/// Explains the master's consensus group, if `word` is that group's name or id.
fn group(channel: &mut dyn RequestChannel, word: &str) -> Result<Option<Explanation>, AskError> {
    let Some((lines, group)) = unless_refused(mutirao_client::question::elect(channel))? else { return Ok(None) };
    let named = word == group.group || group.group_id.as_ref().is_some_and(|id| matches_id(word, id.as_str()));
    let why = [Some(group::leader_line(&group)), group.reason].into_iter().flatten().collect::<Vec<_>>().join("; ");
    Ok(named.then(|| Explanation { kind: "members", line: lines.concat(), why: Some(why), decisions: Vec::new() }))
}

/// Finds the neighbours with this name or address, and says for each whether it is connected.
fn neighbours(channel: &mut dyn RequestChannel, word: &str) -> Result<Vec<Explanation>, AskError> {
    let query = Body::Guests(Box::new(GuestsQuery::RUNNING));
    let Some((lines, answer)) = unless_refused(question::<GuestsAnswer>(channel, query, Duration::ZERO))? else {
        return Ok(Vec::new());
    };
    let is_named = |view: &&NeighbourView| {
        matches_neighbour(word, &view.name) || view.address.as_ref().is_some_and(|address| word == address.to_string())
    };
    let explanation = |view: &NeighbourView| {
        let why = format!("{}; its jobs here: {}, our jobs there: {}", view.describe(), view.running, view.borrowed);
        Explanation { kind: "neighbour", line: lines.concat(), why: Some(why), decisions: Vec::new() }
    };
    Ok(answer.neighbours.iter().filter(is_named).map(explanation).collect())
}

/// Whether `word` matches a neighbour's display name. In `desk (mesa)`, `desk` is our name for it and `mesa` is its
/// own. Either name or the whole text matches.
fn matches_neighbour(word: &str, shown: &str) -> bool {
    let both = shown.strip_suffix(')').and_then(|shown| shown.split_once(" ("));
    word == shown || both.is_some_and(|(ours, own)| word == ours || word == own)
}

/// Whether the word is an id or a long enough prefix of it.
fn matches_id(word: &str, id: &str) -> bool {
    word == id || (word.len() >= MIN_ID_PREFIX && id.starts_with(word))
}

/// The answer of a node; `None` if the node refuses the request, as a worker does for loans.
fn unless_refused<T>(outcome: Result<T, AskError>) -> Result<Option<T>, AskError> {
    match outcome {
        Ok(answer) => Ok(Some(answer)),
        Err(AskError::Refused(..)) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{ErrorAnswer, ErrorCode, LeasesAnswer};

    use super::*;

    #[test]
    fn a_decision_is_one_line_with_its_age() {
        let decision = Decision {
            seq: 7,
            age: Duration::from_millis(1500),
            about: "w-1".to_owned(),
            text: "not lent:\n kept, keep=1".to_owned(),
        };
        assert!(!line(&decision, false).contains('\n'));
        assert!(line(&decision, false).starts_with("  7, 1.5 s ago: w-1: not lent:"));
        assert!(line(&decision, true).starts_with("  7, 1.5 s ago: not lent:"));
    }

    const ID: &str = "3fa9c1d2-0000-4000-8000-000000000000";

    #[test]
    fn an_id_prefix_matches_only_if_it_is_long_enough() {
        assert!(matches_id("3fa9c1d2", ID) && matches_id("3fa9", ID) && matches_id("w1", "w1"));
        assert!(!matches_id("3fa", ID) && !matches_id("", ID) && !matches_id("c1d2", ID) && !matches_id("w", "w1"));
    }

    #[test]
    fn a_neighbour_is_found_by_each_name_that_lists_show() {
        for word in ["desk", "mesa", "desk (mesa)"] {
            assert!(matches_neighbour(word, "desk (mesa)"), "{word}");
        }
        assert!(matches_neighbour("desk", "desk"));
        assert!(!matches_neighbour("des", "desk (mesa)"));
    }

    #[test]
    fn a_node_that_has_no_workers_and_no_group_is_found_by_its_own_short_id() {
        let refuse = || ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("X", ErrorCode::NotAMaster, "no"))));
        let server_id = ServerId::new(ID).unwrap();
        let own =
            ScriptStep::Answer(Body::NodesAnswer(Box::new(NodesAnswer { server_id, nodes: Vec::new(), more: false })));
        let mut script = ScriptedNode::new("a:1", [refuse(), own, refuse(), refuse()]);
        let found = find(&mut script, "3fa9c1d2…").unwrap();
        let queries = vec![WhyQuery::Peer(ID.to_owned()), WhyQuery::Worker(ServerId::new(ID).unwrap())];
        assert_eq!(found, [ObjectMatch { kind: "peer", queries }]);
    }

    #[test]
    fn a_lease_is_found_by_its_name_and_its_holder() {
        let lease = |name: &str, holder: Option<&str>| {
            let name = name.to_owned();
            let holder = holder.map(str::to_owned);
            Lease { name, holder, fence: 7, ttl: Duration::from_secs(10), tick: 0 }
        };
        let explanation = |word| {
            let leases = vec![lease("backup", Some("m1-1")), lease("web", None)];
            let page = Body::LeasesAnswer(Box::new(LeasesAnswer { index: 9, local: true, leases, more: false }));
            let found = super::leases(&mut ScriptedNode::new("a:1", [ScriptStep::Answer(page)]), word).unwrap();
            found.into_iter().map(|explanation| explanation.why.unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(explanation("backup"), ["`backup` is held by m1-1, fencing token 7"]);
        assert_eq!(explanation("m1-1"), explanation("backup"));
        assert_eq!(explanation("web"), ["`web` is free; its last fencing token was 7"]);
        assert!(explanation("back").is_empty());
    }
}
