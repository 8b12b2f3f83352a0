//! Works out what needs an operator, and what helps. Load is no concern: a busy cluster is one that works.

use std::time::Duration;

use mutirao_sorted::Order;
use mutirao_wire::cause::Cause;
use mutirao_wire::doctor::{FULL_BELOW, LOW_BELOW};
use mutirao_wire::expiry::{CredentialKind, Lifetime, Urgency};
use mutirao_wire::guests::NeighbourView;
use mutirao_wire::sentences::shown;
use mutirao_wire::text::{bytes_text, counted};
use mutirao_wire::time::age_text;
use mutirao_wire::{ElectAnswer, FailingWorker, JobRecord, quote};

use super::survey::Findings;
use super::{Attendance, Concern, LOST, LabMember, Master, State, key_of};

/// Concerns of one kind in a state.
const MAX_OF_A_KIND: usize = 10;

/// Names in a sentence. Further ones are counted.
const MAX_NAMED: usize = 3;

/// The kinds of concerns, the most pressing first.
#[derive(Clone, Copy)]
enum Kind {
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

/// Fills in [`State::attention`]. `surveys`: the findings of the masters that answer, by their key.
pub(super) fn add(state: &mut State, surveys: &[(String, &Findings)], lab: &Attendance) {
    let mut found = Vec::new();
    let mut missed_voters = Vec::new();
    for (key, findings) in surveys {
        let master = &state.masters[key];
        let mut own = Vec::new();
        if let Some(group) = &findings.group
            && let Some(missing) = missing_voters(state, group)
        {
            own.push((Kind::Majority, group.group.clone(), no_majority(group, &missing)));
            missed_voters.extend(missing.into_iter().map(|(key, _)| key));
        }
        own.extend(disk(master, findings).map(|concern| (Kind::Disk, key.clone(), concern)));
        own.extend(findings.failing.iter().map(|it| (Kind::Worker, key_of(it.worker.as_str()), failing(it))));
        let neighbours = findings.guests.iter().flat_map(|answer| &answer.neighbours);
        // In a circle, somebody is always off.
        let missed = neighbours.filter(|view| !view.is_connected && view.circle.is_none());
        own.extend(missed.map(|view| (Kind::Worker, format!("~{}", view.name), absent(view))));
        for lifetime in findings.credentials.iter().filter(|it| it.urgency(state.now) >= Urgency::Soon) {
            let subject = format!("{} {}", lifetime.kind.as_str(), lifetime.holder);
            own.push((Kind::Credential, subject, expiry(lifetime, state.now)));
        }
        own.extend(findings.stuck.iter().filter_map(stuck).map(|(service, concern)| (Kind::Job, service, concern)));
        let to = if *key == state.viewer { "" } else { master.address.as_str() };
        found.extend(own.into_iter().map(|(kind, subject, it)| (kind, subject, Concern { to: to.to_owned(), ..it })));
    }
    found.extend(lost_members(state, &missed_voters));
    found.extend(gaps_in_lab(lab));
    found.extend(failing_work(state));
    let mut counts = [0; Kind::Queue as usize + 1];
    for (kind, subject, concern) in found {
        // Several masters may report the same. The first is this node.
        let key = format!("{}:{subject}", kind as usize);
        if counts[kind as usize] < MAX_OF_A_KIND && !state.attention.contains_key(&key) {
            counts[kind as usize] += 1;
            state.attention.insert(key, concern);
        }
    }
}

fn concern(text: String, remedy: &str, command: String, link: String) -> Concern {
    Concern { text, remedy: remedy.to_owned(), command, link, ..Concern::default() }
}

fn absent(neighbour: &NeighbourView) -> Concern {
    let text = format!("Neighbour {}", neighbour.sentence());
    // One that calls this master may have left for good, so a viewer can dismiss it.
    let occasion = if neighbour.is_called { "" } else { "gone" }.to_owned();
    Concern { occasion, ..concern(text, "See what helps", "doctor".into(), String::new()) }
}

/// The keys and names of the voters that are gone, if the others are no majority. An election alone is no concern.
fn missing_voters<'a>(state: &State, group: &'a ElectAnswer) -> Option<Vec<(String, &'a str)>> {
    let voters = group.voters.iter().map(|voter| (key_of(voter.server_id.as_str()), voter.name.as_str()));
    let missing: Vec<_> = voters.filter(|(key, _)| !state.masters.get(key).is_some_and(Master::is_alive)).collect();
    (!group.quorum && !missing.is_empty() && missing.len() * 2 >= group.voters.len()).then_some(missing)
}

