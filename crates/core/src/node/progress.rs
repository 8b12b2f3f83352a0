//! The time of a node: its next deadline, suspensions of the process, and state machines that stay due.
//!
//! After a tick at a time `now`, no deadline may be at or before `now`. Otherwise the node would be ticked again and
//! again without a pause. That is a bug of the state machine: a debug build panics, and the simulator reports it. A
//! release build logs it once and ticks that machine less and less often, down to once a second. One feature may stall
//! then, but the rest of the node goes on, obeys signals and does not use up a core.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::ring_set::earlier;
use mutirao_state_machine::{Input, JobNumber, LogLevel, StateMachine};
use mutirao_wire::time::{Backoff, Seconds, Time};

use super::Node;

/// If an input comes this much later than the announced deadline, the process was suspended or starved. A smaller delay
/// only means that it was busy. The limit is never longer than a heartbeat interval.
const PAUSE: Duration = Duration::from_millis(500);

/// Pause after the first tick that left a machine due. It doubles with each further one in a row, up to about a second.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(1024));

/// Consecutive ticks that leave a machine due before this is logged.
const LOGGED_AFTER: u32 = 5;

/// The most extra ticks for work that a tick itself has made due, such as a message to the group.
const FOLLOWING: usize = 8;

/// What the node knows about its own progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// Wake up at this time even if nothing else is due, so that a suspension of the process is noticed within an
    /// interval.
    pulse: Time,
    /// Delays before this time were already counted as a suspension.
    excused: Time,
    /// Machines that are held back, by name.
    stuck: SortedMap<&'static str, Stuck>,
    /// What the last tick has left due, in one sentence.
    broken: Option<String>,
    /// The front of the queue after the last tick.
    queue: Option<(Option<JobNumber>, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stuck {
    /// Consecutive ticks that have left it due.
    ticks: u32,
    /// Earlier deadlines of it are ignored.
    until: Time,
    logged: bool,
}

impl Progress {
    pub(super) fn new(pulse: Time, now: Time) -> Progress {
        Progress { pulse, excused: now, ..Progress::default() }
    }

    /// The deadline of this machine, or the end of its pause if that is later.
    fn deadline(&self, machine: &'static str, due: Option<Time>) -> Option<Time> {
        match self.stuck.get(machine) {
            None => due,
            Some(stuck) => due.map(|due| due.max(stuck.until)),
        }
    }

    /// Checks the deadlines of all machines after a tick at `now`. Returns a line to log.
    fn ticked(&mut self, deadlines: &[(&'static str, Option<Time>)], now: Time) -> Option<String> {
        self.broken = None;
        let mut news = None;
        for (machine, due) in deadlines {
            let Some(due) = due.filter(|due| *due <= now) else {
                if let Some(stuck) = self.stuck.get_mut(machine) {
                    stuck.ticks = 0;
                    stuck.until = Time::ZERO;
                }
                continue;
            };
            let new = Stuck { ticks: 0, until: now, logged: false };
            let stuck = self.stuck.entry(machine).or_insert(new);
            stuck.until = now + PAUSES.pause(stuck.ticks);
            stuck.ticks = stuck.ticks.saturating_add(1);
            let what = format!("after a tick at {now:?} the {machine} is still due, since {due:?}");
            if stuck.ticks >= LOGGED_AFTER && !stuck.logged {
                stuck.logged = true;
                news = Some(format!(
                    "bug: {what}. It is run once a second at most from here on and may not work; everything else goes on. \
                     Please report this line. A restart of this node may help"
                ));
            }
            self.broken = Some(what);
        }
        news
    }
}

impl Node {
    /// When to pass [`Input::Tick`] at the latest. `None` if nothing is due without another input.
    pub fn deadline(&self) -> Option<Time> {
        debug_assert!(!self.unsettled, "unsettled work may have a deadline");
        // A node that calls nobody cannot misjudge a silence, so it needs no regular wake-up.
        let pulse = self.registry.deadline().filter(|_| !self.own.stopped).map(|_| self.progress.pulse);
        self.deadlines().iter().map(|(machine, due)| self.progress.deadline(machine, *due)).fold(pulse, earlier)
    }

    /// Moves on to a later time. If the last deadline was missed by far, this process did not run, and that time must
    /// not count as silence of the peers.
    pub(super) fn advance(&mut self, now: Time) {
        let lost = self.deadline().map_or(Duration::ZERO, |due| now.since(due.max(self.progress.excused)));
        if lost > PAUSE.min(self.own.config.interval) {
            self.progress.excused = now;
            self.excuse_machines(lost, now);
            let lost = Seconds(lost);
            let text = format!("this process was suspended for {lost} s; this time does not count as silence of peers");
            self.comm.log(LogLevel::Info, text);
        }
        self.own.now = now;
        if self.progress.pulse <= now {
            self.progress.pulse = now + self.own.config.interval;
        }
    }

    /// What the last tick has wrongly left due, for tests. `None` if nothing.
    pub(super) fn broken_progress(&self) -> Option<&str> {
        self.progress.broken.as_deref()
    }

    /// Repeats a tick for work that it has made due itself, then checks that nothing is left.
    pub(super) fn finish_tick(&mut self) {
        let now = self.own.now;
        let mut left = self.left_due();
        for _ in 0..FOLLOWING {
            if !left.iter().any(|(_, due)| due.is_some_and(|due| due <= now)) {
                break;
            }
            self.take(Input::Tick, now);
            self.settle(now);
            left = self.left_due();
        }
        if self.progress.stuck.is_empty() && left.iter().all(|(_, due)| due.is_none_or(|due| due > now)) {
            return;
        }
        let news = self.progress.ticked(&left, now);
        debug_assert!(self.progress.broken.is_none(), "{}", self.progress.broken.as_deref().unwrap_or_default());
        if let Some(text) = news {
            self.comm.log(LogLevel::Warn, text);
        }
    }

    /// The deadlines after a tick. The queue does due work in batches, so that a node with a million jobs still
    /// answers. As long as its front changes, it is not stuck, and the rest waits for the next tick.
    fn left_due(&mut self) -> [(&'static str, Option<Time>); Node::MACHINES] {
        let mut deadlines = self.deadlines();
        let front = self.queue.front();
        if self.progress.queue.replace(front) != Some(front)
            && let Some((_, due)) = deadlines.iter_mut().find(|(machine, _)| *machine == QUEUE)
        {
            *due = None;
        }
        deadlines
    }
}

/// The name of the job queue in the list of deadlines.
const QUEUE: &str = "queue";

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Time {
        Time::ZERO + Duration::from_millis(n)
    }

    #[test]
    fn a_machine_that_stays_due_is_logged_once_and_run_once_a_second_while_others_keep_their_time() {
        let mut progress = Progress::default();
        let mut now = ms(1000);
        let mut logged = 0;
        let mut ticks = 0;
        while now < ms(61_000) {
            logged +=
                usize::from(progress.ticked(&[("worker", Some(ms(7))), ("load", Some(ms(99_999)))], now).is_some());
            assert_eq!(progress.deadline("load", Some(ms(99_999))), Some(ms(99_999)));
            let next = progress.deadline("worker", Some(ms(7))).unwrap();
            assert!(next > now, "it is not due at once again");
            now = next;
            ticks += 1;
        }
        assert_eq!(logged, 1);
        assert!((60..80).contains(&ticks), "{ticks} ticks in a minute");
        assert!(progress.broken.as_deref().unwrap().contains("the worker is still due"));
    }

    #[test]
    fn a_machine_that_gets_on_again_keeps_its_time_again() {
        let mut progress = Progress::default();
        for _ in 0..20 {
            progress.ticked(&[("worker", Some(ms(7)))], ms(1000));
        }
        assert!(progress.deadline("worker", Some(ms(1001))) > Some(ms(1900)));
        assert_eq!(progress.ticked(&[("worker", Some(ms(2010)))], ms(2005)), None);
        assert_eq!((progress.deadline("worker", Some(ms(2010))), progress.broken), (Some(ms(2010)), None));
    }
}
