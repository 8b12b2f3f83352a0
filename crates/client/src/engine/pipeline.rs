//! Decides which jobs are sent over a connection, when, and which are sent again. It does no I/O and has no clock; its
//! caller provides both.
//!
//! ```text
//!   waiting ──take──> in flight ──settle──> accepted, refused
//!      ^                 │ QUEUE_FULL, STORE_FAILED; the connection was lost
//!      └─────────────────┘ after a pause
//! ```

use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_wire::time::Backoff;

/// Maximum number of unanswered jobs. This keeps a node busy while it syncs its disk. The answers fit into the system's
/// socket buffers, so that neither side blocks.
pub const WINDOW: usize = 1024;

/// Window size after a pause, unless requested otherwise.
const SMALL_WINDOW: usize = 16;

/// First and longest pause before sending again.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Answer of a node to one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Accepted.
    Accepted {
        /// Whether the node already knew a job with this key.
        known: bool,
    },
    /// Temporarily refused, with the reason.
    Later(String),
    /// Not accepted yet, with the reason, but the node may have stored it.
    Unsure(String),
    /// Permanently refused, with the reason.
    Refused(String),
}

/// State of all jobs of a file. Each is identified by its index.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Pipeline {
    total: usize,
    /// First job that was never sent.
    next: usize,
    /// Jobs to send again.
    again: SortedSet<usize>,
    in_flight: SortedSet<usize>,
    /// Jobs that were sent over a lost connection. The node may already have them.
    unsure: SortedSet<usize>,
    window: usize,
    /// Size of the window after a pause.
    pub small_window: usize,
    /// How much of the window stays free for other requests on the connection.
    pub(crate) reserved: usize,
    /// Whether a pause is due before the next job is sent, and the length of the next pause.
    paused: bool,
    pauses: Backoff,
    /// Why the last job was not accepted; empty after one was.
    pub last_trouble: String,
    /// Whether the remaining jobs were given up.
    pub gave_up: bool,
    /// Number of accepted jobs.
    pub accepted: usize,
    /// Number of accepted jobs whose key the node already knew from another submission.
    pub known: usize,
    /// Number of jobs that were refused or given up.
    pub refused: usize,
}

impl Pipeline {
    /// Creates a pipeline of `total` unsent jobs.
    pub fn new(total: usize) -> Pipeline {
        Pipeline { total, window: WINDOW, small_window: SMALL_WINDOW, pauses: PAUSES, ..Pipeline::default() }
    }

    /// Begins with few jobs at a time, so that a busy node answers soon.
    pub fn begin_slowly(&mut self) {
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

    /// Takes the jobs to send next, and marks them as in flight. Repeated jobs come first.
    pub fn take(&mut self) -> Vec<usize> {
        if self.paused {
            return Vec::new();
        }
        let room = self.window.saturating_sub(self.in_flight.len() + self.reserved);
        let mut taken: Vec<usize> = std::iter::from_fn(|| self.again.pop_first()).take(room).collect();
        let end = self.total.min(self.next + room - taken.len());
        taken.extend(self.next..end);
        self.next = end;
        self.in_flight.extend(&taken);
        taken
    }

    /// Processes the answer to a job. Answers to jobs that are not in flight, such as duplicates, are ignored.
    pub fn settle(&mut self, job: usize, fate: Fate) {
        if !self.in_flight.remove(&job) {
            return;
        }
        match fate {
            Fate::Accepted { known } => {
                self.accepted += 1;
                let was_unsure = self.unsure.remove(&job);
                self.known += usize::from(known && !was_unsure);
                self.window = (self.window + 1).min(WINDOW);
                self.pauses = PAUSES;
                self.last_trouble.clear();
            }
            Fate::Unsure(why) => {
                self.unsure.insert(job);
                self.again.insert(job);
                self.trouble(why);
            }
            Fate::Later(why) => {
                self.again.insert(job);
                self.trouble(why);
            }
            Fate::Refused(_) => {
                self.unsure.remove(&job);
                self.refused += 1;
            }
        }
    }

    /// Handles a lost or failed connection. Jobs in flight may or may not have arrived.
    pub fn lost(&mut self, why: String) {
        let sent = std::mem::take(&mut self.in_flight);
        self.unsure.extend(&sent);
        self.again.extend(sent);
        self.trouble(why);
    }

    /// Handles a connection that could not be made. No job has left.
    pub fn unreachable(&mut self, why: String) {
        self.resend();
        self.trouble(why);
    }

    /// Sends the jobs in flight again.
    pub fn resend(&mut self) {
        self.again.extend(std::mem::take(&mut self.in_flight));
    }

    /// The jobs that a node may have although it has not said so.
    pub fn unsure(&self) -> &SortedSet<usize> {
        &self.unsure
    }

    /// Counts a job as accepted that is not in flight, because a master was found to have it.
    pub fn found(&mut self, job: usize) {
        self.again.extend(self.next..job);
        self.next = self.next.max(job + 1);
        self.again.remove(&job);
        self.unsure.remove(&job);
        self.accepted += 1;
    }

    /// Does not send a job any more until it is released.
    pub fn hold(&mut self, job: usize) {
        self.in_flight.remove(&job);
        self.again.remove(&job);
    }

    /// Sends these held jobs again.
    pub fn release(&mut self, jobs: impl IntoIterator<Item = usize>) {
        self.again.extend(jobs);
    }

    /// Whether all jobs that have no outcome are held.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.again.is_empty() && self.next == self.total
    }

