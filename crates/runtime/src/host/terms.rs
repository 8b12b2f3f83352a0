//! The terms on which the owner lends this machine, and the thread that applies them to a worker.
//!
//! Once a second the thread looks at the pause, the time of day and the load, and measures the guests. It wakes the
//! event loop only if its verdict or the free cores have changed, guests run, or the owner waits for an answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_core::{CoreInput, Withheld};
use mutirao_os::wall_clock;
use mutirao_service::Report;
use mutirao_store::pause::{Answer, Pause, PauseDir};
use mutirao_wire::guests::measurement;

use super::activity::{OtherPrograms, is_on_battery, usage_of};
use super::spare::{Confined, SpareTime};
use crate::event_loop::mailbox::Post;

const PACE: Duration = Duration::from_secs(1);

/// Other programs are busy if they use more cores than this at two looks in a row.
const BUSY_CORES: f32 = 0.5;

/// After this many looks without that, the machine is idle again.
const CALM_LOOKS: u32 = 10;

/// The battery is checked at every so many looks. Other systems than Linux start a program for it.
const BATTERY_LOOKS: u64 = if cfg!(target_os = "linux") { 3 } else { 60 };

/// Measuring guests takes at most this part of the time. Much memory is slow to measure.
const COST_DIVISOR: u32 = 100;

/// When a worker may be lent.
#[derive(Clone, Debug)]
pub struct Terms {
    /// From and until which minute of the day, perhaps across midnight. `None`: all day.
    pub hours: Option<(u16, u16)>,
    /// Reads the local time, in minutes since midnight.
    pub minute_of_day: fn() -> u16,
    /// Whether guests start only while other programs are calm and the machine is not on battery.
    pub only_idle: bool,
    /// The people whose desktop this is. The terms then cover the jobs of everybody else.
    pub owners: Option<Vec<String>>,
    /// Where the owner orders a pause. `None` if this user has no directory for state.
    pub pauses: Option<PauseDir>,
}

/// The thread, which ends when this is dropped.
pub(crate) struct Warden {
    _alive: Sender<()>,
    has_guests: Arc<AtomicBool>,
}

impl Warden {
    /// Has guests measured, until none is left.
    pub(crate) fn guests_run(&self) {
        self.has_guests.store(true, Ordering::Relaxed);
    }
}

/// What was last seen of the machine.
#[derive(Default)]
struct Sight {
    pause: Option<Pause>,
    looks: u64,
    is_on_battery: bool,
    was_loaded: bool,
    /// For how many more looks it counts as busy. `None` before the first measurement.
    busy_for: Option<u32>,
}

impl Sight {
    fn note_load(&mut self, cores: f32) {
        let is_loaded = cores > BUSY_CORES;
        let was_loaded = std::mem::replace(&mut self.was_loaded, is_loaded);
        self.busy_for = match self.busy_for {
            _ if is_loaded && was_loaded => Some(CALM_LOOKS),
            None if is_loaded => None,
            looks => Some(looks.unwrap_or(0).saturating_sub(1)),
        };
    }
}

impl Terms {
    /// `unix`: seconds since 1970.
    fn judge(&self, sight: &Sight, unix: u64, minute: impl Fn() -> u16) -> Option<Withheld> {
        if let Some(pause) = sight.pause.as_ref().filter(|pause| pause.until.is_none_or(|until| unix < until)) {
            return Some(Withheld { reason: pause.reason.clone(), evicts: true });
        }
        let is_outside = |&(from, to): &(u16, u16)| (from.min(to)..from.max(to)).contains(&minute()) == (to < from);
        if let Some((from, to)) = self.hours.filter(is_outside) {
            let [from, to] = [from, to].map(|minute| format!("{:02}:{:02}", minute / 60, minute % 60));
            return Some(Withheld { reason: format!("the owner lends only from {from} to {to}"), evicts: true });
        }
        let reason = match sight.busy_for {
            _ if !self.only_idle => return None,
            _ if sight.is_on_battery => "the machine is on battery",
            None => "the load of the machine is not known yet",
            Some(0) => return None,
            Some(_) => "other programs are busy on the machine",
        };
        Some(Withheld { reason: reason.to_owned(), evicts: false })
    }

    fn look(&self, sight: &mut Sight, others: &mut OtherPrograms) -> Option<Withheld> {
        // While the file cannot be read, the last order holds.
        if let Some(Ok(pause)) = self.pauses.as_ref().map(PauseDir::read) {
            sight.pause = pause;
        }
        if self.only_idle {
            others.cores().into_iter().for_each(|cores| sight.note_load(cores));
            if sight.looks.is_multiple_of(BATTERY_LOOKS) {
                sight.is_on_battery = is_on_battery();
            }
        }
        sight.looks += 1;
        self.judge(sight, wall_clock().as_secs(), self.minute_of_day)
    }

