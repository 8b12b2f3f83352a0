//! Which jobs keep a node from its restart.
//!
//! `NODE.waiting` has the revision that waits, a space, and sentences for the owner. A worker writes it itself. One of
//! release 0.3.0 cannot wait, so the supervisor asks the masters about it, and holds the new revision back.

use std::fs;
use std::time::Duration;

use mutirao_client::Client;
use mutirao_client::connection::Connection;
use mutirao_client::credentials::{Credentials, Login};
use mutirao_client::question::farm;
use mutirao_lab::Outcome;
use mutirao_lab::home::Home;
use mutirao_lab::roster::Role;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::{JobStatus, JobsQuery};

use crate::machine::Machine;

/// A worker that can wait for its jobs holds the lock of this name.
pub(crate) const PATIENT: &str = "patient-worker";

/// While this file exists, a worker that has to end does not wait for its jobs.
pub const HURRY: &str = "hurry";

const MAX_LISTED: usize = 8;

pub fn hurry(home: &Home) -> std::io::Result<()> {
    fs::write(home.path(HURRY), "")
}

pub(crate) fn tell(home: &Home, node: Role, revision: &str, text: &str) -> Outcome<()> {
    home.write(&format!("{}.waiting", node.as_str()), &format!("{revision} {text}"))
}

pub fn forget(home: &Home, node: Role) {
    home.remove(&format!("{}.waiting", node.as_str()));
}

/// What the node waits for before it gets the present options of its machine, if anything.
pub fn told(home: &Home, machine: &Machine, node: Role) -> Option<String> {
    if !home.is_running(node.as_str()) || home.path(HURRY).exists() {
        return None;
    }
    let text = home.read(&format!("{}.waiting", node.as_str())).ok()?;
    Some(text.strip_prefix(&machine.revision(home, node).ok()?)?.trim().to_owned())
}

/// Names one or more jobs.
pub(crate) fn listed(jobs: Vec<String>) -> String {
    match jobs.len() {
        1 => format!("the job {}", jobs[0]),
        ..=MAX_LISTED => format!("the jobs {}", jobs.join(", ")),
        count => format!("the jobs {} and {} more", jobs[..MAX_LISTED].join(", "), count - MAX_LISTED),
    }
}

/// Names the jobs on those workers of a master whose ids are meant. Fails if the master does not answer.
pub fn running_jobs(home: &Home, master: &str, is_meant: &dyn Fn(&str) -> bool) -> Outcome<Option<String>> {
    let credentials = Credentials {
        login: Some(Login::Fixed(TokenFile::read(&home.path("client.token"))?.0)),
        certificates: Some(Certificates::files().authority(home.path("ca.pem")).load()?),
    };
    let mut connection = Connection::new(master.parse()?, Duration::from_secs(5)).showing(credentials);
    if !farm(&mut connection)?.1.iter().any(|view| view.running > 0 && is_meant(view.worker.as_str())) {
        return Ok(None);
    }
    let mut jobs =
        Client::over(connection).jobs(JobsQuery { status: Some(JobStatus::Running), ..JobsQuery::default() })?;
    jobs.retain(|job| job.worker.as_ref().is_some_and(|id| is_meant(id.as_str())));
    let ids = Vec::from_iter(jobs.iter().map(|job| job.job_id.to_string()));
    Ok(Some(if ids.is_empty() { "the jobs of guests".to_owned() } else { listed(ids) }))
}

pub fn worker_id(home: &Home, machine: &Machine) -> Option<String> {
    let identity = fs::read(machine.state(home, Role::Worker)?.join("identity.json")).ok()?;
    Some(serde_json::from_slice::<serde_json::Value>(&identity).ok()?["server_id"].as_str()?.to_owned())
}

pub fn has_older_worker(home: &Home) -> bool {
    home.is_running("worker") && !home.is_running(PATIENT)
}

/// Why the running nodes must stay as they are, if the worker is a busy one of release 0.3.0. It would also give up its
/// jobs if it went to another master while its own restarts.
pub(crate) fn for_older_worker(home: &Home, machine: &Machine) -> Option<String> {
    if !has_older_worker(home) || home.path(HURRY).exists() {
        return None;
    }
    let own = worker_id(home, machine)?;
    let masters = machine.masters(home).ok()?;
    let ask = |master: &String| running_jobs(home, master, &|id| id == own).ok();
    let answers = Vec::from_iter(masters.iter().map(ask));
    let Some(jobs) = answers.iter().flatten().flatten().next() else {
        // Silence does not show that the jobs have ended.
        return if answers.iter().all(Option::is_none) { told(home, machine, Role::Worker) } else { None };
    };
    Some(format!(
        "The new program and all new options wait until the worker of the earlier release is idle. It runs {jobs}, and \
         takes new ones unless you drain it."
    ))
}
