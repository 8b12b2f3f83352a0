//! Derives the alerts that need an operator's attention, each with a remedy. High load raises no alert: a busy cluster
//! is a working one.

use std::time::Duration;

use mutirao_wire::cause::Cause;
use mutirao_wire::expiry::{CredentialKind, CredentialLifetime};
use mutirao_wire::gpus::is_unmeasured;
use mutirao_wire::guests::NeighbourView;
use mutirao_wire::text::{bytes_text, counted};
use mutirao_wire::time::age_text;
use mutirao_wire::{ElectAnswer, FailingWorker, JobRecord, quote};

use super::health::{self, DiskTrouble, FindingLevel, HealthDisplay};
use super::survey::SurveyFindings;
use super::{ClusterState, LOST, LabMember, LabPresence, MasterOverview, OperatorAlert, WorkerOverview, key_of};

/// The maximum number of alerts of each kind.
const MAX_ALERTS_PER_KIND: usize = 10;

/// The maximum number of names listed in one alert. Further ones are only counted.
const MAX_NAMED: usize = 3;

/// The kinds of alerts, most urgent first.
#[derive(Clone, Copy)]
enum AlertKind {
    Majority,
    Disk,
    Master,
    App,
    Worker,
    Schedule,
    Credential,
    Job,
    Batch,
    Queue,
}

/// Fills in [`ClusterState::attention`]. `surveys` holds the survey results of the responding masters, with their keys.
pub(super) fn add(state: &mut ClusterState, surveys: &[(String, &SurveyFindings)], lab: &LabPresence) {
    let mut found = Vec::new();
    let mut missed_voters = Vec::new();
    for (key, findings) in surveys {
        let master = &state.masters[key];
        let mut own = Vec::new();
        if let Some(group) = &findings.group
            && let Some(missing) = missing_voters(state, group)
        {
            own.push((AlertKind::Majority, group.group.clone(), no_majority(group, &missing)));
            missed_voters.extend(missing.into_iter().map(|(key, _)| key));
        }
        own.extend(disk(master, findings).map(|item| (AlertKind::Disk, key.clone(), item)));
        own.extend(
            findings.failing.iter().map(|it| (AlertKind::Worker, key_of(it.worker.as_str()), failing_worker(it))),
        );
        let neighbours = findings.guests.iter().flat_map(|answer| &answer.neighbours);
        let missed = neighbours.filter(|view| health::is_missed(view));
        own.extend(missed.map(|view| (AlertKind::Worker, format!("~{}", view.name), absent_neighbour(view))));
        for lifetime in &findings.credentials {
            let subject = format!("{} {}", lifetime.kind.as_str(), lifetime.holder);
            own.extend(expiry(lifetime, state.now).map(|item| (AlertKind::Credential, subject, item)));
        }
        own.extend(findings.stuck.iter().filter_map(stuck_job).map(|(service, item)| (AlertKind::Job, service, item)));
        let to = if *key == state.viewer { "" } else { master.address.as_str() };
        found.extend(
            own.into_iter().map(|(kind, subject, it)| (kind, subject, OperatorAlert { to: to.to_owned(), ..it })),
        );
    }
    found.extend(lost_members(state, &missed_voters));
    found.extend(lab_alerts(lab));
    found.extend(
        state.workers.iter().filter_map(|(key, it)| Some((AlertKind::Worker, format!("{key} gpus"), failed_gpus(it)?))),
    );
    found.extend(failing_work(state));
    let mut counts = [0; AlertKind::Queue as usize + 1];
    for (kind, subject, item) in found {
        // Several masters may report the same problem. Keep only the first report. This node's own reports are
        // processed first.
        let key = format!("{}:{subject}", kind as usize);
        if counts[kind as usize] < MAX_ALERTS_PER_KIND && !state.attention.contains_key(&key) {
            counts[kind as usize] += 1;
            state.attention.insert(key, item);
        }
    }
}

fn alert(text: String, remedy: &str, command: String, link: String) -> OperatorAlert {
    OperatorAlert { text, remedy: remedy.to_owned(), command, link, ..OperatorAlert::default() }
}