fn no_majority(group: &ElectAnswer, missing: &[(String, &str)]) -> Concern {
    let names: Vec<&str> = missing.iter().map(|(_, name)| *name).collect();
    let text = format!("No majority without {}: apps, locks and settings cannot change", listed(&names));
    let remedy = match group.voters.len() / 2 + 1 - (group.voters.len() - missing.len()) {
        _ if missing.len() == 1 => "Start it again. Only if it is gone for good".to_owned(),
        needed => format!("Start {needed} of them again. Only if they are gone for good"),
    };
    Concern { urgent: true, ..concern(text, &remedy, "member recover".into(), String::new()) }
}

fn disk(master: &Master, findings: &Findings) -> Option<Concern> {
    let disk = findings.disk.as_ref()?;
    let (what, remedy) = match disk.free {
        Some(..FULL_BELOW) => ("is full".to_owned(), "Free some space, then check"),
        _ if !disk.writes => ("fails or hangs, so it takes no jobs".to_owned(), "See why"),
        _ if disk.files_wait => ("has no room for files, so jobs wait".to_owned(), "Free some space, then check"),
        Some(free @ ..LOW_BELOW) => {
            (format!("has only {} free, so it takes no files", bytes_text(free)), "Free some space, then check")
        }
        _ => return None,
    };
    let text = format!("The disk of {} {what}", master.name);
    let urgent = !disk.writes || disk.files_wait || disk.free.is_some_and(|free| free < FULL_BELOW);
    Some(Concern { urgent, ..concern(text, remedy, "doctor".into(), String::new()) })
}

fn failing(FailingWorker { name, reason, .. }: &FailingWorker) -> Concern {
    let text = format!("Worker {}", quote(reason.trim_start_matches("worker "), 500));
    concern(text, "Repair it, then", about("member", "resume", name), String::new())
}

fn expiry(lifetime: &Lifetime, now: u64) -> Concern {
    let (what, remedy, command) = match lifetime.kind {
        CredentialKind::Token => ("token", "Write a new one to its token file; see", "admin token --help"),
        CredentialKind::Certificate => ("certificate", "Replace its certificate and key; see", "admin cert --help"),
        CredentialKind::Authority => ("certificate authority", "See how to replace it", "doctor"),
    };
    let when = match lifetime.expires.saturating_sub(now) {
        0 => "has expired".to_owned(),
        1..60 => "expires within a minute".to_owned(),
        left => format!("expires in {}", age_text(Duration::from_secs(left))),
    };
    let text = format!("The {what} of {} {when}", quote(&lifetime.holder, 100));
    Concern {
        urgent: lifetime.urgency(now) >= Urgency::Imminent,
        ..concern(text, remedy, command.into(), String::new())
    }
}

/// The service of the job, and the concern.
fn stuck(record: &JobRecord) -> Option<(String, Concern)> {
    let job = &record.view;
    let service = job.service.as_ref()?.to_string();
    let (text, remedy) = match record.facts().cause() {
        Cause::NotOffered => {
            (format!("No worker offers {service}, so its jobs wait"), "Start a worker that offers it, or")
        }
        Cause::TooOld => (format!("A job of {service} needs a newer worker"), "Upgrade a worker, or"),
        _ => {
            let needs = quote(shown::unmet_needs(job.reason.as_deref()?)?, 100);
            (format!("A job of {service} fits nowhere: it needs {needs}"), "Start a worker that has this, or")
        }
    };
    let id = job.job_id.as_str();
    Some((service, concern(text, remedy, about("job", "cancel", id), link("jobs", id))))
}

fn lost_members(state: &State, missed_voters: &[String]) -> Vec<(Kind, String, Concern)> {
    let mut found = Vec::new();
    for (key, master) in state.masters.iter().filter(|(key, it)| it.status == "TIMEOUT" && !missed_voters.contains(key))
    {
        let text = format!("Master {} does not answer", master.name);
        let (remedy, command) = match master.native {
            true => ("Start it again. If it is gone for good", about("member", "rm", &master.name)),
            false => ("Start it, or check its address", "member ls".to_owned()),
        };
        found.push((
            Kind::Master,
            key.clone(),
            Concern { urgent: true, ..concern(text, remedy, command, String::new()) },
        ));
    }
    let mut lost: Vec<&str> =
        state.workers.values().filter(|it| it.status == LOST).map(|it| it.name.as_str()).collect();
    lost.order();
    let (text, remedy) = match lost.len() {
        0 => return found,
        1 => (format!("Worker {} is lost", lost[0]), "Start it again. To see what happened"),
        _ => (format!("Workers {} are lost", listed(&lost)), "Start them again. To see what happened"),
    };
    let concern = concern(text, remedy, "history --status WORKER_LOST".into(), "#/history".into());
    found.push((Kind::Worker, String::new(), concern));
    found
}

