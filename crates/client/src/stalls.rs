//! Tells a waiting user why there is no progress: the master is not responding, or no worker can run the job.

use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::text::printable;
use mutirao_wire::{Address, JobAnswer, JobRef, JobStatus, JobView};

use super::connection::{Connection, LIVENESS_INTERVAL};
use super::masters::KnownMasters;
use super::question::question;
use super::waiting::status_query;

/// A message about a job that no worker can currently run, or that is blocked by a full disk or by another batch of its
/// user. `None` if the reason was already reported.
pub fn stuck_job_note(job: &JobView, codes: &CauseCodes, masters: &KnownMasters) -> Option<String> {
    let cause = codes.cause();
    if cause == Cause::DiskFull {
        let line =
            "waiting: the master's disk is full; jobs keep their outputs, and continue when space is freed there";
        return masters.mark_reported(line).then(|| line.to_owned());
    }
    let reason = job.reason.as_deref()?;
    let awaits_turn = matches!(cause, Cause::Busy | Cause::Starting) && !codes.help.contains(&Cause::BehindOwnBatch);
    let is_stuck = job.status == JobStatus::Queued && !awaits_turn;
    (is_stuck && masters.mark_reported(reason)).then(|| format!("job {} {}", job.job_id, printable(reason)))
}

/// Explains to the user why nothing is arriving on a connection.
pub struct StallNotifier {
    notify: fn(&str),
    /// When the master was last asked about the job.
    queried_at: Instant,
    /// Whether the user has been told that the master is not responding.
    reported_outage: bool,
}

impl StallNotifier {
    /// Creates a notifier that shows its messages through `notify`.
    pub fn new(notify: fn(&str)) -> StallNotifier {
        StallNotifier { notify, queried_at: Instant::now(), reported_outage: false }
    }

    /// Reports that the master does not answer, only once until it [is back](StallNotifier::on_master_recovered).
    pub fn on_master_unresponsive(&mut self, master: &Address) {
        if !std::mem::replace(&mut self.reported_outage, true) {
            (self.notify)(&format!("waiting: {master} does not answer; the accepted jobs are kept"));
        }
    }

    /// Records that the master has answered again.
    pub fn on_master_recovered(&mut self) {
        self.reported_outage = false;
    }

    /// Handles a master that answers but sends nothing about the job: checks occasionally whether the job is stuck.
    pub(crate) fn on_job_quiet(&mut self, connection: &Connection, job: &JobRef) {
        self.on_master_recovered();
        if self.queried_at.elapsed() < LIVENESS_INTERVAL {
            return;
        }
        let query = status_query(job.clone(), None);
        let answer =
            question::<JobAnswer>(&mut connection.short_timeout_to(connection.address()), query, Duration::ZERO);
        self.queried_at = Instant::now();
        let Ok((_, JobAnswer { job, codes, .. })) = answer else { return };
        if let Some(line) = stuck_job_note(&job, &codes, connection.masters()) {
            (self.notify)(&line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::job;

    #[test]
    fn each_reason_is_reported_once_unless_the_job_only_waits_for_its_turn() {
        let masters = KnownMasters::from("a:1".parse::<Address>().unwrap());
        for (reason, cause, is_reported) in [
            ("waits: 2 workers offer `x`, both busy; it is next", Cause::Busy, false),
            ("waits: its queue `q` is at its limit of 10 running jobs", Cause::Busy, false),
            ("waits: its queue `q` is at its limit of 0 running jobs", Cause::Other, true),
            ("waits: all 2 workers that offer `x` are draining", Cause::Other, true),
            ("waits: all 3 workers that offer `x` are draining", Cause::Other, false),
            ("waits: no worker of this master can run it; at beta: the device is busy", Cause::Other, true),
        ] {
            let job = JobView { reason: Some(reason.to_owned()), ..job(JobStatus::Queued) };
            assert_eq!(stuck_job_note(&job, &cause.into(), &masters).is_some(), is_reported, "{reason}");
        }
    }
}
