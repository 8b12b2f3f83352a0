//! The shutdown of the event loop.

use mutirao_state_machine::{Command, Input};
use mutirao_wire::time::Time;

use super::reactor::Reactor;
use super::timers::TimerOwner;
use crate::Stop;
use crate::limits::{READS_PER_TURN, STOP_DEADLINE};
use crate::sockets::connection::Phase;

/// The stages of stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stopping {
    /// Nobody has asked to stop.
    No,
    /// The node was told to stop and says goodbye to its peers. The loop ends at this time at the latest.
    Told(Time),
    /// The node has stopped, and pending output is being written. The loop ends at this time at the latest.
    Flushing(Time),
    /// Asked to stop twice.
    Forced,
}

impl Reactor {
    /// Handles a request to stop. The first one is graceful. A second one ends the loop at once if `may_force`.
    pub(crate) fn stop(&mut self, may_force: bool) {
        if self.stopping == Stopping::No {
            self.begin_to_stop();
            self.pass_input(Input::Command(Command::Stop));
        } else if may_force {
            // A worker says goodbye even now, as far as that can be written at once.
            self.pass_input(Input::Command(Command::Stop));
            self.stopping = Stopping::Forced;
        }
    }

    /// Sets the deadline by which the loop ends, whatever the core does.
    pub(crate) fn begin_to_stop(&mut self) {
        let overtime = self.node.view().keeper().and_then(|keeper| keeper.time_to_leave()).unwrap_or_default();
        let end = self.now + self.stop_within + overtime;
        self.stopping = Stopping::Told(end);
        self.timers.arm(end, TimerOwner::Stop);
        if !self.serves_to_the_end {
            // The operating system now refuses connections, which tells peers that this node is gone.
            self.acceptor = None;
        }
    }

    /// The latest end of the loop, once it was told to stop.
    #[cfg(test)]
    pub(crate) fn stops_by(&self) -> Option<Time> {
        match self.stopping {
            Stopping::Told(end) | Stopping::Flushing(end) => Some(end),
            Stopping::No | Stopping::Forced => None,
        }
    }

    /// Handles the end of the node: every connection ends once its output is written.
    pub(crate) fn node_stopped(&mut self) {
        let end = match self.stopping {
            // A worker may have most of its grace period left.
            Stopping::Told(end) => end.min(self.now + STOP_DEADLINE),
            Stopping::Flushing(_) | Stopping::Forced => return,
            Stopping::No => self.now + STOP_DEADLINE,
        };
        self.timers.arm(end, TimerOwner::Stop);
        self.acceptor = None;
        self.stopping = Stopping::Flushing(end);
        let slots: Vec<usize> = self.connections.iter().map(|(slot, _)| slot).collect();
        for slot in slots {
            if let Some(connection) = self.connections.get(slot) {
                connection.finish(self.now);
            }
            self.mark_dirty(slot);
        }
    }

    /// Whether the node has stopped, so that no new connections may begin.
    pub(crate) fn is_flushing(&self) -> bool {
        matches!(self.stopping, Stopping::Flushing(_))
    }

    /// How the loop has ended, if it has.
    pub(crate) fn ended(&mut self, buffer: &mut [u8]) -> Option<Stop> {
        let stop = if self.stopping == Stopping::Forced { Stop::Forced } else { Stop::Graceful };
        match self.stopping {
            Stopping::No => return None,
            Stopping::Forced => {}
            Stopping::Told(end) if self.now < end => return None,
            Stopping::Flushing(end) if self.now < end => {
                if self.connections.iter().any(|(_, connection)| connection.phase != Phase::Lingering) {
                    return None;
                }
            }
            Stopping::Told(_) | Stopping::Flushing(_) => {
                log::warn!(target: crate::LOG, "stopped before all output was written, because some connections did not accept it in time");
            }
        }
        // Read the remaining input: otherwise closing would send a reset, which may overtake the answers.
        for (_, connection) in self.connections.iter() {
            for _ in 0..READS_PER_TURN {
                if !matches!(connection.stream.read(buffer), Ok(count) if count == buffer.len()) {
                    break;
                }
            }
        }
        Some(stop)
    }
}
