//! The sliding window for pipelined requests: it decides which jobs to send or resend, and when. It does no I/O and
//! reads no clock.
//!
//! ```text
//!   waiting ──send──> in flight ──answer──> accepted, refused
//!      ^                 │ QUEUE_FULL, STORE_FAILED; the connection was lost
//!      └─────────────────┘ after a backoff
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::time::Backoff;

/// Maximum number of unanswered jobs. This keeps a node busy while it syncs its disk. The answers fit into the system's
/// socket buffers, so that neither side blocks.
pub const WINDOW: usize = 1024;

/// The default window size after a backoff.
const SMALL_WINDOW: usize = 16;

/// The initial and maximum delay before resending.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Answer of a node to one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmitOutcome {
    /// The node accepted the job.
    Accepted {
        /// Whether the node already knew a job with this key.
        known: bool,
    },
    /// Temporarily refused, with the reason.
    RetryLater(String),
    /// Not accepted yet, with the reason, but the node may have stored it.
    InDoubt(String),
    /// Permanently refused, with the reason.
    Refused(String),
}

/// Tracks which jobs are unsent, in flight or answered. Each is identified by its index.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SendWindow {
    total: usize,
    /// First job that was never sent.
    next: usize,
    /// Jobs to send again.
    to_resend: BTreeSet<usize>,
    in_flight: BTreeSet<usize>,
    /// Jobs that were sent over a lost connection. The node may already have them.
    in_doubt: BTreeSet<usize>,
    window: usize,
    /// The window size after a backoff.
    pub small_window: usize,
    /// How much of the window stays free for other requests on the connection.
    pub(crate) reserved: usize,
    /// Whether sending is paused until a backoff has passed.
    paused: bool,
    backoff: Backoff,
    /// The reason why the last job was not accepted. It is cleared when a job is accepted.
    pub last_error: String,
    /// Whether the remaining jobs were abandoned.
    pub gave_up: bool,
    /// Number of accepted jobs.
    pub accepted: usize,
    /// Number of accepted jobs whose key the node already knew from another submission.
    pub known: usize,
    /// The number of jobs that were refused or abandoned.
    pub refused: usize,
}

impl SendWindow {
    /// Creates a pipeline of `total` unsent jobs.
    pub fn new(total: usize) -> SendWindow {
        SendWindow {
            total,
            window: WINDOW,
            small_window: SMALL_WINDOW,
            backoff: RETRY_BACKOFF,
            ..SendWindow::default()
        }
    }

    /// Starts with a small window, so that a busy node answers quickly.
    pub fn slow_start(&mut self) {
        self.window = self.small_window;
    }

    /// Adds a job, and returns its index.
    pub fn add(&mut self) -> usize {
        self.total += 1;
        self.total - 1
    }

    /// Whether every job is accepted or refused.
    pub fn is_done(&self) -> bool {
        self.accepted + self.refused == self.total
    }

    /// Whether answers are outstanding.
    pub fn is_waiting(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// How many answers are outstanding.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the jobs to send next, and marks them as in flight. Resends come first.
    pub fn take_sendable(&mut self) -> Vec<usize> {
        if self.paused {
            return Vec::new();
        }
        let capacity = self.window.saturating_sub(self.in_flight.len() + self.reserved);
        let mut taken: Vec<usize> = std::iter::from_fn(|| self.to_resend.pop_first()).take(capacity).collect();
        let end = self.total.min(self.next + capacity - taken.len());
        taken.extend(self.next..end);
        self.next = end;
        self.in_flight.extend(&taken);
        taken
    }

    /// Processes the answer to a job. Answers to jobs that are not in flight, such as duplicates, are ignored.
    pub fn on_answer(&mut self, job: usize, outcome: SubmitOutcome) {
        if !self.in_flight.remove(&job) {
            return;
        }
        match outcome {
            SubmitOutcome::Accepted { known } => {
                self.accepted += 1;
                let was_in_doubt = self.in_doubt.remove(&job);
                self.known += usize::from(known && !was_in_doubt);
                self.window = (self.window + 1).min(WINDOW);
                self.backoff = RETRY_BACKOFF;
                self.last_error.clear();
            }
            SubmitOutcome::InDoubt(why) => {
                self.in_doubt.insert(job);
                self.to_resend.insert(job);
                self.back_off(why);
            }
            SubmitOutcome::RetryLater(why) => {
                self.to_resend.insert(job);
                self.back_off(why);
            }
            SubmitOutcome::Refused(_) => {
                self.in_doubt.remove(&job);
                self.refused += 1;
            }
        }
    }

    /// Handles a lost or failed connection. Jobs in flight may or may not have arrived.
    pub fn on_connection_lost(&mut self, why: String) {
        let sent = std::mem::take(&mut self.in_flight);
        self.in_doubt.extend(&sent);
        self.to_resend.extend(sent);
        self.back_off(why);
    }

    /// Handles a failure to connect, in which case no job was sent.
    pub fn on_unreachable(&mut self, why: String) {
        self.resend();
        self.back_off(why);
    }

    /// Queues the jobs in flight to be sent again.
    pub fn resend(&mut self) {
        self.to_resend.extend(std::mem::take(&mut self.in_flight));
    }

    /// The jobs that a node may have stored without confirming it.
    pub fn in_doubt(&self) -> &BTreeSet<usize> {
        &self.in_doubt
    }

    /// Marks a job that is not in flight as accepted, because it was found on a master.
    pub fn mark_accepted(&mut self, job: usize) {
        self.to_resend.extend(self.next..job);
        self.next = self.next.max(job + 1);
        self.to_resend.remove(&job);
        self.in_doubt.remove(&job);
        self.accepted += 1;
    }

    /// Stops sending a job until it is released.
    pub fn hold(&mut self, job: usize) {
        self.in_flight.remove(&job);
        self.to_resend.remove(&job);
    }

    /// Sends these held jobs again.
    pub fn release(&mut self, jobs: impl IntoIterator<Item = usize>) {
        self.to_resend.extend(jobs);
    }

    /// Whether nothing is in flight or waiting to be sent. Jobs paused with `hold` do not count.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.to_resend.is_empty() && self.next == self.total
    }

