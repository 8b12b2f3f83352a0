//! The shutdown of the event loop.

use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_wire::time::Time;

use super::scheduler::Scheduler;
use super::timers::TimerOwner;
use crate::limits::{STOP_AFTER_GRACE, STOP_DEADLINE};
use crate::sockets::Sockets;
use crate::{Settings, Stop};

pub(crate) struct Shutdown {
    stage: Stage,
    /// When a signal asked to stop. A master may wait for checkpoints before it begins.
    pub(super) signalled_at: Option<Time>,
    /// Whether this is a worker in an allocation, which hurries after a signal.
    pub(super) is_in_allocation: bool,
    /// Who learns why a worker has ended by itself.
    pub(super) on_ending: Option<crossbeam_channel::Sender<mutirao_core::Ending>>,
    /// The longest time from the first request to stop until the loop ends.
    within: Duration,
    /// Whether to serve peers and clients after the first request to stop, until the node has stopped. A worker does,
    /// because its state is queried while it finishes its jobs.
    serves_to_the_end: bool,
}

/// The stages of stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Nobody has asked to stop.
    Running,
    /// The node was told to stop and says goodbye to its peers. The loop ends at this time at the latest.
    Told(Time),
    /// The node has stopped, and pending output is being written. The loop ends at this time at the latest.
    Flushing(Time),
    /// Asked to stop twice.
    Forced,
}

impl Shutdown {
    pub(super) fn new(settings: &Settings) -> Shutdown {
        let of_master = Some(settings.stop_grace).filter(|grace| !grace.is_zero());
        let grace = settings.config.worker.as_ref().map(|worker| worker.grace).or(of_master);
        Shutdown {
            stage: Stage::Running,
            signalled_at: None,
            is_in_allocation: false,
            on_ending: None,
            within: grace.map_or(STOP_DEADLINE, |grace| grace + STOP_AFTER_GRACE),
            serves_to_the_end: grace.is_some(),
        }
    }

    /// Follows a new grace period of a worker.
    pub(super) fn set_grace(&mut self, grace: Duration) {
        self.within = grace + STOP_AFTER_GRACE;
    }

    /// Whether anybody has asked to stop.
    pub(super) fn has_begun(&self) -> bool {
        self.stage != Stage::Running
    }

    /// Makes this turn the last one.
    pub(super) fn force(&mut self) {
        self.stage = Stage::Forced;
    }

    /// Sets the deadline by which the loop ends, whatever the core does.
    pub(crate) fn begin(&mut self, node: CoreView<'_>, sockets: &mut Sockets, scheduler: &mut Scheduler) {
        let overtime = node.keeper().and_then(|keeper| keeper.time_to_leave()).unwrap_or_default();
        let end = scheduler.now + self.within + overtime;
        self.stage = Stage::Told(end);
        scheduler.timers.arm(end, TimerOwner::Stop);
        if !self.serves_to_the_end {
            // The operating system now refuses connections, which tells peers that this node is gone.
            sockets.entrance.close();
        }
    }

    /// The latest end of the loop, once it was told to stop.
    #[cfg(test)]
    pub(crate) fn stops_by(&self) -> Option<Time> {
        match self.stage {
            Stage::Told(end) | Stage::Flushing(end) => Some(end),
            Stage::Running | Stage::Forced => None,
        }
    }

    /// Handles the end of the node: every connection ends once its output is written.
    pub(crate) fn node_stopped(&mut self, sockets: &mut Sockets, scheduler: &mut Scheduler) {
        let end = match self.stage {
            // A worker may have most of its grace period left.
            Stage::Told(end) => end.min(scheduler.now + STOP_DEADLINE),
            Stage::Flushing(_) | Stage::Forced => return,
            Stage::Running => scheduler.now + STOP_DEADLINE,
        };
        scheduler.timers.arm(end, TimerOwner::Stop);
        sockets.entrance.close();
        self.stage = Stage::Flushing(end);
        sockets.finish_all(scheduler.now);
    }

    /// Whether the node has stopped, so that no new connections may begin.
    pub(crate) fn is_flushing(&self) -> bool {
        matches!(self.stage, Stage::Flushing(_))
    }

    /// How the loop has ended, if it has.
    pub(crate) fn ended(&self, sockets: &mut Sockets, buffer: &mut [u8], now: Time) -> Option<Stop> {
        let stop = if self.stage == Stage::Forced { Stop::Forced } else { Stop::Graceful };
        match self.stage {
            Stage::Running => return None,
            Stage::Forced => {}
            Stage::Told(end) if now < end => return None,
            Stage::Flushing(end) if now < end => {
                if !sockets.have_written_all() {
                    return None;
                }
            }
            // A worker may have stayed longer for its checkpoints.
            Stage::Flushing(_) if sockets.have_written_all() => {}
            Stage::Told(_) | Stage::Flushing(_) => {
                log::warn!(target: crate::LOG, "stopped before all output was written, because some connections did not accept it in time");
            }
        }
        sockets.discard_input(buffer);
        Some(stop)
    }
}
