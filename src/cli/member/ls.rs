//! `mutirao member ls`: one table of all masters, each followed by its workers, and then their neighbours.

mod circles;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use comfy_table::Color;
use mutirao_cli_support::CliResult;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{all_pages, elect, list_workers, question};
use mutirao_dashboard::{ABSENT, GpuOverview, LabPresence, LabRole};
use mutirao_os::PROGRAM;
use mutirao_supervisor::presence;
use mutirao_wire::credit::CreditTotals;
use mutirao_wire::guests::NeighbourView;
use mutirao_wire::shared::{Entry, KeyPage, Keys, Read, TAG_PREFIX};
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{
    Body, ElectAnswer, LoadField, LoanState, LoanView, MAX_NAME_BYTES, NodeEntry, Role, ServerId, ServiceName, Status,
    WorkerState, WorkerView, quote,
};
use serde::Serialize;
use serde_json::json;

use super::masters;
use crate::cli::all_masters::{Gathered, MasterAnswer, MasterScopeArgs, ReportUnreachable};
use crate::cli::member::{gpus, group, workers};
use crate::cli::node_args::{NodeArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle, report_write_error};
use crate::cli::output::table::{self, TableColumns, name_and_id};
use crate::cli::submit::work::parse_service;
use crate::cli::{exit, loan};

/// The polling interval of `--follow`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Options of `mutirao member ls`.
#[derive(Args, Debug)]
pub(crate) struct MemberListArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// List only members that offer this service, including masters whose workers offer it
    #[arg(long, value_name = "NAME", value_parser = parse_service)]
    service: Option<ServiceName>,

    /// Print status, location and name of each member, and a line for each change until Ctrl-C
    #[arg(short, long, conflicts_with = "json")]
    follow: bool,

    #[command(flatten)]
    scope: MasterScopeArgs,

    /// Print one JSON object with all members
    #[arg(long)]
    json: bool,
}

/// The members, loans and neighbours that one master reports.
struct MasterListing {
    masters: Vec<NodeEntry>,
    workers: Vec<WorkerView>,
    loans: Vec<LoanView>,
    group: Option<ElectAnswer>,
    neighbours: Vec<NeighbourView>,
    credits: Vec<CreditTotals>,
}

/// A row for a master, worker or neighbour. Unknown values are `None` or empty.
#[derive(Default, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct MemberRow {
    name: String,
    server_id: String,
    role: &'static str,
    /// For a worker that does not speak the native dialect: `2026/2` or `foreign`.
    kind: Option<&'static str>,
    /// A master's role in the consensus group: `leads`, `votes` or `learns`.
    #[serde(rename = "PART")]
    group_role: Option<&'static str>,
    /// The name of the master that a worker belongs to, or that has this neighbour.
    farm: Option<String>,
    lent_to: Option<String>,
    address: Option<String>,
    status: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stopped_cleanly: bool,
    /// The values that a live third-party master has not reported, by their keys in `NODES`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unreported: Vec<&'static str>,
    running: Option<u64>,
    slots: Option<u32>,
    waiting: Option<u64>,
    done: Option<u64>,
    failed: Option<u64>,
    last_seen_ms: Option<u64>,
    services: Vec<String>,
    has: String,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "gpus::serialize")]
    gpus: Vec<GpuOverview>,
    tag: Option<String>,
    /// The program version, which is only known in a lab.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The extra fields of a circle member.
    #[serde(flatten)]
    in_circle: Option<circles::CircleMemberStats>,
    /// Why the member gets no jobs, or who is using its slots.
    reason: String,
}

/// Prints the members, and returns the exit code.
pub(crate) fn run(args: &MemberListArgs) -> CliResult {
    let to = args.node.to();
    match args.follow {
        true => follow(&to, args.scope, args.service.as_ref()),
        false => list(&to, args.scope, args.service.as_ref(), OutputStyle::for_stdout(args.json)),
    }
}

