//! The fake masters with which the conformance checker tests a student's worker: the worker's home master and, during a
//! loan, its borrower.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use serde_json::json;

use super::dialect::{MessageStyle, ack, answer_routine, field, kind, note_deviations, text};
use super::*;
use crate::socket::{JsonUdpSocket, POLL_INTERVAL};

/// The indices of the two fake masters.
pub(super) const HOME: usize = 0;
pub(super) const BORROWER: usize = 1;

#[derive(Default)]
pub(super) struct FakeMasters {
    pub(super) masters: [RefCell<Option<JsonListener>>; 2],
    /// A message that was put back, to be returned by the next read.
    pub(super) unread: RefCell<Option<(usize, JsonLink, Value)>>,
    /// The latest request for work at each master, while its connection is open.
    pub(super) requests: [RefCell<Option<(JsonLink, Value)>>; 2],
    /// Whether the fake masters ignore all messages, including heartbeats.
    mute: Arc<AtomicBool>,
    udp: Option<JsonUdpSocket>,
    /// The replies to send to a discovery request. Each has a master name, and the index of the fake master whose port
    /// it announces, if any.
    pub(super) replies: Cell<&'static [(&'static str, Option<usize>)]>,
    pub(super) discovery_requests: Cell<u32>,
    pub(super) elected: Cell<bool>,
    /// The address on which the worker listens for commands.
    pub(super) port: Cell<Option<SocketAddr>>,
    /// Whether the worker requests work only once, and then waits for the master to push tasks.
    pub(super) passive: Cell<bool>,
    /// Whether the last message to the worker was an ACK, and whether it has ever mistaken an ACK for a task.
    is_confirmed: Cell<bool>,
    takes_ack_for_task: Cell<bool>,
    /// Whether the worker expects an ACK for ALIVE, and then asks for a task with REQUEST.
    pub(super) pulls: Cell<bool>,
    /// The worker's latest heartbeat.
    pub(super) heartbeat: RefCell<Option<Value>>,
    /// How often the worker has asked for work, and whether it has ever reported a result.
    pub(super) request_count: Cell<u32>,
    pub(super) has_worked: Cell<bool>,
    /// Whether the worker named a master (`server_uuid`) even in its first request to its home master. If so, that key
    /// does not show that the worker is borrowed.
    pub(super) always_names_master: Cell<bool>,
}

pub(super) const ONE_MASTER: &[(&str, Option<usize>)] = &[("MASTER_1", Some(HOME))];

pub(super) fn fake_masters(run: &CheckRun) -> CaseOutcome<Rc<FakeMasters>> {
    run.fixture(|| {
        let at = run.options.discovery.map(|port| SocketAddr::new(run.options.target.ip(), port));
        let udp =
            at.map(|at| JsonUdpSocket::bind(at, &run.log).map_err(|error| cannot_listen(at, &error))).transpose()?;
        let fakes = FakeMasters { udp, replies: Cell::new(ONE_MASTER), ..FakeMasters::default() };
        fakes.open(run, HOME, Some(run.options.target)).map(|()| fakes)
    })
}

impl FakeMasters {
    /// Starts a fake master, replacing the previous one at that index.
    pub(super) fn open(&self, run: &CheckRun, master: usize, at: Option<SocketAddr>) -> CaseOutcome {
        let mute = self.mute.clone();
        let server = run.listen(at, move |link, message| {
            if !mute.load(SeqCst) {
                answer_routine(link, message);
            }
            false
        })?;
        self.masters[master].replace(Some(server));
        self.requests[master].take();
        self.unread.borrow_mut().take_if(|unread| unread.0 == master);
        Ok(())
    }

    pub(super) fn address(&self, run: &CheckRun, master: usize) -> SocketAddr {
        run.reachable(self.masters[master].borrow().as_ref().map_or(run.options.target, |server| server.address))
    }

