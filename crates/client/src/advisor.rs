//! Tells the user once who cannot help with jobs, when they wait for an installation, and when they need more slots.
//! A thread asks the master, so that no result waits for an answer. The master says whether to ask again.

use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_sorted::SortedSet;
use mutirao_wire::software::Advice;
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use mutirao_wire::{Body, JobId, JobRef, WhyAnswer, WhyQuery};

use crate::connection::Connection;
use crate::question::question;

const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// How long the answer to the last question may delay the end of a command.
const LAST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Follows the jobs that are like a given one. When it is dropped, it asks a last time.
pub struct Advisor {
    stop: Sender<()>,
    ended: Receiver<()>,
}

impl Advisor {
    /// `master` has accepted the job, and `tell` shows a line. `None` if no thread can start.
    pub fn start(master: &Connection, job: &JobId, tell: impl Fn(&str) + Send + 'static) -> Option<Advisor> {
        let mut master = master.at(master.address());
        let query = Body::Why(Box::new(WhyQuery::Job(JobRef::Id(job.clone()))));
        let (stop, stopped) = bounded(1);
        let (end, ended) = bounded(0);
        let follow = move || {
            let _end = end;
            let mut told = SortedSet::new();
            let mut pauses = PAUSES;
            let mut is_last = false;
            while let Ok((lines, _)) = question::<WhyAnswer>(&mut master, query.clone(), Duration::ZERO) {
                let Advice { notes, installing, ask_again } = Advice::in_line(&lines[0]);
                for note in notes.into_iter().chain(installing).filter(|note| told.insert(note.clone())) {
                    tell(&format!("note: {}", printable(&note)));
                }
                if is_last || !ask_again {
                    break;
                }
                is_last = stopped.recv_timeout(pauses.fail()) != Err(RecvTimeoutError::Timeout);
            }
        };
        thread::Builder::new().spawn(follow).ok()?;
        Some(Advisor { stop, ended })
    }
}

impl Drop for Advisor {
    fn drop(&mut self) {
        if self.stop.send(()).is_ok() {
            // It fails when the thread ends or the time is over, and nothing is left to do in either case.
            let _: Result<(), _> = self.ended.recv_timeout(LAST_ANSWER_WITHIN);
        }
    }
}