fn at_level(level: FindingLevel, alert: OperatorAlert) -> Option<OperatorAlert> {
    (level != FindingLevel::Ok).then_some(OperatorAlert { urgent: level == FindingLevel::Problem, ..alert })
}

fn absent_neighbour(neighbour: &NeighbourView) -> OperatorAlert {
    let text = format!("Neighbour {}", neighbour.describe());
    // A neighbour that used to connect to this master may have left for good. A non-empty `occasion` lets a viewer
    // dismiss the alert.
    let occasion = if neighbour.is_outbound { "" } else { "gone" }.to_owned();
    OperatorAlert { occasion, ..alert(text, "To diagnose this", "doctor".into(), String::new()) }
}

/// The keys and names of the voters that are down, if the remaining voters are not a majority. `None` otherwise, so
/// that an ordinary election raises no alert.
fn missing_voters<'a>(state: &ClusterState, group: &'a ElectAnswer) -> Option<Vec<(String, &'a str)>> {
    let voters = group.voters.iter().map(|voter| (key_of(voter.server_id.as_str()), voter.name.as_str()));
    let missing: Vec<_> =
        voters.filter(|(key, _)| !state.masters.get(key).is_some_and(MasterOverview::is_alive)).collect();
    (!group.quorum && !missing.is_empty() && missing.len() * 2 >= group.voters.len()).then_some(missing)
}

fn no_majority(group: &ElectAnswer, missing: &[(String, &str)]) -> OperatorAlert {
    let names: Vec<&str> = missing.iter().map(|(_, name)| *name).collect();
    let text = format!("No majority without {}: apps, locks and settings cannot change", name_list(&names));
    let remedy = match group.voters.len() / 2 + 1 - (group.voters.len() - missing.len()) {
        _ if missing.len() == 1 => "Start that master again. Only if it is permanently lost, run".to_owned(),
        needed => format!("Start {needed} of these masters again. Only if they are permanently lost, run"),
    };
    OperatorAlert { urgent: true, ..alert(text, &remedy, "member recover".into(), String::new()) }
}

fn disk(master: &MasterOverview, findings: &SurveyFindings) -> Option<OperatorAlert> {
    let (level, trouble) = health::disk_trouble(findings.disk.as_ref()?)?;
    let free_space = "Free some space, then check";
    let (what, remedy) = match trouble {
        DiskTrouble::Full { .. } => ("is full".to_owned(), free_space),
        DiskTrouble::WritesFail => ("is failing or unresponsive, so new jobs are rejected".to_owned(), "See why"),
        DiskTrouble::FilesWait => ("has no space for files, so jobs are waiting".to_owned(), free_space),
        DiskTrouble::Low { free } => {
            (format!("has only {} free, so uploads are rejected", bytes_text(free)), free_space)
        }
    };
    at_level(level, alert(format!("The disk of {} {what}", master.name), remedy, "doctor".into(), String::new()))
}

fn failing_worker(FailingWorker { name, reason, .. }: &FailingWorker) -> OperatorAlert {
    let text = format!("Worker {}", quote(reason.trim_start_matches("worker "), 500));
    alert(text, "Fix the worker, then run", command_for("member", "resume", name), String::new())
}

fn failed_gpus(worker: &WorkerOverview) -> Option<OperatorAlert> {
    let failed = Vec::from_iter(worker.gpus.values().filter(|gpu| !gpu.fault.is_empty() && !is_unmeasured(&gpu.fault)));
    let why = &failed.first()?.fault;
    let text = format!("Worker {} cannot use {} of {} GPUs: {why}", worker.name, failed.len(), worker.gpus.len());
    Some(alert(text, "After a driver update or a lost card, reboot that machine. See", "doctor".into(), String::new()))
}

