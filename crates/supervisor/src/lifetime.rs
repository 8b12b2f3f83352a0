//! Tracks a lab worker with a limited lifetime, as set by options such as `--end-after`. Once the worker has ended, it
//! is neither restarted nor reported as absent until the next `mutirao up`.

use std::time::Duration;

use mutirao_core::WorkerExitReason;
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::contacts::MachineInfo;
use mutirao_lab::home::{LabFile, LabHome};
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{LabResult, renewal};
use serde::{Deserialize, Serialize};

use crate::machine::MachineConfig;

/// The worker exited before any master accepted it. Contains the reason.
#[derive(Debug, thiserror::Error)]
#[error("the worker exited without ever reaching a master: {0}")]
pub struct NeverServed(pub String);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct WorkerLifetime {
    /// When the `--end-after` timer started, in milliseconds since 1970.
    #[serde(rename = "began")]
    started_at: Option<u64>,
    /// The worker's exit reason, once it has exited.
    #[serde(rename = "ended")]
    exit_reason: Option<String>,
    /// Whether the worker ended without ever reaching a master.
    has_failed: bool,
}

impl LabFile for WorkerLifetime {
    const FILE: &str = "lifetime.json";
}

/// Starts the lifetime on `up` or `join`. For a worker that is already up, the timer only restarts if `--end-after` has
/// changed.
pub fn begin(home: &LabHome, before: &MachineConfig, machine: &MachineConfig, is_in_foreground: bool) -> LabResult<()> {
    let limit = machine.worker.get("end-after");
    if before.is_up && !is_in_foreground && !has_ended(home) && before.worker.get("end-after") == limit {
        return Ok(());
    }
    home.remove(WorkerLifetime::FILE);
    if limit.is_some() {
        home.save(&WorkerLifetime {
            started_at: Some(mutirao_os::wall_clock().as_millis() as u64),
            ..WorkerLifetime::default()
        })?;
    }
    Ok(())
}

/// How much of `--end-after` has passed.
pub fn elapsed(home: &LabHome) -> Duration {
    let started_at = home.load::<WorkerLifetime>().unwrap_or_default().started_at;
    started_at
        .map_or(Duration::ZERO, |started_at| mutirao_os::wall_clock().saturating_sub(Duration::from_millis(started_at)))
}

/// Records why the worker ended. The worker calls this before it releases its lock.
pub fn record_end(home: &LabHome, ending: WorkerExitReason) -> LabResult<()> {
    let has_failed = matches!(ending, WorkerExitReason::NeverServed(_));
    let (WorkerExitReason::AsPlanned(why) | WorkerExitReason::NeverServed(why)) = ending;
    home.save(&MachineInfo { has_ended: !has_failed, ..MachineInfo::current(home) })?;
    home.save(&WorkerLifetime { started_at: None, exit_reason: Some(why), has_failed })
}

pub(crate) fn has_ended(home: &LabHome) -> bool {
    home.load::<WorkerLifetime>().is_ok_and(|lifetime| lifetime.exit_reason.is_some())
}

/// Returns a message that explains why the worker exited, if it has. Fails if it exited without ever reaching a master.
pub fn report(home: &LabHome) -> LabResult<Option<String>> {
    match home.load::<WorkerLifetime>()? {
        WorkerLifetime { exit_reason: Some(why), has_failed: true, .. } => Err(NeverServed(why))?,
        WorkerLifetime { exit_reason, .. } => Ok(exit_reason.map(|why| format!("the worker exited: {why}"))),
    }
}

/// Whether nothing is left to supervise: the machine runs only a worker, and that worker has reached the end of its
/// lifetime.
pub(crate) fn is_finished(home: &LabHome, machine: &MachineConfig) -> bool {
    machine.role == MemberRole::Worker && has_ended(home)
}

/// If the machine runs only a worker, and that worker has reached the end of its lifetime, marks the machine as down
/// and notifies its lab.
pub(crate) fn finish(home: &LabHome) -> LabResult<()> {
    let Some(machine) = home.load().ok().filter(|machine| is_finished(home, machine)) else { return Ok(()) };
    home.save(&MachineConfig { is_up: false, ..machine })?;
    crate::autostart::remove(home);
    // Best effort: don't wait for a master that is offline.
    let _: Result<(), _> = renewal::renew(home, MemberRole::Worker, &AdmissionRequest::default());
    Ok(())
}