/// Prints the member table. The exit code is 1 if the group has lost its quorum.
fn list(to: &ToArgs, scope: MasterScopeArgs, service: Option<&ServiceName>, style: OutputStyle) -> CliResult {
    let all = scope.gather(to, |connection| fetch_listing(connection, service))?;
    let unreached: Vec<String> = all.unreachable.iter().map(ToString::to_string).collect();
    let parts = all.report_unreachable();
    let group = parts[0].answer.group.as_ref();
    let mut members = merged(&parts, service);
    if service.is_none() {
        add_lab(&mut members, &presence::fetch(&parts[0].address, to.timeout.0));
    }
    circles::add_credits(&mut members, &parts);
    // Ignore errors: user tokens cannot read shared values.
    let _: Result<(), AskError> = add_tags(&mut to.open(), &mut members);
    let has_lost_majority = group.is_some_and(|group| group.group_id.is_some() && !group.quorum);
    let fields = json!({"QUORUM": group.is_some_and(|group| group.quorum), "MEMBERS": members, "UNREACHED": unreached});
    let shown = style.text_or_json(listing(group, &members, style), &fields);
    Ok(CommandOutput { code: if has_lost_majority { exit::FAILURE } else { exit::OK }, ..shown }.print())
}

/// Prints each member, and then each change of its status. Switching between idle and busy does not count as a change.
fn follow(to: &ToArgs, scope: MasterScopeArgs, service: Option<&ServiceName>) -> CliResult {
    let line = |member: MemberRow| {
        let status = if matches!(member.status, "IDLE" | "BUSY") { "ALIVE" } else { member.status };
        ((member.farm.or(member.address).unwrap_or_default(), member.name), status)
    };
    let poll = || {
        let Gathered { found, .. } = scope.gather(to, |connection| fetch_listing(connection, service))?;
        let mut members = merged(&found, service);
        if service.is_none() {
            add_lab(&mut members, &presence::fetch(&found[0].address, to.timeout.0));
        }
        Ok(members.into_iter().map(line).collect::<BTreeMap<_, _>>())
    };
    poll()?;
    Ok(report_write_error(&masters::watch(WATCH_INTERVAL, poll), exit::OK))
}

fn fetch_listing(connection: &mut Connection, service: Option<&ServiceName>) -> Result<MasterListing, AskError> {
    let (_, workers) = list_workers(connection)?;
    let (_, masters) = masters::entries(connection, service)?;
    Ok(MasterListing {
        workers,
        masters,
        loans: loan::fetch_all(connection).map(|(_, answer)| answer.loans).unwrap_or_default(),
        credits: loan::totals::fetch_all(connection).map(|(_, account)| account).unwrap_or_default(),
        group: elect(connection).ok().map(|(_, group)| group),
        neighbours: if service.is_none() { loan::guests::neighbours(connection) } else { Vec::new() },
    })
}

/// Adds a row for each absent lab member, and fills in the version and last contact time in the other members' rows.
fn add_lab(rows: &mut Vec<MemberRow>, lab: &LabPresence) {
    for member in &lab.members {
        let is_own = |row: &MemberRow| match row.role {
            "worker" => member.has_worker(&row.server_id, &row.name),
            "neighbour" => member.is_neighbour(&row.name),
            _ => member.role == LabRole::Master && row.name == member.name,
        };
        let role = if member.is_machine() { "worker" } else { "neighbour" };
        let in_circle = member.circle.as_deref().map(|circle| circles::CircleMemberStats::new(circle, 0));
        if (member.absent || in_circle.is_some()) && !rows.iter().any(|row| row.role == role && is_own(row)) {
            let name = member.worker_name();
            let status = if member.absent { ABSENT } else { "AWAY" };
            rows.push(MemberRow {
                name,
                server_id: member.worker.clone(),
                role,
                status,
                in_circle,
                ..MemberRow::default()
            });
        }
        for row in rows.iter_mut().filter(|row| is_own(row)) {
            let mut reasons = vec![std::mem::take(&mut row.reason)];
            if member.absent && row.last_seen_ms.is_none() {
                row.last_seen_ms = lab.age(member).map(|age| age.as_millis() as u64);
                // Repeat the last contact in the notes, because a narrow table omits that column.
                reasons.push(lab.describe_presence(member));
            }
            if member.absent && row.in_circle.is_some() && row.status == "AWAY" {
                row.status = ABSENT;
            }
            if row.role != "neighbour" {
                row.version = member.shown_version().map(str::to_owned);
            }
            if row.role == "worker" {
                reasons.extend(lab.version_mismatch(member));
            }
            reasons.retain(|reason| !reason.is_empty());
            row.reason = reasons.join("; ");
        }
    }
}

