//! Tells the user of a waiting client why nothing happens: the master does not answer, or no worker can run the job.

use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::text::printable;
use mutirao_wire::{Address, JobAnswer, JobRef, JobStatus, JobView};

use super::connection::{Connection, WATCH_EVERY};
use super::masters::Masters;
use super::question::question;
use super::waiting::status_query;

/// A line about a job that no worker can run now or that a full disk holds up, unless the user knows its reason already.
pub fn news_of_stuck(job: &JobView, cause: Cause, masters: &Masters) -> Option<String> {
    if cause == Cause::DiskFull {
        let line =
            "waiting: the master's disk is full; jobs keep their outputs, and continue when space is freed there";
        return masters.note_told(line).then(|| line.to_owned());
    }
    let reason = job.reason.as_deref()?;
    let is_stuck = job.status == JobStatus::Queued && !matches!(cause, Cause::Busy | Cause::Starting);
    (is_stuck && masters.note_told(reason)).then(|| format!("job {} {}", job.job_id, printable(reason)))
}

/// The silence on one connection.
pub struct Silence {
    tell: fn(&str),
    /// When the master was last asked about the job.
    asked: Instant,
    /// Whether the user knows that the master does not answer.
    told_away: bool,
}

impl Silence {
    /// `tell` shows a line to the user.
    pub fn new(tell: fn(&str)) -> Silence {
        Silence { tell, asked: Instant::now(), told_away: false }
    }

    /// The master does not answer. That is told once, until it [is back](Silence::master_is_back).
    pub fn of_master(&mut self, master: &Address) {
        if !std::mem::replace(&mut self.told_away, true) {
            (self.tell)(&format!("waiting: {master} does not answer; the accepted jobs are kept"));
        }
    }

    /// The master has answered.
    pub fn master_is_back(&mut self) {
        self.told_away = false;
    }

    /// The master answers, but sends nothing about the job.
    pub(crate) fn of_job(&mut self, talk: &Connection, job: &JobRef) {
        self.master_is_back();
        if self.asked.elapsed() < WATCH_EVERY {
            return;
        }
        let query = status_query(job.clone(), None);
        let answer = question::<JobAnswer>(&mut talk.glance_at(talk.address()), query, Duration::ZERO);
        self.asked = Instant::now();
        let Ok((lines, JobAnswer { job, .. })) = answer else { return };
        if let Some(line) = news_of_stuck(&job, Facts::of_job(&lines[0], &job).cause(), talk.masters()) {
            (self.tell)(&line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::job;

    #[test]
    fn each_reason_is_told_once_unless_the_job_only_waits_for_its_turn() {
        let masters = Masters::from("a:1".parse::<Address>().unwrap());
        for (reason, is_told) in [
            ("waits: 2 workers offer `x`, both busy; it is next", false),
            ("waits: its queue `q` is at its limit of 10 running jobs", false),
            ("waits: its queue `q` is at its limit of 0 running jobs", true),
            ("waits: all 2 workers that offer `x` are draining", true),
            ("waits: all 3 workers that offer `x` are draining", false),
            ("waits: no worker of this master can run it; at beta: the device is busy", true),
        ] {
            let job = JobView { reason: Some(reason.to_owned()), ..job(JobStatus::Queued) };
            assert_eq!(news_of_stuck(&job, Facts::of_job("{}", &job).cause(), &masters).is_some(), is_told, "{reason}");
        }
    }
}
