//! `node why`: explains why a job waits, a worker is not lent, a peer is TIMEOUT, or a loan or an app is in its
//! state; or lists the latest decisions. Names and abbreviated ids are looked up in the lists of the node.

use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_key;
use mutirao_client::ask::{AskError, Conversation, ask};
use mutirao_client::connection::Connection;
use mutirao_client::failover::Search;
use mutirao_client::question::{Told, all_pages, question};
use mutirao_dashboard::LabMember;
use mutirao_wire::guests::{GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::text::printable;
use mutirao_wire::time::Seconds;
use mutirao_wire::{
    Address, Body, Decision, ErrorAnswer, ErrorCode, JobId, JobRef, Lease, LoanId, LoanView, MAX_ID_BYTES, NodesAnswer,
    NodesQuery, ServerId, ServiceName, WhyAnswer, WhyQuery, quote,
};

use crate::cli::everywhere::{Scope, gather};
use crate::cli::lab::attendance;
use crate::cli::lock::lease;
use crate::cli::member::group;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{CommandOutput, Form};
use crate::cli::{app, batch, loan};

/// Longest text of a decision that is shown, in characters.
const LONGEST: usize = 2048;

/// Options of `node why`.
#[derive(Args, Debug)]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    to: ToArgs,

    /// A job, batch, worker, peer, member, neighbour, loan, lock or app, by any name or id that another command
    /// prints. Without it the latest decisions are listed
    #[arg(value_name = "JOB|WORKER|PEER|LOAN")]
    what: Option<String>,

    #[command(flatten)]
    scope: Scope,

    /// Print the raw JSON responses, one per line
    #[arg(long)]
    json: bool,
}

/// Sends the query and prints the explanation.
pub(crate) fn run(args: &WhyArgs) -> u8 {
    let form = Form::here(args.json);
    let Some(what) = &args.what else {
        return args.scope.sections(&args.to, form, |talk| latest(talk).map(told)).print();
    };
    let mut node = args.to.open();
    let found = if args.scope.local { about(&mut node, what) } else { about_anywhere(&mut node, what) };
    let found = found.map(|found| with_batch_and_app(&mut node, what, found));
    match found.map(|found| with_lab(&mut node, what, found, args.json)) {
        Ok(found) if found.is_empty() => {
            let text = format!("no job, worker, peer, loan, lock, app, batch or group is called `{}`", printable(what));
            CommandOutput::error(AskError::Refused(
                args.to.to.clone(),
                ErrorAnswer::new("WHY", ErrorCode::NotFound, text),
            ))
        }
        found => CommandOutput::answer(found.map(told), form, |text| text),
    }
    .print()
}

fn told(found: Vec<Explanation>) -> Told<String> {
    let text = text(&found);
    (found.into_iter().map(|explanation| explanation.line).collect(), text)
}

/// A node's explanation for one object.
#[derive(Debug)]
struct Explanation {
    /// Type of the object, as shown to people.
    kind: &'static str,
    /// The unchanged answer line.
    line: String,
    /// Why the object is in its state. `None` when the latest decisions were asked for.
    why: Option<String>,
    /// The decisions about it.
    decisions: Vec<Decision>,
}

/// Explains `what` at this node, or else at the master that has a job of this id or key, or else at any other.
fn about_anywhere(talk: &mut Connection, what: &str) -> Result<Vec<Explanation>, AskError> {
    let here = about(talk, what);
    if here.as_ref().map_or_else(|error| !error.is_away(), |found| !found.is_empty()) {
        return here;
    }
    for job in [JobId::new(what).map(JobRef::Id), parse_key(what).ok().map(JobRef::Key)].into_iter().flatten() {
        if let Search::Found(_) = talk.find(&job) {
            return about(talk, what);
        }
    }
    let own = talk.address().clone();
    let elsewhere = |other: &mut Connection| if *other.address() == own { Ok(Vec::new()) } else { about(other, what) };
    if talk.masters().are_several()
        && let Ok(all) = gather(talk, elsewhere)
        && let Some(part) = all.noted().into_iter().find(|part| !part.answer.is_empty())
    {
        talk.move_to(&part.address);
        return Ok(part.answer);
    }
    here
}

/// Adds the batch and the app of this name. The app needs a majority of the masters, for which the question about a job
/// does not wait.
fn with_batch_and_app(talk: &mut Connection, what: &str, mut found: Vec<Explanation>) -> Vec<Explanation> {
    let name = ServiceName::new(what).filter(|_| found.iter().all(|told| told.kind != "job"));
    if let Some((line, text)) = name.as_ref().and_then(|name| batch::explain(talk, name)) {
        found.push(Explanation { kind: "batch", line, why: Some(text.replace('\n', "\n  ")), decisions: Vec::new() });
    }
    match name.map_or(Ok(None), |name| app::why::explain(talk, &name)) {
        Ok(told) => found.extend(told.map(|(answers, lines)| Explanation {
            kind: "app",
            line: answers.join("\n"),
            why: Some(lines.join("\n  ")),
            decisions: Vec::new(),
        })),
        Err(error) if error.retry_reading() && found.is_empty() => {
            eprintln!("note: apps could not be searched: {error}")
        }
        Err(_) => {}
    }
    found
}