    /// Waits for the worker's first message, and returns whether it uses protocol generation 2026/2.
    pub(super) fn speaks_2026_2(&self, run: &CheckRun) -> CaseOutcome<bool> {
        let absent = || match run.options.discovery.filter(|_| self.discovery_requests.get() == 0) {
            Some(port) => failed("no-discovery").with(port),
            None => failed("no-worker").with(run.options.target),
        };
        // Wait twice as long, because the user has to start the worker.
        let (master, link, first) = poll_until(run.options.wait * 2, || self.next(run))?.ok_or_else(absent)?;
        run.ip.set(link.local().ip());
        if MessageStyle::of(&first) == MessageStyle::Lower {
            run.style.set(run.style.get().lower());
        }
        self.unread.replace(Some((master, link, first.clone())));
        run.unsupported_dialect.set(course::unsupported_dialect(&first));
        Ok(detect::is_2026_2_envelope(&first))
    }

    fn answer_discovery(&self, run: &CheckRun) {
        let Some((udp, (search, from))) = self.udp.as_ref().and_then(|udp| Some((udp, udp.receive(POLL_INTERVAL)?)))
        else {
            return;
        };
        note_deviations(run, &search);
        self.discovery_requests.set(self.discovery_requests.get() + 1);
        for (name, master) in self.replies.get() {
            // Use a different name in each case, because a worker may avoid a master that died in an earlier one.
            let name = format!("{name}{}", run.uuid_counter.get().0.replace("S21-", "_"));
            let mut reply = json!({"TYPE": "DISCOVERY_REPLY", "MASTER_NAME": name, "MASTER_IP": udp.ip_towards(from), "STATUS": "AVAILABLE"});
            if let Some(master) = master {
                reply["MASTER_PORT"] = self.address(run, *master).port().into();
            }
            if text(&search, "task") == "find_master" {
                reply["TASK"] = "MASTER_FOUND".into();
                reply["SERVER_UUID"] = field(&search, "server_uuid").clone();
            }
            udp.send(&reply, from);
        }
    }

    /// Polls both fake masters for the next message, waiting only briefly.
    pub(super) fn next(&self, run: &CheckRun) -> CaseOutcome<Option<(usize, JsonLink, Value)>> {
        if let Some(unread) = self.unread.take() {
            return Ok(Some(unread));
        }
        self.answer_discovery(run);
        let received = |master: usize| Some((master, self.masters[master].borrow().as_ref()?.next(POLL_INTERVAL)?));
        let Some((master, (link, received))) = received(BORROWER).or_else(|| received(HOME)) else { return Ok(None) };
        if received == ReceivedLine::Closed {
            self.requests[master].borrow_mut().take_if(|(open, _)| open.channel == link.channel);
            return Ok(None);
        }
        let message = expect_object(received)?;
        if let Ok(port) = text(&message, "worker_port port").parse() {
            self.port.set(Some(SocketAddr::new(link.remote().ip(), port)));
        }
        match kind(&message) {
            "alive" if self.pulls.get() && field(&message, "task").is_null() => {
                link.send(&ack(&message));
                return Ok(None);
            }
            "alive" => {
                if self.request_count.replace(self.request_count.get().saturating_add(1)) == 0 {
                    self.always_names_master.set(!text(&message, "server_uuid").is_empty());
                }
                self.requests[master].replace(Some((link.clone(), message.clone())));
            }
            "result" => self.has_worked.set(true),
            "heartbeat" => drop(self.heartbeat.replace(Some(message.clone()))),
            "elected" => self.elected.set(true),
            _ => {}
        }
        Ok(Some((master, link, message)))
    }

    /// Sends ACK or NO_TASK. A worker that waits for pushed tasks gets no NO_TASK, and no ACK either if it mistakes
    /// that for a task.
    pub(super) fn reply(&self, run: &CheckRun, link: &JsonLink, message: Value) {
        self.is_confirmed.set(kind(&message) == "ack");
        if !self.passive.get() || self.is_confirmed.get() && !self.takes_ack_for_task.get() {
            link.send(&run.style.get().write(message));
        }
    }