fn expiry(lifetime: &CredentialLifetime, now: u64) -> Option<OperatorAlert> {
    let (what, remedy, command) = match lifetime.kind {
        CredentialKind::Token => {
            ("token", "Write a new token to its token file. To create one, see", "admin token --help")
        }
        CredentialKind::Certificate => ("certificate", "Replace its certificate and key; see", "admin cert --help"),
        CredentialKind::Authority => ("certificate authority", "See how to replace it", "doctor"),
    };
    let when = match lifetime.expires.saturating_sub(now) {
        0 => "has expired".to_owned(),
        1..60 => "expires within a minute".to_owned(),
        left => format!("expires in {}", age_text(Duration::from_secs(left))),
    };
    let text = format!("The {what} of {} {when}", quote(&lifetime.holder, 100));
    let level = health::expiry_level(lifetime, now, HealthDisplay::Dashboard);
    at_level(level, alert(text, remedy, command.into(), String::new()))
}

/// The alert for a job that no worker can run, with the job's service.
fn stuck_job(record: &JobRecord) -> Option<(String, OperatorAlert)> {
    let job = &record.view;
    let service = job.service.as_ref()?.to_string();
    let (text, remedy) = match record.codes.cause() {
        Cause::NotOffered => (
            format!("No worker offers {service}, so its jobs wait"),
            "Start a worker that offers this service, or cancel the job",
        ),
        Cause::Unsupported => (
            format!("A job of {service} has options that no worker supports"),
            "Start a mutirao worker, or cancel the job",
        ),
        _ => {
            let needs = quote(record.codes.unmet.as_deref()?, 100);
            (
                format!("No worker can run a {service} job that needs {needs}"),
                "Start a worker with these resources, or cancel the job",
            )
        }
    };
    let id = job.job_id.as_str();
    Some((service, alert(text, remedy, command_for("job", "cancel", id), link("jobs", id))))
}

fn lost_members(state: &ClusterState, missed_voters: &[String]) -> Vec<(AlertKind, String, OperatorAlert)> {
    let mut found = Vec::new();
    let is_lost = |master: &MasterOverview| master.status == "TIMEOUT" && !master.stopped_cleanly;
    for (key, master) in state.masters.iter().filter(|(key, it)| is_lost(it) && !missed_voters.contains(key)) {
        let text = format!("Master {} does not answer", master.name);
        let (remedy, command) = match master.native {
            true => ("Start it again. To remove it permanently", command_for("member", "rm", &master.name)),
            false => ("Start it, or check its address", "member ls".to_owned()),
        };
        found.push((
            AlertKind::Master,
            key.clone(),
            OperatorAlert { urgent: true, ..alert(text, remedy, command, String::new()) },
        ));
    }
    let mut lost: Vec<&str> =
        state.workers.values().filter(|it| it.status == LOST).map(|it| it.name.as_str()).collect();
    lost.sort();
    let (text, remedy) = match lost.len() {
        0 => return found,
        1 => (format!("Worker {} is lost", lost[0]), "Start it again. To see what happened"),
        _ => (format!("Workers {} are lost", name_list(&lost)), "Start them again. To see what happened"),
    };
    let item = alert(text, remedy, "history --status WORKER_LOST".into(), "#/history".into());
    found.push((AlertKind::Worker, String::new(), item));
    found
}

/// Alerts for lab machines that are absent or run another version. A viewer can dismiss them, because machines are also
/// switched off on purpose.
fn lab_alerts(lab: &LabPresence) -> Vec<(AlertKind, String, OperatorAlert)> {
    let mut found = Vec::new();
    let mut add = |subject: &str, what: &str, remedy: &str, describe: &dyn Fn(&LabMember) -> Option<String>| {
        let machines = lab.members.iter().filter(|member| member.is_machine());
        let (names, sentences): (Vec<&str>, Vec<String>) =
            machines.filter_map(|member| Some((member.name.as_str(), describe(member)?))).unzip();
        let text = match &sentences[..] {
            [] => return,
            [only] => format!("In this lab, {only}"),
            _ => format!("In this lab, {} {what}", name_list(&names)),
        };
        let occasion = format!("{} on day {}", name_list(&names), lab.now / 86_400);
        let item = OperatorAlert { occasion, ..alert(text, remedy, "doctor".into(), String::new()) };
        found.push((AlertKind::Worker, format!(" {subject}"), item));
    };
    add("absent", "are absent", "To diagnose this", &|member| member.absent.then(|| lab.describe_presence(member)));
    add("version", "run a different version from this master", "Upgrade the older ones, then check", &|member| {
        lab.version_mismatch(member)
    });
    found
}