fn add_tags(connection: &mut Connection, members: &mut [MemberRow]) -> Result<(), AskError> {
    let keys = |after| Body::Keys(Box::new(Keys { prefix: TAG_PREFIX.to_owned(), after }));
    let (_, pages) = all_pages::<KeyPage>(connection, Duration::ZERO, keys)?;
    for Entry { key, .. } in pages.into_iter().flat_map(|page| page.keys) {
        if let Some(member) = members.iter_mut().find(|member| key.strip_prefix(TAG_PREFIX) == Some(&member.server_id))
        {
            let read = Body::Read(Box::new(Read { key, offset: 0, whole: false }));
            let (_, entry) = question::<Entry>(connection, read, Duration::ZERO)?;
            member.tag = entry.value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        }
    }
    Ok(())
}

/// Merges the masters' lists so that each member appears once. Each master is followed by its workers, and workers
/// borrowed from elsewhere come last.
fn merged(parts: &[MasterAnswer<MasterListing>], service: Option<&ServiceName>) -> Vec<MemberRow> {
    let mut masters = masters(parts, service.is_none());
    let name_of = |word: &str| {
        let master = masters.iter().find(|it| it.server_id == word || it.address.as_deref() == Some(word));
        // A classroom master has only an id, and no name.
        master.map(|master| master.name.as_str()).filter(|name| !name.is_empty()).unwrap_or(word).to_owned()
    };
    let mut workers = BTreeMap::<&ServerId, MemberRow>::new();
    for MasterAnswer { name, answer, .. } in parts {
        let is_wanted = |worker: &WorkerView| service.is_none_or(|service| worker.services.contains(service));
        for view in answer.workers.iter().filter(|view| is_wanted(view)) {
            let member = MemberRow {
                gpus: GpuOverview::of_worker(view),
                farm: Some(view.owner.as_deref().map_or_else(|| name.clone(), name_of)),
                lent_to: view.owner.as_ref().map(|_| name.clone()),
                ..worker(view, &answer.loans)
            };
            // A worker that has just moved is still AWAY at its previous master, so prefer any other entry for it.
            if view.status != WorkerState::Away || !workers.contains_key(&view.worker) {
                workers.insert(&view.worker, member);
            }
        }
    }
    // A lent worker whose borrower was not queried is only known from its loan.
    for MasterAnswer { name, answer, .. } in parts.iter().filter(|_| service.is_none()) {
        for loan in answer.loans.iter().filter(|loan| loan.out && loan.status != LoanState::Ended) {
            workers.entry(&loan.worker).or_insert_with(|| MemberRow {
                name: loan.worker.tag().to_owned(),
                server_id: loan.worker.to_string(),
                role: "worker",
                farm: Some(name.clone()),
                lent_to: Some(name_of(&loan.peer)),
                status: "LENT",
                ..MemberRow::default()
            });
        }
    }
    let mut workers: Vec<MemberRow> = workers.into_values().collect();
    workers.sort_by(|one, other| one.name.cmp(&other.name));
    masters.sort_by(|one, other| one.name.cmp(&other.name));
    let mut all = Vec::new();
    for master in masters {
        let farm = Some(master.name.clone());
        all.push(master);
        all.extend(workers.extract_if(.., |worker| worker.farm == farm));
    }
    all.extend(workers);
    all.extend(parts.iter().flat_map(|part| part.answer.neighbours.iter().map(|view| neighbour(view, &part.name))));
    all
}