    /// Waits for `master` to receive a message of one of the given kinds. Other requests for work are answered with
    /// NO_TASK.
    pub(super) fn wait_for(
        &self,
        run: &CheckRun,
        master: usize,
        kinds: &[&str],
        limit: Duration,
    ) -> CaseOutcome<Option<(JsonLink, Value)>> {
        poll_until(limit, || {
            let Some((at, link, message)) = self.next(run)? else { return Ok(None) };
            match kind(&message) {
                kind if at == master && kinds.contains(&kind) => {
                    note_deviations(run, &message);
                    return Ok(Some((link, message)));
                }
                "alive" | "register" => self.reply(run, &link, json!({"TASK": "NO_TASK"})),
                "result" => {
                    self.takes_ack_for_task.set(self.takes_ack_for_task.get() || self.is_confirmed.get());
                    run.note(differs("stray-result"));
                }
                "" => run.note(differs("wrong-answer").with(message)),
                _ => {}
            }
            Ok(None)
        })
    }

    /// Closes the fake borrower, and answers everything that the worker has sent so far, so that a rerun of a case
    /// starts with a fresh request.
    pub(super) fn clear(&self, run: &CheckRun) -> CaseOutcome {
        self.masters[BORROWER].take();
        self.unread.borrow_mut().take_if(|unread| unread.0 == BORROWER);
        self.wait_for(run, HOME, &[], 2 * SHORT_DELAY).map(drop)
    }

    /// Whether the worker arrives at this master within `limit`. Its message stays unread.
    pub(super) fn arrives_at(&self, run: &CheckRun, master: usize, limit: Duration) -> CaseOutcome<bool> {
        let found = self.wait_for(run, master, &["alive", "register"], limit)?;
        Ok(found.map(|(link, message)| self.unread.replace(Some((master, link, message)))).is_some())
    }

    /// Whether the worker keeps `link`, the connection of its latest request to its home master, open for now. It may
    /// still close it later, on a timeout.
    pub(super) fn keeps_connection(&self, run: &CheckRun, link: &JsonLink) -> CaseOutcome<bool> {
        let is_open = || self.requests[HOME].borrow().as_ref().is_some_and(|(open, _)| open.channel == link.channel);
        poll_until(6 * SHORT_DELAY, || Ok((self.arrives_at(run, HOME, Duration::ZERO)? || !is_open()).then_some(())))?;
        Ok(is_open())
    }

    /// Stops answering, and checks that the worker eventually disconnects or asks again.
    pub(super) fn check_silent_master(&self, run: &CheckRun) -> CaseOutcome {
        let (link, _) = self.next_work_request(run, HOME)?;
        require(!self.passive.get(), differs("asks-once"))?;
        self.mute.store(true, SeqCst);
        let reacted = poll_until(run.options.wait + SPEC_TIMEOUT, || {
            Ok((self.arrives_at(run, HOME, Duration::ZERO)? || self.requests[HOME].borrow().is_none()).then_some(()))
        });
        self.mute.store(false, SeqCst);
        reacted?.ok_or(differs("waits-for-ever")).inspect_err(|_| self.reply(run, &link, json!({"TASK": "NO_TASK"})))
    }

    /// Waits for the worker's next request for work. Returns the connection and the request.
    pub(super) fn next_work_request(&self, run: &CheckRun, master: usize) -> CaseOutcome<(JsonLink, Value)> {
        let waits = self.passive.get() && self.requests[master].borrow().is_some();
        let kinds = ["alive", "register"];
        let request = self.wait_for(run, master, &kinds, if waits { SHORT_DELAY } else { run.options.wait })?;
        self.is_confirmed.set(false);
        if let Some(request) = request {
            return Ok(request);
        }
        // Only abort the check if the worker is missing at its home master. If it is only missing at the borrower, the
        // next case may still find it at home.
        let absent = || {
            if master == HOME { run.block_later_cases(not_reached("no-request")) } else { not_reached("no-request") }
        };
        let request = self.requests[master].borrow().clone().ok_or_else(absent)?;
        self.passive.set(true);
        run.note(differs("asks-once"));
        Ok(request)
    }
}