/// Adds the member of a lab that has this name. For people, it also names the absent machines if a job waits.
fn with_lab(talk: &mut Connection, what: &str, mut found: Vec<Explanation>, is_json: bool) -> Vec<Explanation> {
    let lab = attendance::ask(talk.address(), talk.patience);
    let is_about_work = !is_json && found.iter().any(|told| matches!(told.kind, "job" | "batch"));
    let is_missed = |member: &LabMember| member.absent && member.is_machine();
    let lacks_workers = is_about_work && lab.members.iter().any(is_missed) && has_waiting_jobs(talk);
    let namesakes = Vec::from_iter(lab.members.iter().filter(|member| member.name_in_circle() == Some(what)));
    if found.is_empty() && !namesakes.is_empty() && lab.members.iter().all(|member| member.name != what) {
        let explain = |member: &LabMember| {
            let links = neighbours(talk, &member.name).unwrap_or_default();
            with_lab(talk, &member.name, links, is_json)
        };
        return namesakes.into_iter().flat_map(explain).collect();
    }
    let is_unexplained = found.is_empty();
    for member in &lab.members {
        let is_named =
            what == member.name || what == member.worker_name() || !what.is_empty() && is(what, &member.worker);
        let version = lab.other_version(member);
        let has_news = is_unexplained || member.absent || version.is_some();
        if is_named && has_news || lacks_workers && is_missed(member) {
            let why = [lab.presence(member)].into_iter().chain(version).collect::<Vec<_>>().join("; ");
            let line = serde_json::json!(member).to_string();
            found.push(Explanation { kind: "member", line, why: Some(why), decisions: Vec::new() });
        }
    }
    found
}

fn has_waiting_jobs(talk: &mut Connection) -> bool {
    let answer = ask(talk, Body::Stats, Duration::ZERO).map(|answer| answer.message.body);
    matches!(answer, Ok(Body::StatsAnswer(stats)) if stats.services.iter().any(|service| service.waiting > 0))
}

/// Tries each kind of object that `what` can name. Nodes know full ids and most names; abbreviations are looked up in
/// the node's lists.
fn about(talk: &mut dyn Conversation, what: &str) -> Result<Vec<Explanation>, AskError> {
    let direct = [
        ("job", JobId::new(what).map(JobRef::Id).map(WhyQuery::Job)),
        ("job", parse_key(what).ok().map(JobRef::Key).map(WhyQuery::Job)),
        ("worker", ServerId::new(what).map(WhyQuery::Worker)),
        ("peer", (1..=MAX_ID_BYTES).contains(&what.len()).then(|| WhyQuery::Peer(what.to_owned()))),
        ("loan", LoanId::new(what).map(WhyQuery::Loan)),
    ];
    let direct = direct.into_iter().filter_map(|(kind, query)| Some(Match { kind, queries: vec![query?] }));
    let mut found = each(talk, direct.collect())?;
    if found.is_empty() {
        let listed = find(talk, what)?;
        found = each(talk, listed)?;
    }
    found.extend(leases(talk, what)?);
    if found.is_empty() {
        found.extend(group(talk, what)?);
        found.extend(neighbours(talk, what)?);
    }
    Ok(found)
}