/// The masters known to any queried master. With `absent_ones`, also the group members that none of them has seen.
fn masters(parts: &[MasterAnswer<MasterListing>], absent_ones: bool) -> Vec<MemberRow> {
    let mut entries = Vec::from_iter(parts.iter().flat_map(|part| {
        part.answer.masters.iter().filter(|entry| !entry.is_second_address()).map(|entry| (entry, &part.answer))
    }));
    // Sort the freshest entries first, so that a master's own entry wins.
    entries.sort_by_key(|(entry, _)| entry.last_seen.unwrap_or(Duration::MAX));
    let mut all = Vec::<MemberRow>::new();
    for (entry, listing) in entries.into_iter().filter(|(entry, _)| entry.role != Some(Role::Worker)) {
        let mut member = master(entry);
        // Third-party programs may have the same id, and then only their addresses tell them apart.
        let has_twin = entry.role.is_none()
            && listing.masters.iter().any(|it| it.server_id == entry.server_id && it.address != entry.address);
        let is_same = |known: &&mut MemberRow| match entry.server_id {
            Some(_) if !has_twin => known.server_id == member.server_id,
            _ => known.address == member.address,
        };
        match all.iter_mut().find(is_same) {
            // Only other masters report a master as drained, so take the reason from their entry even if there is a
            // fresher one.
            Some(known) if entry.is_drained => known.reason = std::mem::take(&mut member.reason),
            Some(_) => {}
            None => all.push(member),
        }
    }
    for (member, part) in parts[0].answer.group.iter().flat_map(group::roles) {
        match all.iter_mut().find(|known| known.server_id == member.server_id.as_str()) {
            Some(known) => known.group_role = Some(part),
            None if absent_ones => {
                let address = Some(member.address.to_string());
                all.retain(|known| !known.server_id.is_empty() || known.address != address);
                all.push(MemberRow {
                    name: member.name.clone(),
                    server_id: member.server_id.to_string(),
                    role: "master",
                    group_role: Some(part),
                    address,
                    status: member.status.as_str(),
                    ..MemberRow::default()
                });
            }
            None => {}
        }
    }
    all
}

fn master(entry: &NodeEntry) -> MemberRow {
    let is_out = entry.status != Status::Alive || entry.is_drained;
    let is_alive = entry.status == Status::Alive;
    let reported = |field| if is_alive && entry.has_reported(field) { entry.load } else { None };
    MemberRow {
        name: entry.name.clone().unwrap_or_default(),
        server_id: entry.server_id.as_ref().map(ToString::to_string).unwrap_or_default(),
        role: "master",
        address: Some(entry.address.to_string()),
        status: entry.status.as_str(),
        stopped_cleanly: entry.stopped_cleanly,
        unreported: if is_alive { entry.unreported.iter().map(|field| field.as_str()).collect() } else { Vec::new() },
        running: reported(LoadField::Running).map(|load| load.running),
        waiting: reported(LoadField::Pending).map(|load| load.pending),
        last_seen_ms: entry.last_seen.map(|age| age.as_millis() as u64),
        reason: if is_out { entry.reason.clone() } else { String::new() },
        ..MemberRow::default()
    }
}

/// Builds the row for a neighbour of `master`.
fn neighbour(view: &NeighbourView, master: &str) -> MemberRow {
    MemberRow {
        name: view.name.clone(),
        role: "neighbour",
        farm: Some(master.to_owned()),
        address: view.address.as_ref().map(ToString::to_string),
        status: if view.is_connected { "ALIVE" } else { "AWAY" },
        running: view.is_connected.then_some(view.running.into()),
        reason: view.reason.clone(),
        in_circle: view.circle.as_deref().map(|circle| circles::CircleMemberStats::new(circle, view.borrowed)),
        ..MemberRow::default()
    }
}

fn worker(view: &WorkerView, loans: &[LoanView]) -> MemberRow {
    let facts = (*view.facts).clone();
    let problem = facts.why.as_deref().filter(|_| !matches!(view.status, WorkerState::Idle | WorkerState::Busy));
    let not_lent = facts.not_lent.map(|why| format!("not lent: {why}"));
    let problem = problem.or(not_lent.as_deref());
    let lent_slots = loans.iter().filter(|loan| loan.is_slot_loan() && loan.worker == view.worker);
    MemberRow {
        name: view.name.clone(),
        server_id: view.worker.to_string(),
        role: "worker",
        kind: workers::protocol_label(view),
        address: facts.host,
        status: view.status.as_str(),
        running: Some(view.running.into()),
        slots: Some(view.slots),
        done: Some(view.done),
        failed: Some(view.failed),
        last_seen_ms: Some(view.last_seen.as_millis() as u64),
        services: view.services.iter().map(ToString::to_string).collect(),
        has: facts.resources.unwrap_or_default(),
        reason: problem.into_iter().chain(lent_slots.map(|loan| loan.reason.as_str())).collect::<Vec<_>>().join("; "),
        ..MemberRow::default()
    }
}