/// A viewer can dismiss these, because machines are also switched off on purpose.
fn gaps_in_lab(lab: &Attendance) -> Vec<(Kind, String, Concern)> {
    let mut found = Vec::new();
    let mut add = |subject: &str, what: &str, remedy: &str, describe: &dyn Fn(&LabMember) -> Option<String>| {
        let machines = lab.members.iter().filter(|member| member.is_machine());
        let (names, sentences): (Vec<&str>, Vec<String>) =
            machines.filter_map(|member| Some((member.name.as_str(), describe(member)?))).unzip();
        let text = match &sentences[..] {
            [] => return,
            [only] => format!("In this lab, {only}"),
            _ => format!("In this lab, {} {what}", listed(&names)),
        };
        let occasion = format!("{} on day {}", listed(&names), lab.now / 86_400);
        let concern = Concern { occasion, ..concern(text, remedy, "doctor".into(), String::new()) };
        found.push((Kind::Worker, format!(" {subject}"), concern));
    };
    add("absent", "are absent", "See what helps", &|member| member.absent.then(|| lab.presence(member)));
    add("version", "have another version than this master", "Upgrade the older ones, then check", &|member| {
        lab.other_version(member)
    });
    found
}

fn failing_work(state: &State) -> Vec<(Kind, String, Concern)> {
    let mut found = Vec::new();
    for (name, app) in state.apps.iter().filter(|(_, app)| !app.trouble.is_empty()) {
        let text = format!("App {name} {}", app.trouble);
        let (remedy, command) = match app.crashes {
            true => ("Read its output", about("app", "logs", name)),
            false => ("Start a worker that can take it, then check", "app ls".to_owned()),
        };
        let concern = Concern { urgent: app.ready == 0, ..concern(text, remedy, command, link("apps", name)) };
        found.push((Kind::App, name.clone(), concern));
    }
    for (name, schedule) in state.schedules.iter().filter(|(_, schedule)| schedule.is_failing()) {
        let text = format!("The last run of schedule {name} failed: {}", schedule.result);
        let remedy = "Its output is where it was started. To find that";
        let concern = concern(text, remedy, "schedule ls".into(), "#/schedules".into());
        let occasion = schedule.next.unwrap_or_default().to_string();
        found.push((Kind::Schedule, name.clone(), Concern { occasion, ..concern }));
    }
    for (name, batch) in state.batches.iter().filter(|(_, batch)| batch.jobs.failed > 0) {
        // `batch retry` would run the files that were sent before, whatever the user has corrected.
        let advice = "Fix the cause, then repeat its command with --update. This shows the cause";
        let command = if is_plain(name) { format!("why {name}") } else { "batch ls".to_owned() };
        let text = format!("Batch {name} has {}", counted(batch.jobs.failed, "failed job"));
        let concern = concern(text, advice, command, link("batches", name));
        // After a retry, as many jobs may have failed as before, but hardly in the same time.
        let occasion = format!("{} {}", batch.jobs.failed, if batch.jobs.is_open() { 0 } else { batch.work });
        found.push((Kind::Batch, name.clone(), Concern { occasion, ..concern }));
    }
    for (name, queue) in state.queues.iter().filter(|(_, queue)| queue.limit == Some(0) && queue.jobs.waiting > 0) {
        let text = format!("Queue {name} is paused with {}", counted(queue.jobs.waiting, "waiting job"));
        let command = if is_plain(name) { format!("queue set {name} --limit none") } else { "queue ls".to_owned() };
        found.push((Kind::Queue, name.clone(), concern(text, "Resume it", command, "#/jobs".into())));
    }
    found
}

/// Whether a shell, the command line and a URL all take this name as it is.
fn is_plain(name: &str) -> bool {
    name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.:".contains(letter))
}

/// A command about one thing. People paste it into a shell, so a name that is not plain only gets the list.
fn about(noun: &str, verb: &str, name: &str) -> String {
    if is_plain(name) { format!("{noun} {verb} {name}") } else { format!("{noun} ls") }
}

fn link(view: &str, name: &str) -> String {
    if is_plain(name) { format!("#/{view}/{name}") } else { format!("#/{view}") }
}

fn listed(names: &[&str]) -> String {
    match names {
        _ if names.len() > MAX_NAMED => {
            format!("{} and {} more", names[..MAX_NAMED].join(", "), names.len() - MAX_NAMED)
        }
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
