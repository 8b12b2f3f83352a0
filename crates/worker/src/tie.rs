//! What a worker knows about the master that it has chosen, and about its link there.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::worker_timing::ANSWER;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, Json};

use super::session::Stage;

/// The master that the worker has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Tie {
    pub(super) address: Address,
    /// The name under which it was elected.
    pub(super) elected: Option<String>,
    /// The master has not been told of its election yet.
    pub(super) tell_election: bool,
    pub(super) line: Line,
    /// The master has accepted this worker, and so owns its jobs.
    pub(super) joined: bool,
    /// One link may close without counting as a failure, because it was first used for the election or a registration.
    pub(super) spare: bool,
    /// Ask for a task first on the next link: the master closed the last one after it had acknowledged ALIVE.
    pub(super) ask_task: bool,
    /// Tasks that a foreign master has pushed on this link and that wait for the running one. Each is the `USER` of a
    /// task.
    pub(super) pushed: VecDeque<Json>,
    /// ALIVE did not name all services, to keep its line short.
    pub(super) abridged: bool,
    /// When the master last sent something on a session link.
    pub(super) contact: Time,
    /// Since when there is no session although the worker wants one.
    pub(super) away: Option<Time>,
    /// How many links in a row have dropped.
    pub(super) drops: u32,
    /// How often the master has turned the worker away before accepting it.
    pub(super) refusals: u32,
    /// The master pushes tasks and answers little: it sent one unasked, did not acknowledge a STATUS, or sent KEEPALIVE.
    pub(super) pushes: bool,
    /// The master has said NO_TASK, so it answers ALIVE also when it has nothing to do.
    pub(super) declines: bool,
    /// The master has left an ALIVE unanswered before it accepted the worker, and the worker has stayed.
    pub(super) is_silent: bool,
    /// The link on which the worker has registered with its borrower, while that is open. It need not be the session's.
    pub(super) registered_on: Option<LinkId>,
    /// How many links in a row brought no answer from the native master.
    pub(super) unanswered: u32,
    /// When the oldest unanswered ALIVE was sent.
    pub(super) said: Option<Time>,
    /// How long the last answer to an ALIVE took. Each new value is at most twice the one before.
    pub(super) rtt: Option<Duration>,
    /// The node sends it heartbeats.
    pub(super) watched: bool,
    /// Whether it answers heartbeats. `None`: it has not answered any yet.
    pub(super) beats: Option<bool>,
    pub(super) variant: Option<crate::small_dialects::Variant>,
}

/// The link to the chosen master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Line {
    /// No link. The worker connects at `due`; [`Time::FAR`]: when the task is done.
    Down {
        due: Time,
    },
    /// The worker started to connect at `since`.
    Dialling {
        link: LinkId,
        since: Time,
    },
    Up {
        link: LinkId,
        since: Time,
        stage: Stage,
    },
}

impl Tie {
    /// Creates the state for a master that is not connected yet. `elected` is its name if discovery has found it.
    pub(super) fn new(address: Address, elected: Option<String>, now: Time) -> Tie {
        let tell_election = elected.is_some();
        Tie {
            address,
            elected,
            tell_election,
            line: Line::Down { due: now },
            joined: false,
            spare: tell_election,
            ask_task: false,
            pushed: VecDeque::new(),
            abridged: false,
            contact: now,
            away: None,
            drops: 0,
            refusals: 0,
            pushes: false,
            declines: false,
            is_silent: false,
            registered_on: None,
            unanswered: 0,
            said: None,
            rtt: None,
            watched: false,
            beats: None,
            variant: None,
        }
    }

    /// The link, open or not yet.
    pub(super) fn link(&self) -> Option<LinkId> {
        match self.line {
            Line::Down { .. } => None,
            Line::Dialling { link, .. } | Line::Up { link, .. } => Some(link),
        }
    }

    /// How long to wait for the answer to an ALIVE: [`ANSWER`], or longer if answers take long. The time doubles with
    /// each link that brought no answer, so that a slow master is not flooded with links. It is at most
    /// [`super::session::ANSWER`].
    pub(super) fn patience(&self) -> Duration {
        Backoff::new(self.usual(), super::session::ANSWER).pause(self.unanswered)
    }

    /// The time to wait without that doubling.
    pub(super) fn usual(&self) -> Duration {
        self.rtt.map_or(ANSWER, |rtt| (rtt * 4).clamp(ANSWER, super::session::ANSWER))
    }

    /// The master has answered an ALIVE.
    pub(super) fn answered(&mut self, now: Time) {
        self.unanswered = 0;
        if let Some(said) = self.said.take() {
            let rtt = now.since(said);
            self.rtt = Some(self.rtt.map_or(rtt, |before| rtt.min((before * 2).max(ANSWER / 4))));
        }
    }
}