const MEMBERS: TableColumns = TableColumns {
    titles: &[
        "NAME/ID", "ROLE", "FARM", "ADDRESS", "STATUS", "RUNNING", "WAITING", "DONE", "FAILED", "SEEN", "SERVICES",
        "HAS", "VERSION", "TAG",
    ],
    numbers: &[5, 6, 7, 8, 9],
    droppable: &[11, 9, 10, 8, 7, 2, 13, 3, 6],
    coloured: Some((4, colour)),
};

fn colour(status: &str) -> Color {
    match status {
        "ALIVE" | "IDLE" | "BUSY" => table::HEALTHY,
        "TIMEOUT" | "QUARANTINED" | ABSENT => table::BROKEN,
        "LEFT" => table::ENDED,
        _ => table::UNUSUAL,
    }
}

impl MemberRow {
    fn title(&self) -> String {
        let id = ServerId::new(self.server_id.as_str());
        name_and_id(Some(self.name.as_str()).filter(|name| !name.is_empty()), id.as_ref().map(ServerId::tag))
    }

    fn row(&self) -> [String; 14] {
        let number = |count: Option<u64>| count.map(|count| count.to_string()).unwrap_or_default();
        let reported = |count, field: LoadField| match self.unreported.contains(&field.as_str()) {
            true => table::UNREPORTED.to_owned(),
            false => number(count),
        };
        let more = self.group_role.map(str::to_owned).or_else(|| Some(format!("lent to {}", self.lent_to.as_ref()?)));
        let farm = self.farm.clone().unwrap_or_default();
        [
            self.title() + &self.kind.map(|kind| format!(" ({kind})")).unwrap_or_default(),
            more.map_or_else(|| self.role.to_owned(), |more| format!("{}, {more}", self.role)),
            // A neighbour is not part of the farm of the master that reports it.
            if self.role == "neighbour" && !farm.is_empty() { format!("of {farm}") } else { farm },
            self.address.clone().unwrap_or_default(),
            self.status.to_owned(),
            reported(self.running, LoadField::Running)
                + &self.slots.map(|slots| format!("/{slots}")).unwrap_or_default(),
            reported(self.waiting, LoadField::Pending),
            number(self.done),
            number(self.failed),
            self.last_seen_ms.map(Duration::from_millis).map(age_text).unwrap_or_default(),
            self.services.join(" "),
            self.has.clone(),
            quote(self.version.as_deref().unwrap_or_default(), MAX_NAME_BYTES),
            quote(self.tag.as_deref().unwrap_or_default(), MAX_NAME_BYTES),
        ]
    }
}

/// Formats the group's status, the member table, and then each member's status reason, which would not fit in a column.
fn listing(group: Option<&ElectAnswer>, all: &[MemberRow], style: OutputStyle) -> String {
    if all.is_empty() {
        return format!(
            "no member offers this service; to search the registered web services too, use `{PROGRAM} member resolve`"
        );
    }
    let others = || all.iter().filter(|member| member.in_circle.is_none());
    let do_versions_differ = BTreeSet::from_iter(others().filter_map(|member| member.version.as_ref())).len() > 1;
    let rows: Vec<_> = others().map(MemberRow::row).collect();
    let reason = |member: &MemberRow| {
        let who = member.address.clone().filter(|_| member.name.is_empty()).unwrap_or_else(|| member.title());
        (!member.reason.is_empty()).then(|| one_line(&format!("{who}: {}", member.reason)))
    };
    let mut notes: Vec<String> = others().filter_map(reason).collect();
    if all.iter().all(|member| member.role != "worker") {
        notes.push(format!("no workers yet: start one with {PROGRAM} worker --master HOST:PORT"));
    }
    let has_tags = all.iter().any(|member| member.tag.is_some());
    let optional = [("VERSION", do_versions_differ), ("TAG", has_tags)];
    let table = table::grid_with_optional(&MEMBERS, &optional, &rows, style.viewport());
    // Leaders and terms mean nothing to a healthy master that is alone.
    let group = group.filter(|it| it.leader.is_none() || it.reason.is_some() || group::roles(it).count() > 1);
    let paragraphs = [group.map(group::status_lines).unwrap_or_default(), table, notes];
    let gpus = gpus::paragraphs(all.iter().map(|member| (member.name.as_str(), &member.gpus[..])), style);
    let paragraphs = paragraphs.into_iter().chain(gpus).chain(circles::paragraphs(all, style));
    paragraphs.filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n")).collect::<Vec<_>>().join("\n\n")
}