    fn trouble(&mut self, why: String) {
        self.paused = true;
        self.last_trouble = why;
        self.window = self.small_window;
    }

    /// Returns the pause that is due before sending continues; `None` if there is none. The pause doubles each time
    /// until a job is accepted.
    pub fn pause(&mut self) -> Option<Duration> {
        if !self.paused || self.is_waiting() {
            return None;
        }
        self.paused = false;
        Some(self.pauses.fail())
    }

    /// Marks all remaining jobs as refused.
    pub fn give_up(&mut self) {
        self.in_flight.clear();
        self.again.clear();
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
        let mut jobs = Pipeline::new(3000);
        assert_eq!(jobs.take(), (0..WINDOW).collect::<Vec<_>>());
        assert!(jobs.take().is_empty() && jobs.pause().is_none());
        jobs.settle(5, Fate::Accepted { known: false });
        jobs.settle(5, Fate::Accepted { known: false });
        assert_eq!((jobs.take(), jobs.accepted), (vec![WINDOW], 1));
    }

    #[test]
    fn a_full_queue_stops_the_sending_until_a_pause_that_grows() {
        let mut jobs = Pipeline::new(3);
        jobs.take();
        jobs.settle(0, Fate::Later("full".to_owned()));
        assert!(jobs.take().is_empty() && jobs.pause().is_none(), "the other answers come first");
        jobs.settle(1, Fate::Accepted { known: false });
        jobs.settle(2, Fate::Later("full".to_owned()));
        assert_eq!(jobs.pause(), Some(PAUSES.first));
        assert_eq!(jobs.take(), [0, 2]);
        jobs.lost("gone".to_owned());
        assert_eq!(jobs.pause(), Some(PAUSES.first * 2));
        for _ in 0..20 {
            jobs.take();
            jobs.lost("gone".to_owned());
            assert!(jobs.pause().unwrap() <= PAUSES.longest);
        }
    }

    #[test]
    fn a_key_that_is_known_from_our_own_lost_try_is_not_told_as_somebody_elses() {
        let mut jobs = Pipeline::new(2);
        jobs.take();
        jobs.settle(1, Fate::Accepted { known: true });
        jobs.lost("gone".to_owned());
        jobs.pause();
        assert_eq!(jobs.take(), [0]);
        jobs.settle(0, Fate::Accepted { known: true });
        assert_eq!((jobs.accepted, jobs.known, jobs.is_done()), (2, 1, true));
    }

    #[test]
    fn giving_up_counts_every_job_that_is_left() {
        let mut jobs = Pipeline::new(2000);
        jobs.take();
        jobs.settle(0, Fate::Accepted { known: false });
        jobs.settle(1, Fate::Refused("no".to_owned()));
        jobs.lost("nobody listens".to_owned());
        jobs.give_up();
        assert!(jobs.is_done() && !jobs.is_waiting());
        assert_eq!(jobs.refused, 1999);
    }

    proptest! {
        /// Whatever the node answers and however often the connection is lost, each job gets exactly one outcome, and
        /// the node gets each job that it has not refused.
        #[test]
        fn every_job_gets_one_fate(total in 0_usize..200, says in prop::collection::vec(0_u8..8, 0..2000)) {
            let mut jobs = Pipeline::new(total);
            let mut says = says.into_iter();
            let mut at_node = SortedSet::new();
            let mut refused = SortedSet::new();
            let mut rounds = 0;
            while !jobs.is_done() {
                rounds += 1;
                prop_assert!(rounds < 5000, "it goes nowhere");
                let sent = jobs.take();
                prop_assert!(jobs.in_flight.len() <= WINDOW);
                prop_assert!(!sent.is_empty() || jobs.is_waiting() || jobs.paused);
                for job in sent {
                    // After the end of the script the node accepts everything.
                    match says.next().unwrap_or(7) {
                        0 => jobs.settle(job, Fate::Later("full".to_owned())),
                        1 => { jobs.lost("gone".to_owned()); }
                        2 => { at_node.insert(job); jobs.lost("gone".to_owned()); }
                        3 => { jobs.settle(job, Fate::Refused("no".to_owned())); refused.insert(job); }
                        _ => { let known = !at_node.insert(job); jobs.settle(job, Fate::Accepted { known }); }
                    }
                }
                if !jobs.is_waiting() { jobs.pause(); }
            }
            prop_assert!(jobs.refused <= refused.len());
            prop_assert_eq!(jobs.known, 0, "nobody else submitted them");
            for job in 0..total {
                prop_assert!(at_node.contains(&job) || refused.contains(&job));
            }
        }
    }
}
