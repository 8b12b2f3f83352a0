//! Requests, runs and reports the tasks of a third-party master, one at a time. [`super::session`] shows the stages.

use std::time::Duration;

use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Json};

use super::WorkerNotice;
use super::jobs::HeldAttempt;
use super::phases::WorkerMachine;
use super::session::{ANSWER_TIMEOUT, SessionStage};

/// How long to wait after sending a STATUS before starting the next task, if the master has already pushed it. Such
/// masters often send no ACK, and without a delay they could receive two STATUS lines in one read.
const PUSHED_TASK_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of pushed tasks queued behind the running one. More than one is rare.
const MAX_PUSHED: usize = 64;

/// Messages from a third-party master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ThirdPartyMessage {
    Query(Json),
    NoTask,
    Ack,
    KeepAlive,
    Refused,
}

impl WorkerMachine {
    /// Sends TASK REQUEST. `first` is true if it is the first message on the link.
    pub(super) fn request_task(&mut self, link: LinkId, first: bool, now: Time) {
        self.send(link, Body::TaskRequest { worker: Some(self.server_id.clone()) });
        self.set_stage(SessionStage::Requested { until: now + ANSWER_TIMEOUT, first });
    }

    /// Sends the STATUS of the finished task.
    pub(super) fn report_task(&mut self, link: LinkId, now: Time) {
        let Some(HeldAttempt::Done(status)) = self.jobs.task() else { return };
        let status = status.clone();
        self.send(link, status.body());
        let more = self.piggybacks() || self.session_mut().is_some_and(|session| !session.pushed.is_empty());
        self.set_stage(SessionStage::Reported { until: now + if more { PUSHED_TASK_DELAY } else { ANSWER_TIMEOUT } });
    }

    /// Reports a third-party master's finished task, reconnecting first if the link has closed.
    pub(super) fn on_task_done(&mut self, now: Time) {
        if !self.is_third_party_owner() {
            return;
        }
        if let Some((link, SessionStage::Working)) = self.session_link() {
            self.report_task(link, now);
        } else if let Some((_, SessionStage::Course { .. })) = self.session_link() {
            self.course_task_done(now);
        } else if self
            .session_mut()
            .is_some_and(|session| session.joined && session.disconnected_since.is_none() && session.link().is_none())
        {
            self.reconnect_at(now);
        }
    }