    fn back_off(&mut self, why: String) {
        self.paused = true;
        self.last_error = why;
        self.window = self.small_window;
    }

    /// Returns the delay to wait before sending resumes, if any. It doubles each time until a job is accepted.
    pub fn take_backoff(&mut self) -> Option<Duration> {
        if !self.paused || self.is_waiting() {
            return None;
        }
        self.paused = false;
        Some(self.backoff.fail())
    }

    /// Marks all remaining jobs as refused.
    pub fn give_up(&mut self) {
        self.in_flight.clear();
        self.to_resend.clear();
        self.next = self.total;
        self.gave_up = true;
        self.refused = self.total - self.accepted;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn at_most_a_window_is_in_flight_and_it_is_filled_up() {
        let mut jobs = SendWindow::new(3000);
        assert_eq!(jobs.take_sendable(), (0..WINDOW).collect::<Vec<_>>());
        assert!(jobs.take_sendable().is_empty() && jobs.take_backoff().is_none());
        jobs.on_answer(5, SubmitOutcome::Accepted { known: false });
        jobs.on_answer(5, SubmitOutcome::Accepted { known: false });
        assert_eq!((jobs.take_sendable(), jobs.accepted), (vec![WINDOW], 1));
    }

    #[test]
    fn a_full_queue_causes_exponential_backoff() {
        let mut jobs = SendWindow::new(3);
        jobs.take_sendable();
        jobs.on_answer(0, SubmitOutcome::RetryLater("full".to_owned()));
        assert!(jobs.take_sendable().is_empty() && jobs.take_backoff().is_none(), "the other answers come first");
        jobs.on_answer(1, SubmitOutcome::Accepted { known: false });
        jobs.on_answer(2, SubmitOutcome::RetryLater("full".to_owned()));
        assert_eq!(jobs.take_backoff(), Some(RETRY_BACKOFF.first));
        assert_eq!(jobs.take_sendable(), [0, 2]);
        jobs.on_connection_lost("gone".to_owned());
        assert_eq!(jobs.take_backoff(), Some(RETRY_BACKOFF.first * 2));
        for _ in 0..20 {
            jobs.take_sendable();
            jobs.on_connection_lost("gone".to_owned());
            assert!(jobs.take_backoff().unwrap() <= RETRY_BACKOFF.longest);
        }
    }

    #[test]
    fn a_key_known_from_our_own_lost_request_does_not_count_as_a_duplicate() {
        let mut jobs = SendWindow::new(2);
        jobs.take_sendable();
        jobs.on_answer(1, SubmitOutcome::Accepted { known: true });
        jobs.on_connection_lost("gone".to_owned());
        jobs.take_backoff();
        assert_eq!(jobs.take_sendable(), [0]);
        jobs.on_answer(0, SubmitOutcome::Accepted { known: true });
        assert_eq!((jobs.accepted, jobs.known, jobs.is_done()), (2, 1, true));
    }

    #[test]
    fn giving_up_counts_every_job_that_is_left() {
        let mut jobs = SendWindow::new(2000);
        jobs.take_sendable();
        jobs.on_answer(0, SubmitOutcome::Accepted { known: false });
        jobs.on_answer(1, SubmitOutcome::Refused("no".to_owned()));
        jobs.on_connection_lost("nobody listens".to_owned());
        jobs.give_up();
        assert!(jobs.is_done() && !jobs.is_waiting());
        assert_eq!(jobs.refused, 1999);
    }

    proptest! {
        /// Whatever the node answers and however often the connection is lost, each job gets exactly one outcome, and
        /// the node gets each job that it has not refused.
        #[test]
        fn every_job_gets_one_outcome(total in 0_usize..200, answers in prop::collection::vec(0_u8..8, 0..2000)) {
            let mut jobs = SendWindow::new(total);
            let mut answers = answers.into_iter();
            let mut at_node = BTreeSet::new();
            let mut refused = BTreeSet::new();
            let mut rounds = 0;
            while !jobs.is_done() {
                rounds += 1;
                prop_assert!(rounds < 5000, "it goes nowhere");
                let sent = jobs.take_sendable();
                prop_assert!(jobs.in_flight.len() <= WINDOW);
                prop_assert!(!sent.is_empty() || jobs.is_waiting() || jobs.paused);
                for job in sent {
                    // Once the generated `answers` run out, the node accepts every job.
                    match answers.next().unwrap_or(7) {
                        0 => jobs.on_answer(job, SubmitOutcome::RetryLater("full".to_owned())),
                        1 => { jobs.on_connection_lost("gone".to_owned()); }
                        2 => { at_node.insert(job); jobs.on_connection_lost("gone".to_owned()); }
                        3 => { jobs.on_answer(job, SubmitOutcome::Refused("no".to_owned())); refused.insert(job); }
                        _ => { let known = !at_node.insert(job); jobs.on_answer(job, SubmitOutcome::Accepted { known }); }
                    }
                }
                if !jobs.is_waiting() { jobs.take_backoff(); }
            }
            prop_assert!(jobs.refused <= refused.len());
            prop_assert_eq!(jobs.known, 0, "nobody else submitted them");
            for job in 0..total {
                prop_assert!(at_node.contains(&job) || refused.contains(&job));
            }
        }
    }
}