    /// Starts the thread for the worker of this name. The first verdict is in the mailbox before the loop begins.
    pub(crate) fn enforce(self, name: &str, post: &Post) -> io::Result<Warden> {
        let mut sight = Sight::default();
        let mut others = OtherPrograms::default();
        let mut verdict = self.look(&mut sight, &mut others);
        let owners = self.owners.clone();
        post.run_on_loop(|reactor| reactor.pass_core_input(CoreInput::Owners(owners)));
        apply(post, verdict.clone());
        let (alive, ended) = bounded::<()>(0);
        let has_guests = Arc::new(AtomicBool::new(false));
        let warden = Warden { _alive: alive, has_guests: Arc::clone(&has_guests) };
        let name = name.to_owned();
        let mut guests =
            Guests { post: post.clone(), are_there: has_guests, due: mutirao_os::now(), spare: SpareTime::default() };
        let mut answered: Option<Answer> = None;
        thread::Builder::new().name("terms".into()).stack_size(256 * 1024).spawn(move || {
            while ended.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
                let before = std::mem::replace(&mut verdict, self.look(&mut sight, &mut others));
                if before != verdict {
                    apply(&guests.post, verdict.clone());
                }
                let Some(has_guests) = guests.measure(before != verdict) else { return };
                let Some((dir, pause)) = self.pauses.as_ref().zip(sight.pause.as_ref()) else { continue };
                let not_lent = verdict.as_ref().map(|it| it.reason.clone());
                let answer = Answer {
                    id: pause.id,
                    process: std::process::id(),
                    name: name.clone(),
                    has_guests,
                    not_lent,
                    is_desktop: self.owners.is_some(),
                };
                // After a failure it tries again, and the owner is told that this worker is silent.
                if answered.as_ref() != Some(&answer) && dir.answer(&answer).is_ok() {
                    answered = Some(answer);
                }
            }
        })?;
        Ok(warden)
    }
}

fn apply(post: &Post, verdict: Option<Withheld>) {
    post.run_on_loop(|reactor| reactor.pass_core_input(CoreInput::Withhold(verdict)));
}

/// The guests of the worker, as the thread sees them.
struct Guests {
    post: Post,
    /// Only the event loop changes it.
    are_there: Arc<AtomicBool>,
    /// When they may be measured again.
    due: mutirao_wire::time::Time,
    spare: SpareTime,
}

impl Guests {
    /// Reports the guests' usage to the master when due. Returns whether there are any, or `None` if the event loop
    /// has ended. With `must_ask`, it waits for the loop even if there were none.
    fn measure(&mut self, must_ask: bool) -> Option<bool> {
        if !must_ask && !self.are_there.load(Ordering::Relaxed) {
            self.spare.look(&Confined::new(), &self.post);
            return Some(false);
        }
        let (tell, told) = bounded(1);
        let are_there = Arc::clone(&self.are_there);
        self.post.run_on_loop(move |reactor| {
            let node = reactor.core.view();
            are_there.store(node.has_guests(), Ordering::Relaxed);
            let services = reactor.work.services.as_ref();
            let trees = node.measured_guests().filter_map(|(run, attempt, is_confined)| {
                Some((run, (attempt.clone(), services?.tree(run)?), is_confined))
            });
            let _ = tell.send(Vec::from_iter(trees));
        });
        let trees = told.recv().ok()?;
        let confined = trees.iter().filter(|(.., is_confined)| *is_confined);
        self.spare.look(&confined.map(|(run, guest, _)| (*run, guest.clone())).collect(), &self.post);
        let begun = mutirao_os::now();
        if self.due <= begun {
            for (_, (attempt, tree), _) in trees {
                if let Some(usage) = tree.upgrade().and_then(|tree| usage_of(&tree.members())) {
                    self.post.progress(measurement(attempt, usage));
                }
            }
            self.due = begun + (mutirao_os::now().since(begun) * COST_DIVISOR).min(10 * PACE);
        }
        Some(self.are_there.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALWAYS: Terms = Terms { hours: None, minute_of_day: || 0, only_idle: false, owners: None, pauses: None };

    #[test]
    fn hours_include_their_start_and_may_cross_midnight() {
        let evicts = |hours| {
            let terms = Terms { hours: Some(hours), ..ALWAYS };
            [0, 419, 420, 1139, 1140].map(|now| terms.judge(&Sight::default(), 0, || now).is_some_and(|it| it.evicts))
        };
        assert_eq!(evicts((1140, 420)), [false, false, true, true, false]);
        assert_eq!(evicts((420, 1140)), [true, true, false, false, true]);
        assert_eq!(evicts((0, 1440)), [false; 5]);
    }

    #[test]
    fn a_pause_ends_at_its_time() {
        let sight = Sight { pause: Some(Pause { until: Some(100), ..Pause::default() }), ..Sight::default() };
        assert_eq!([99, 100].map(|unix| ALWAYS.judge(&sight, unix, || 0).is_some()), [true, false]);
    }

    #[test]
    fn lasting_load_keeps_new_guests_away_for_a_while_and_evicts_none() {
        let mut sight = Sight::default();
        let mut after = |cores| {
            sight.note_load(cores);
            Terms { only_idle: true, ..ALWAYS }.judge(&sight, 0, || 0).map(|it| it.evicts)
        };
        assert_eq!([1.0, 0.1, 1.0, 0.1, 1.0, 1.0].map(&mut after), [Some(false), None, None, None, None, Some(false)]);
        assert_eq!((1..99).find(|_| after(0.1).is_none()), Some(CALM_LOOKS));
    }
}
