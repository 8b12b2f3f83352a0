//! Tells the user of a waiting client why nothing happens: the master does not answer, or no worker can run the job.

use std::time::{Duration, Instant};

use mutirao_wire::text::printable;
use mutirao_wire::{Address, JobAnswer, JobRef, JobStatus, JobView};

use super::connection::{Connection, WATCH_EVERY};
use super::masters::Masters;
use super::question::question;
use super::waiting::status_query;

/// Words in the reason of a job that only waits for its turn.
const IN_LINE: [&str; 6] = [" busy", "kept for", "about to get it", "is at its limit", "is stored", "is to try it"];

/// A line about a job that no worker can run now, unless the user knows its reason already.
pub fn news_of_stuck(job: &JobView, masters: &Masters) -> Option<String> {
    let reason = job.reason.as_deref().filter(|_| job.status == JobStatus::Queued)?;
    // Later clauses are about other masters, and may quote anything.
    let main = reason.split(';').next()?;
    let is_stuck = main.contains("limit of 0 ") || !IN_LINE.iter().any(|words| main.contains(words));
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
        if let Some(line) = answer.ok().and_then(|(_, answer)| news_of_stuck(&answer.job, talk.masters())) {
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
            assert_eq!(news_of_stuck(&job, &masters).is_some(), is_told, "{reason}");
        }
    }
}