    /// Handles a message from a third-party master.
    pub(super) fn on_third_party_message(&mut self, link: LinkId, incoming: ThirdPartyMessage, now: Time) {
        let Some((_, mut stage)) = self.session_link() else { return };
        match (stage, &incoming) {
            (SessionStage::Native { .. }, ThirdPartyMessage::Query(_) | ThirdPartyMessage::NoTask) => {
                return self.out.log(
                    LogLevel::Debug,
                    "a classroom message (QUERY or NO_TASK) is ignored: this master uses mutirão's protocol".to_owned(),
                );
            }
            (SessionStage::Native { .. }, _) => return,
            (SessionStage::Registering { .. }, ThirdPartyMessage::Ack | ThirdPartyMessage::Refused) => {
                return self.on_registered(link, now);
            }
            // A master that pushes tasks keeps the connection open, and will answer the registration soon.
            (SessionStage::Registering { .. }, ThirdPartyMessage::KeepAlive) => return,
            // Treat QUERY or NO_TASK like an answer to ALIVE.
            (SessionStage::Registering { until }, ThirdPartyMessage::Query(_) | ThirdPartyMessage::NoTask) => {
                self.ownership.mark_registered();
                stage = SessionStage::AliveSent { until };
                self.set_stage(stage);
            }
            // KEEPALIVE is not an answer to the election.
            (SessionStage::Electing { .. }, ThirdPartyMessage::KeepAlive) => return,
            // Any other message except a task counts as the answer to the election.
            (
                SessionStage::Electing { .. },
                ThirdPartyMessage::NoTask | ThirdPartyMessage::Ack | ThirdPartyMessage::Refused,
            ) => return self.begin_cycle(link, now),
            _ => {}
        }
        self.join_third_party();
        // Many masters close each link after one answer. Those links do not count as dropped.
        if let (ThirdPartyMessage::Query(_) | ThirdPartyMessage::NoTask | ThirdPartyMessage::Ack, Some(session)) =
            (&incoming, self.session_mut())
        {
            session.drops = 0;
            session.sends_no_task |= incoming == ThirdPartyMessage::NoTask;
        }
        if let (ThirdPartyMessage::NoTask, Some(usage)) = (&incoming, self.ownership.usage()) {
            usage.found_no_task();
        }
        if let ThirdPartyMessage::Query(_) = incoming {
            self.on_task_received(now);
            if matches!(stage, SessionStage::Idle { .. } | SessionStage::Listening { .. } | SessionStage::Working) {
                self.mark_master_pushes();
            }
        }
        match (stage, incoming) {
            (_, ThirdPartyMessage::Query(_)) if self.refuses_jobs() => {
                self.out.log(LogLevel::Info, "ignored a task (QUERY): this worker is about to stop or move".to_owned());
            }
            (_, ThirdPartyMessage::Query(user)) if matches!(self.jobs.task(), Some(HeldAttempt::Running(_))) => {
                self.queue_pushed_task(user);
                self.set_stage(SessionStage::Working);
            }
            (_, ThirdPartyMessage::Query(user)) => {
                if matches!(self.jobs.task(), Some(HeldAttempt::Done(_)))
                    && !matches!(stage, SessionStage::Reported { .. })
                {
                    return self.report_task(link, now);
                }
                self.queue_pushed_task(user);
                self.start_next_pushed_task();
            }
            (SessionStage::Reported { .. }, ThirdPartyMessage::Ack | ThirdPartyMessage::Refused) => {
                self.continue_after_report(false, link, now)
            }
            (SessionStage::Reported { .. }, ThirdPartyMessage::NoTask) => self.continue_after_report(true, link, now),
            (SessionStage::AliveSent { .. }, ThirdPartyMessage::Ack) => self.request_task(link, false, now),
            (
                SessionStage::AliveSent { .. } | SessionStage::Requested { .. } | SessionStage::Listening { .. },
                ThirdPartyMessage::NoTask | ThirdPartyMessage::KeepAlive,
            ) => {
                self.wait_idle(now);
            }
            (SessionStage::Requested { .. }, ThirdPartyMessage::Refused) => self.wait_idle(now),
            // A late or unrequested message.
            _ => {}
        }
    }

    fn queue_pushed_task(&mut self, user: Json) {
        let Some(session) = self.session_mut() else { return };
        if session.pushed.len() < MAX_PUSHED {
            session.pushed.push_back(user);
        } else {
            self.out.log(LogLevel::Warn, format!("a task (QUERY) is ignored: {MAX_PUSHED} tasks are already waiting"));
        }
    }

    /// Discards the reported task and starts the next pushed one. Returns false if there is none.
    fn start_next_pushed_task(&mut self) -> bool {
        self.jobs.task_reported();
        if self.refuses_jobs() {
            return false;
        }
        let Some(user) = self.session_mut().and_then(|session| session.pushed.pop_front()) else { return false };
        let run = self.jobs.accept_task(&user);
        self.out.notice(WorkerNotice::Start(Box::new(run)));
        self.set_stage(SessionStage::Working);
        true
    }

    /// Continues after a report, with the next pushed task or else with ALIVE. If the master answered `no_task`, the
    /// worker waits before sending ALIVE.
    pub(super) fn continue_after_report(&mut self, no_task: bool, link: LinkId, now: Time) {
        match (self.start_next_pushed_task(), no_task) {
            (true, _) => {}
            (false, true) => self.wait_idle(now),
            // A worker that is draining or about to move does not ask for more work.
            (false, false) if self.refuses_jobs() => self.set_stage(SessionStage::Listening { until: Time::FAR }),
            (false, false) => self.poll_with_alive(link, now),
        }
    }

    pub(super) fn wait_idle(&mut self, now: Time) {
        let until = now + self.rng.jittered(self.interval);
        self.set_stage(SessionStage::Idle { until });
    }
}
