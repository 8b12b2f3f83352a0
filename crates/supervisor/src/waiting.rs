//! Reports which jobs are delaying a node's restart.
//!
//! `NODE.waiting` contains the pending revision, a space, and a message for the owner. A worker writes this file
//! itself. A 0.3.0 worker cannot wait for its jobs, so the supervisor asks the masters whether it is busy, and holds
//! back the new revision while it is.
//!
//! A *revision* is a hash of the node's configuration.

use std::fs;
use std::time::Duration;

use mutirao_client::Client;
use mutirao_client::connection::Connection;
use mutirao_client::credentials::{Credentials, TokenSource};
use mutirao_client::question::list_workers;
use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::{JobStatus, JobsQuery};

use crate::machine::MachineConfig;

/// The name of the lock that a worker holds to show that it can drain its jobs before restarting.
pub(crate) const DRAINABLE_LOCK: &str = "patient-worker";

/// While this file exists, a stopping worker does not wait for its jobs.
pub(crate) const SKIP_DRAIN_FILE: &str = "hurry";

const MAX_LISTED: usize = 8;

pub(crate) fn skip_drain(home: &LabHome) -> std::io::Result<()> {
    fs::write(home.path(SKIP_DRAIN_FILE), "")
}

pub(crate) fn write_reason(home: &LabHome, node: MemberRole, revision: &str, text: &str) -> LabResult<()> {
    home.write(&format!("{}.waiting", node.as_str()), &format!("{revision} {text}"))
}

pub(crate) fn clear_reason(home: &LabHome, node: MemberRole) {
    home.remove(&format!("{}.waiting", node.as_str()));
}

/// The reason why the node has not applied its machine's current options yet, if any.
pub fn read_reason(home: &LabHome, machine: &MachineConfig, node: MemberRole) -> Option<String> {
    if !home.is_running(node.as_str()) || home.path(SKIP_DRAIN_FILE).exists() {
        return None;
    }
    let text = home.read(&format!("{}.waiting", node.as_str())).ok()?;
    Some(text.strip_prefix(&machine.revision(home, node).ok()?)?.trim().to_owned())
}

/// Formats a list of job ids for a message, truncating long lists.
pub(crate) fn describe_jobs(jobs: Vec<String>) -> String {
    match jobs.len() {
        1 => format!("the job {}", jobs[0]),
        ..=MAX_LISTED => format!("the jobs {}", jobs.join(", ")),
        count => format!("the jobs {} and {} more", jobs[..MAX_LISTED].join(", "), count - MAX_LISTED),
    }
}

/// Describes the jobs running on the selected workers of a master. Fails if the master does not answer.
pub fn running_jobs(home: &LabHome, master: &str, is_selected: &dyn Fn(&str) -> bool) -> LabResult<Option<String>> {
    let credentials = Credentials {
        login: Some(TokenSource::Fixed(TokenFile::read(&home.path("client.token"))?.0)),
        certificates: Some(Certificates::files().authority(home.path("ca.pem")).load()?),
        is_insecure: false,
    };
    let mut connection =
        Connection::new(master.parse()?, Duration::from_secs(5)).with_credentials(credentials).with_any_protocol();
    if !list_workers(&mut connection)?.1.iter().any(|view| view.running > 0 && is_selected(view.worker.as_str())) {
        return Ok(None);
    }
    let mut jobs = Client::from_connection(connection)
        .jobs(JobsQuery { status: Some(JobStatus::Running), ..JobsQuery::default() })?;
    jobs.retain(|job| job.worker.as_ref().is_some_and(|id| is_selected(id.as_str())));
    let ids = Vec::from_iter(jobs.iter().map(|job| job.job_id.to_string()));
    Ok(Some(if ids.is_empty() { "other masters' jobs".to_owned() } else { describe_jobs(ids) }))
}

pub(crate) fn worker_id(home: &LabHome, machine: &MachineConfig) -> Option<String> {
    let identity = fs::read(machine.state_dir(home, MemberRole::Worker)?.join("identity.json")).ok()?;
    Some(serde_json::from_slice::<serde_json::Value>(&identity).ok()?["server_id"].as_str()?.to_owned())
}

pub(crate) fn has_legacy_worker(home: &LabHome) -> bool {
    home.is_running("worker") && !home.is_running(DRAINABLE_LOCK)
}

/// Returns why the running nodes must not be upgraded yet, if the worker runs release 0.3.0 and has jobs. The master's
/// upgrade must wait too: during its restart the worker could fail over to another master, and would then drop its
/// jobs.
pub(crate) fn upgrade_blocker(home: &LabHome, machine: &MachineConfig) -> Option<String> {
    if !has_legacy_worker(home) || home.path(SKIP_DRAIN_FILE).exists() {
        return None;
    }
    let own = worker_id(home, machine)?;
    let masters = machine.masters(home).ok()?;
    let ask = |master: &String| running_jobs(home, master, &|id| id == own).ok();
    let answers = Vec::from_iter(masters.iter().map(ask));
    let Some(jobs) = answers.iter().flatten().flatten().next() else {
        // If no master answers, the worker's jobs may still be running, so keep any reason for waiting that was
        // recorded earlier.
        return if answers.iter().all(Option::is_none) { read_reason(home, machine, MemberRole::Worker) } else { None };
    };
    Some(format!(
        "The upgrade and new options take effect once this machine's worker, which is still on the earlier release, \
         is idle. It runs {jobs}, and takes new ones unless you drain it."
    ))
}