/// Explains each object, with the first of its queries that the node can answer.
fn each(talk: &mut dyn Conversation, all: Vec<Match>) -> Result<Vec<Explanation>, AskError> {
    let mut found = Vec::new();
    for Match { kind, queries } in all {
        for query in queries {
            match question(talk, Body::Why(Box::new(query)), Duration::ZERO) {
                Ok((lines, WhyAnswer { why, decisions, .. })) => {
                    found.push(Explanation { kind, line: lines.concat(), why, decisions });
                    break;
                }
                Err(AskError::Refused(_, error)) if error.code == ErrorCode::NotFound => {}
                // The token of a user may ask only about jobs.
                Err(AskError::Refused(_, error)) if error.code == ErrorCode::Forbidden && kind != "job" => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(found)
}

/// All pages of the latest decisions.
fn latest(talk: &mut dyn Conversation) -> Result<Vec<Explanation>, AskError> {
    let latest = |before| Body::Why(Box::new(WhyQuery::Latest { before }));
    let (lines, pages) = all_pages::<WhyAnswer>(talk, Duration::ZERO, latest)?;
    let told = |(line, WhyAnswer { why, decisions, .. })| Explanation { kind: "", line, why, decisions };
    Ok(lines.into_iter().zip(pages).map(told).collect())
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
    let about = if named { String::new() } else { format!("{}: ", quote(about, LONGEST)) };
    format!("  {seq}, {} s ago: {about}{}", Seconds(*age), quote(text, LONGEST))
}

/// Fewest characters of an abbreviated id.
const BEGINNING: usize = 4;

/// An object that the word may refer to.
#[derive(Debug, PartialEq, Eq)]
struct Match {
    /// Type of the object, as shown to people.
    kind: &'static str,
    /// Queries about the object. The first one that the node can answer is used.
    queries: Vec<WhyQuery>,
}

/// Finds all workers, peers, members and loans that match the word. Lists that the node refuses are skipped.
fn find(talk: &mut dyn Conversation, word: &str) -> Result<Vec<Match>, AskError> {
    // Tables mark shortened cells with this character.
    let word = word.trim_end_matches('…');
    let mut found: Vec<Match> = Vec::new();
    let mut add = |kind, queries: Vec<WhyQuery>| {
        // An object may be in several lists.
        if !found.iter().any(|known| known.queries.first() == queries.first()) {
            found.push(Match { kind, queries });
        }
    };
    for worker in known(mutirao_client::question::farm(talk))?.map(|(_, workers)| workers).unwrap_or_default() {
        if is(word, worker.worker.as_str()) || word == worker.name {
            add("worker", vec![WhyQuery::Worker(worker.worker)]);
        }
    }
    for (id, queries) in known(nodes(talk))?.unwrap_or_default() {
        if is(word, id.as_str()) {
            add("peer", queries);
        }
    }
    if let Some((_, group)) = known(mutirao_client::question::elect(talk))? {
        for member in group.voters.iter().chain(&group.learners) {
            if is(word, member.server_id.as_str()) || word == member.name {
                add("peer", peer(&member.server_id, &member.address));
            }
        }
    }
    for loan in known(loan::pages(talk))?.map(|(_, answer)| answer.loans).unwrap_or_default() {
        let LoanView { loan_id, worker, peer, .. } = loan;
        if is(word, loan_id.as_str()) {
            add("loan", vec![WhyQuery::Loan(loan_id)]);
        }
        if is(word, worker.as_str()) {
            add("worker", vec![WhyQuery::Worker(worker)]);
        }
        if is(word, &peer) {
            add("peer", vec![WhyQuery::Peer(peer)]);
        }
    }
    Ok(found)
}

/// Queries about a master. The node may know it only by its address.
fn peer(id: &ServerId, address: &Address) -> Vec<WhyQuery> {
    vec![WhyQuery::Peer(id.as_str().to_owned()), WhyQuery::Peer(address.to_string())]
}

/// This node and every peer in its registry, with the queries about each.
fn nodes(talk: &mut dyn Conversation) -> Result<Vec<(ServerId, Vec<WhyQuery>)>, AskError> {
    let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
    let (_, pages) = all_pages::<NodesAnswer>(talk, Duration::ZERO, page)?;
    let own = pages.first().map(|page| page.server_id.clone());
    let own = own.map(|own| (own.clone(), vec![WhyQuery::Peer(own.as_str().to_owned()), WhyQuery::Worker(own)]));
    let nodes = pages.into_iter().flat_map(|page| page.nodes);
    let with_id = nodes.filter_map(|node| Some((node.server_id?, node.address)));
    Ok(own.into_iter().chain(with_id.map(|(id, address)| (id.clone(), peer(&id, &address)))).collect())
}

/// Leases with this name or holder, each with its state.
fn leases(talk: &mut dyn Conversation, word: &str) -> Result<Vec<Explanation>, AskError> {
    let Some((lines, leases)) = known(lease::leases(talk, true))? else { return Ok(Vec::new()) };
    let line = lines.last().cloned().unwrap_or_default();
    let named = leases.iter().filter(|lease| lease.name == word || lease.holder.as_deref() == Some(word));
    let told = |Lease { name, holder, fence, .. }: &Lease| {
        let why = match holder {
            Some(holder) => format!("`{name}` is held by {holder}, fence {fence}"),
            None => format!("`{name}` is free; its last fence was {fence}"),
        };
        Explanation { kind: "lock", line: line.clone(), why: Some(why), decisions: Vec::new() }
    };
    Ok(named.map(told).collect())
}

/// The group of a master, if the word is the name or id of the group.
fn group(talk: &mut dyn Conversation, word: &str) -> Result<Option<Explanation>, AskError> {
    let Some((lines, group)) = known(mutirao_client::question::elect(talk))? else { return Ok(None) };
    let named = word == group.group || group.group_id.as_ref().is_some_and(|id| is(word, id.as_str()));
    let why = [Some(group::who_leads(&group)), group.reason].into_iter().flatten().collect::<Vec<_>>().join("; ");
    Ok(named.then(|| Explanation { kind: "members", line: lines.concat(), why: Some(why), decisions: Vec::new() }))
}

/// Finds the neighbours with this name or address, and says for each whether it is connected.
fn neighbours(talk: &mut dyn Conversation, word: &str) -> Result<Vec<Explanation>, AskError> {
    let query = Body::Guests(Box::new(GuestsQuery::RUNNING));
    let Some((lines, answer)) = known(question::<GuestsAnswer>(talk, query, Duration::ZERO))? else {
        return Ok(Vec::new());
    };
    let is_named = |view: &&NeighbourView| {
        names_neighbour(word, &view.name) || view.address.as_ref().is_some_and(|address| word == address.to_string())
    };
    let told = |view: &NeighbourView| {
        let why = format!("{}; its jobs here: {}, our jobs there: {}", view.sentence(), view.running, view.borrowed);
        Explanation { kind: "neighbour", line: lines.concat(), why: Some(why), decisions: Vec::new() }
    };
    Ok(answer.neighbours.iter().filter(is_named).map(told).collect())
}

/// Lists show a neighbour as `desk (mesa)` if we call it desk and it calls itself mesa. The user may type either name,
/// or the whole text.
fn names_neighbour(word: &str, shown: &str) -> bool {
    let both = shown.strip_suffix(')').and_then(|shown| shown.split_once(" ("));
    word == shown || both.is_some_and(|(ours, own)| word == ours || word == own)
}

/// Whether the word is an id or a long enough prefix of it.
fn is(word: &str, id: &str) -> bool {
    word == id || (word.len() >= BEGINNING && id.starts_with(word))
}

/// The answer of a node; `None` if the node refuses the request, as a worker does for loans.
fn known<T>(outcome: Result<T, AskError>) -> Result<Option<T>, AskError> {
    match outcome {
        Ok(answer) => Ok(Some(answer)),
        Err(AskError::Refused(..)) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use mutirao_client::scripted::{Act, Script};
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
    fn the_beginning_of_an_id_is_enough_but_not_a_letter_of_it() {
        assert!(is("3fa9c1d2", ID) && is("3fa9", ID) && is("w1", "w1"));
        assert!(!is("3fa", ID) && !is("", ID) && !is("c1d2", ID) && !is("w", "w1"));
    }

    #[test]
    fn a_neighbour_is_found_by_each_name_that_lists_show() {
        for word in ["desk", "mesa", "desk (mesa)"] {
            assert!(names_neighbour(word, "desk (mesa)"), "{word}");
        }
        assert!(names_neighbour("desk", "desk"));
        assert!(!names_neighbour("des", "desk (mesa)"));
    }

    #[test]
    fn a_node_that_has_no_workers_and_no_group_is_found_by_its_own_short_id() {
        let refuse = || Act::Say(Body::Error(Box::new(ErrorAnswer::new("X", ErrorCode::NotAMaster, "no"))));
        let server_id = ServerId::new(ID).unwrap();
        let own = Act::Say(Body::NodesAnswer(Box::new(NodesAnswer { server_id, nodes: Vec::new(), more: false })));
        let mut script = Script::new("a:1", [refuse(), own, refuse(), refuse()]);
        let found = find(&mut script, "3fa9c1d2…").unwrap();
        let queries = vec![WhyQuery::Peer(ID.to_owned()), WhyQuery::Worker(ServerId::new(ID).unwrap())];
        assert_eq!(found, [Match { kind: "peer", queries }]);
    }

    #[test]
    fn a_lease_is_found_by_its_name_and_its_holder() {
        let lease = |name: &str, holder: Option<&str>| {
            let name = name.to_owned();
            let holder = holder.map(str::to_owned);
            Lease { name, holder, fence: 7, ttl: Duration::from_secs(10), tick: 0 }
        };
        let told = |word| {
            let leases = vec![lease("backup", Some("m1-1")), lease("web", None)];
            let page = Body::LeasesAnswer(Box::new(LeasesAnswer { index: 9, local: true, leases, more: false }));
            let found = super::leases(&mut Script::new("a:1", [Act::Say(page)]), word).unwrap();
            found.into_iter().map(|told| told.why.unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(told("backup"), ["`backup` is held by m1-1, fence 7"]);
        assert_eq!(told("m1-1"), told("backup"));
        assert_eq!(told("web"), ["`web` is free; its last fence was 7"]);
        assert!(told("back").is_empty());
    }
}
