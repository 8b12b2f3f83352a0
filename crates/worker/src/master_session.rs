//! The state of a worker's session with its chosen master, and of the link to it.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE. A third-party master *pushes* a task if it sends
//! one without being asked.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::worker_timing::ANSWER_TIMEOUT;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, Json, Protocol};

use super::session::SessionStage;

/// The worker's session with the master that it has chosen. It may span several links.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MasterSession {
    pub(super) address: Address,
    /// The master's name, if the worker found it by discovery and elected it as its master.
    pub(super) elected: Option<String>,
    /// Whether the master must still be told that it was elected.
    pub(super) must_report_election: bool,
    pub(super) connection: SessionLinkState,
    /// Whether the master has accepted this worker.
    pub(super) joined: bool,
    /// The number in the master's last welcome.
    pub(super) protocol: Protocol,
    /// Whether the master is expected to close the link, so that this does not count as a failure. Many masters close a
    /// link after handling an election or a registration on it.
    pub(super) close_expected: bool,
    /// Whether to start the next link with TASK REQUEST, because the master closed the last one after acknowledging
    /// ALIVE.
    pub(super) request_task_first: bool,
    /// The `USER` values of the tasks that a third-party master has pushed on this link, queued behind the running one.
    pub(super) pushed: VecDeque<Json>,
    /// Whether to send another ALIVE once the master has answered, because the last one had a shortened service list or
    /// is out of date.
    pub(super) needs_refresh: bool,
    /// When the master last sent something on a session link.
    pub(super) last_received: Time,
    /// When the worker started trying to connect, if it needs a link and has none.
    pub(super) disconnected_since: Option<Time>,
    /// How many links in a row have dropped.
    pub(super) drops: u32,
    /// How many times the master has rejected the worker's ALIVE before accepting it.
    pub(super) refusals: u32,
    /// Whether the master appears to push tasks: it sent an unrequested task or a KEEPALIVE, or did not acknowledge a
    /// STATUS.
    pub(super) pushes: bool,
    /// Whether the master has ever sent NO_TASK, which shows that it answers ALIVE even when it has no work.
    pub(super) sends_no_task: bool,
    /// Whether the master left an ALIVE unanswered before accepting the worker, and the worker has kept waiting for it
    /// instead of giving up.
    pub(super) is_silent: bool,
    /// The link on which the worker registered with its borrower, while it is open. It may differ from the session
    /// link.
    pub(super) registered_on: Option<LinkId>,
    /// The number of consecutive links on which the native master did not answer.
    pub(super) unanswered: u32,
    /// When the oldest unanswered ALIVE was sent.
    pub(super) alive_sent_at: Option<Time>,
    /// The round-trip time of the last ALIVE, limited to twice the previous value.
    pub(super) rtt: Option<Duration>,
    /// Whether the node sends heartbeats to the master.
    pub(super) watched: bool,
    /// Whether the master answers heartbeats. `None` until it has answered one.
    pub(super) answers_heartbeats: Option<bool>,
    pub(super) dialect: Option<crate::small_dialects::MasterDialect>,
}

/// The link to the chosen master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum SessionLinkState {
    /// There is no link. The worker connects at `due`, or once its task finishes if that is [`Time::FAR`].
    Down {
        due: Time,
    },
    /// The worker started to connect at `since`.
    Connecting {
        link: LinkId,
        since: Time,
    },
    Up {
        link: LinkId,
        since: Time,
        stage: SessionStage,
    },
}

impl MasterSession {
    /// Creates the state for a master that is not connected yet. `elected` is its name if discovery has found it.
    pub(super) fn new(address: Address, elected: Option<String>, now: Time) -> MasterSession {
        let must_report_election = elected.is_some();
        MasterSession {
            address,
            elected,
            must_report_election,
            connection: SessionLinkState::Down { due: now },
            joined: false,
            protocol: Protocol::OWN,
            close_expected: must_report_election,
            request_task_first: false,
            pushed: VecDeque::new(),
            needs_refresh: false,
            last_received: now,
            disconnected_since: None,
            drops: 0,
            refusals: 0,
            pushes: false,
            sends_no_task: false,
            is_silent: false,
            registered_on: None,
            unanswered: 0,
            alive_sent_at: None,
            rtt: None,
            watched: false,
            answers_heartbeats: None,
            dialect: None,
        }
    }

    /// The link, whether open or still connecting.
    pub(super) fn link(&self) -> Option<LinkId> {
        match self.connection {
            SessionLinkState::Down { .. } => None,
            SessionLinkState::Connecting { link, .. } | SessionLinkState::Up { link, .. } => Some(link),
        }
    }

    /// The timeout for an answer to ALIVE: [`ANSWER_TIMEOUT`], or more if the round-trip time is long. It doubles after
    /// each link without an answer, so that a slow master is not flooded with connections, up to
    /// [`super::session::ANSWER_TIMEOUT`].
    pub(super) fn answer_timeout(&self) -> Duration {
        Backoff::new(self.base_timeout(), super::session::ANSWER_TIMEOUT).delay(self.unanswered)
    }

    /// The answer timeout without backoff, derived from the round-trip time.
    pub(super) fn base_timeout(&self) -> Duration {
        self.rtt.map_or(ANSWER_TIMEOUT, |rtt| (rtt * 4).clamp(ANSWER_TIMEOUT, super::session::ANSWER_TIMEOUT))
    }

    /// Resets the backoff and updates the round-trip time when an ALIVE is answered.
    pub(super) fn on_alive_answered(&mut self, now: Time) {
        self.unanswered = 0;
        if let Some(alive_sent_at) = self.alive_sent_at.take() {
            let rtt = now.since(alive_sent_at);
            self.rtt = Some(self.rtt.map_or(rtt, |before| rtt.min((before * 2).max(ANSWER_TIMEOUT / 4))));
        }
    }
}
