//! Shows the master's advice about submitted jobs, such as which machines cannot run them, that they are waiting for an
//! installation, or that they need more slots. Each note is shown once. A background thread polls for the advice, so
//! that no result is delayed. Each answer says whether to poll again.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_wire::software::SoftwareAdvice;
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use mutirao_wire::{Body, JobId, JobRef, WhyAnswer, WhyQuery};

use crate::connection::Connection;
use crate::question::question;

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// How long the final poll may delay the command's exit.
const FINAL_POLL_TIMEOUT: Duration = Duration::from_secs(2);

const IDLE_NEIGHBOURS: &str = "note: jobs are waiting while neighbours are idle; to send them there too, with their \
    files, add --neighbours";

/// Whether this program has mentioned idle neighbours. It does so once, however many advisors it has.
static HAS_NOTED_NEIGHBOURS: AtomicBool = AtomicBool::new(false);

/// When an advisor starts, and what it says.
#[derive(Clone, Copy, Default)]
pub struct AdvisorOptions {
    /// Whether to suggest `--neighbours`. That is pointless if the user has given it.
    pub suggests_neighbours: bool,
    /// An advisor that is dropped within this time never connects to the master.
    pub delay: Option<Duration>,
}

/// Polls the master for advice about a submitted job and similar jobs, such as why they are waiting. Dropping it polls
/// one last time.
pub struct JobAdvisor {
    stop: Sender<()>,
    ended: Receiver<()>,
}

impl JobAdvisor {
    /// Starts polling `master`, which has accepted `job`, and passes each note to `notify`. `None` if no thread can
    /// start.
    pub fn start(
        master: &Connection,
        job: &JobId,
        options: AdvisorOptions,
        notify: impl Fn(&str) + Send + 'static,
    ) -> Option<JobAdvisor> {
        let mut master = master.pinned_to(master.address());
        let query = Body::Why(Box::new(WhyQuery::Job(JobRef::Id(job.clone()))));
        let (stop, stopped) = bounded(1);
        let (end, ended) = bounded(0);
        let follow = move || {
            let _end = end;
            if options.delay.is_some_and(|delay| stopped.recv_timeout(delay) != Err(RecvTimeoutError::Timeout)) {
                return;
            }
            let mut shown = BTreeSet::new();
            let mut backoff = POLL_BACKOFF;
            let mut is_last = false;
            while let Ok((_, answer)) = question::<WhyAnswer>(&mut master, query.clone(), Duration::ZERO) {
                let SoftwareAdvice { notes, installing, has_idle_neighbours, ask_again } = answer.advice;
                for note in notes.into_iter().chain(installing).filter(|note| shown.insert(note.clone())) {
                    notify(&format!("note: {}", printable(&note)));
                }
                if has_idle_neighbours
                    && options.suggests_neighbours
                    && !HAS_NOTED_NEIGHBOURS.swap(true, Ordering::Relaxed)
                {
                    notify(IDLE_NEIGHBOURS);
                }
                if is_last || !ask_again {
                    break;
                }
                is_last = stopped.recv_timeout(backoff.fail()) != Err(RecvTimeoutError::Timeout);
            }
        };
        thread::Builder::new().spawn(follow).ok()?;
        Some(JobAdvisor { stop, ended })
    }
}

impl Drop for JobAdvisor {
    fn drop(&mut self) {
        if self.stop.send(()).is_ok() {
            // This returns an error when the thread exits or the wait times out. Neither needs handling.
            let _: Result<(), _> = self.ended.recv_timeout(FINAL_POLL_TIMEOUT);
        }
    }
}