fn failing_work(state: &ClusterState) -> Vec<(AlertKind, String, OperatorAlert)> {
    let mut found = Vec::new();
    for (name, app) in state.apps.iter().filter(|(_, app)| !app.problem.is_empty()) {
        let text = format!("App {name} {}", app.problem);
        let (remedy, command) = match app.crashes {
            true => ("Read its output", command_for("app", "logs", name)),
            false => ("Start a worker that can run the app, then check", "app ls".to_owned()),
        };
        let item = OperatorAlert { urgent: app.ready == 0, ..alert(text, remedy, command, link("apps", name)) };
        found.push((AlertKind::App, name.clone(), item));
    }
    for (name, schedule) in state.schedules.iter().filter(|(_, schedule)| schedule.is_failing()) {
        let text = format!("The last run of schedule {name} failed: {}", schedule.result);
        let remedy = "Read the output of `mutirao schedule run` on the machine that ran it. To find that machine";
        let item = alert(text, remedy, "schedule ls".into(), "#/schedules".into());
        let occasion = schedule.next.unwrap_or_default().to_string();
        found.push((AlertKind::Schedule, name.clone(), OperatorAlert { occasion, ..item }));
    }
    for (name, batch) in state.batches.iter().filter(|(_, batch)| batch.jobs.failed > 0) {
        // Do not suggest `batch retry`: it would reuse the files sent earlier, and miss the user's fixes.
        let advice = "Fix the cause, then submit the batch again with --update. To see the cause";
        let command = if is_plain(name) { format!("why {name}") } else { "batch ls".to_owned() };
        let text = format!("Batch {name} has {}", counted(batch.jobs.failed, "failed job"));
        let item = alert(text, advice, command, link("batches", name));
        // A dismissed alert reappears when `occasion` changes. Include the batch's total run time, so that the alert
        // reappears after a retry even if the same number of jobs fail.
        let occasion = format!("{} {}", batch.jobs.failed, if batch.jobs.is_open() { 0 } else { batch.work });
        found.push((AlertKind::Batch, name.clone(), OperatorAlert { occasion, ..item }));
    }
    for (name, queue) in state.queues.iter().filter(|(_, queue)| queue.limit == Some(0) && queue.jobs.waiting > 0) {
        let text = format!("Queue {name} is paused with {}", counted(queue.jobs.waiting, "waiting job"));
        let command = if is_plain(name) { format!("queue set {name} --limit none") } else { "queue ls".to_owned() };
        found.push((AlertKind::Queue, name.clone(), alert(text, "Resume it", command, "#/jobs".into())));
    }
    found
}

/// Whether the name needs no quoting or escaping in a shell, a command-line argument or a URL.
fn is_plain(name: &str) -> bool {
    name.starts_with(|ch: char| ch.is_ascii_alphanumeric())
        && name.chars().all(|ch| ch.is_ascii_alphanumeric() || "_-.:".contains(ch))
}

/// The command to suggest for one named item. Users paste it into a shell, so a name that would need quoting gets the
/// `ls` command instead.
fn command_for(noun: &str, verb: &str, name: &str) -> String {
    if is_plain(name) { format!("{noun} {verb} {name}") } else { format!("{noun} ls") }
}

fn link(view: &str, name: &str) -> String {
    if is_plain(name) { format!("#/{view}/{name}") } else { format!("#/{view}") }
}

fn name_list(names: &[&str]) -> String {
    match names {
        _ if names.len() > MAX_NAMED => {
            format!("{} and {} more", names[..MAX_NAMED].join(", "), names.len() - MAX_NAMED)
        }
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
