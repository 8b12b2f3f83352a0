//! The checker as the masters of one checked worker: its owner and, during a loan, its borrower.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use serde_json::json;

use super::dialect::{Style, ack, compare, field, kind, routine, text};
use super::*;
use crate::socket::{TICK, Udp};

/// Indices of the two masters.
pub(super) const HOME: usize = 0;
pub(super) const AWAY: usize = 1;

#[derive(Default)]
pub(super) struct Stage {
    pub(super) masters: [RefCell<Option<Server>>; 2],
    /// A message that the next wait sees first.
    pub(super) unread: RefCell<Option<(usize, Link, Value)>>,
    /// The latest request for work at each master, while its connection is open.
    pub(super) requests: [RefCell<Option<(Link, Value)>>; 2],
    /// Whether even heartbeats go unanswered.
    mute: Arc<AtomicBool>,
    udp: Option<Udp>,
    /// The replies to a search: a name, and the master whose port it has.
    pub(super) replies: Cell<&'static [(&'static str, Option<usize>)]>,
    pub(super) searches: Cell<u32>,
    pub(super) elected: Cell<bool>,
    /// Where the worker listens for orders.
    pub(super) port: Cell<Option<SocketAddr>>,
    /// Whether the worker asks only once, and then waits for what is pushed.
    pub(super) passive: Cell<bool>,
    /// Whether an ACK is the last that the worker has heard, and whether it has ever reported a result for one.
    is_confirmed: Cell<bool>,
    takes_ack_for_task: Cell<bool>,
    /// Whether the worker wants an ACK for ALIVE, and then sends REQUEST.
    pub(super) pulls: Cell<bool>,
    /// The worker's latest heartbeat.
    pub(super) heartbeat: RefCell<Option<Value>>,
    /// How often the worker has asked for work, and whether it has ever reported a result.
    pub(super) asked: Cell<u32>,
    pub(super) has_worked: Cell<bool>,
    /// Whether its first request, which it made at home, has named a master.
    pub(super) always_names_master: Cell<bool>,
}

pub(super) const ONE_MASTER: &[(&str, Option<usize>)] = &[("MASTER_1", Some(HOME))];

pub(super) fn stage(run: &Run) -> Outcome<Rc<Stage>> {
    run.keep(|| {
        let at = run.options.discovery.map(|port| SocketAddr::new(run.options.target.ip(), port));
        let udp = at.map(|at| Udp::bind(at, &run.log).map_err(|error| cannot_listen(at, &error))).transpose()?;
        let stage = Stage { udp, replies: Cell::new(ONE_MASTER), ..Stage::default() };
        stage.open(run, HOME, Some(run.options.target)).map(|()| stage)
    })
}

impl Stage {
    /// Starts a master. The one that had its place dies.
    pub(super) fn open(&self, run: &Run, master: usize, at: Option<SocketAddr>) -> Outcome {
        let mute = self.mute.clone();
        let server = run.listen(at, move |link, message| {
            if !mute.load(SeqCst) {
                routine(link, message);
            }
            false
        })?;
        self.masters[master].replace(Some(server));
        self.requests[master].take();
        self.unread.borrow_mut().take_if(|unread| unread.0 == master);
        Ok(())
    }

    pub(super) fn address(&self, run: &Run, master: usize) -> SocketAddr {
        run.reachable(self.masters[master].borrow().as_ref().map_or(run.options.target, |server| server.address))
    }

    /// Waits for the worker's first line, and tells whether it is of 2026/2.
    pub(super) fn opens_strictly(&self, run: &Run) -> Outcome<bool> {
        let absent = || match run.options.discovery.filter(|_| self.searches.get() == 0) {
            Some(port) => failed("no-discovery").with(port),
            None => failed("no-worker").with(run.options.target),
        };
        // Somebody has to start it.
        let (master, link, first) = within(run.options.wait * 2, || self.next(run))?.ok_or_else(absent)?;
        run.ip.set(link.local().ip());
        if Style::of(&first) == Style::Lower {
            run.style.set(run.style.get().lower());
        }
        self.unread.replace(Some((master, link, first.clone())));
        run.small_dialect.set(course::small_dialect(&first));
        Ok(detect::is_strict(&first))
    }

    fn answer_search(&self, run: &Run) {
        let Some((udp, (search, from))) = self.udp.as_ref().and_then(|udp| Some((udp, udp.receive(TICK)?))) else {
            return;
        };
        compare(run, &search);
        self.searches.set(self.searches.get() + 1);
        for (name, master) in self.replies.get() {
            // A worker may avoid the name of a master that has died in an earlier case.
            let name = format!("{name}{}", run.drawn.get().0.replace("S21-", "_"));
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

    /// The next message at either master, if one comes at once.
    pub(super) fn next(&self, run: &Run) -> Outcome<Option<(usize, Link, Value)>> {
        if let Some(unread) = self.unread.take() {
            return Ok(Some(unread));
        }
        self.answer_search(run);
        let heard = |master: usize| Some((master, self.masters[master].borrow().as_ref()?.next(TICK)?));
        let Some((master, (link, heard))) = heard(AWAY).or_else(|| heard(HOME)) else { return Ok(None) };
        if heard == Heard::Closed {
            self.requests[master].borrow_mut().take_if(|(open, _)| open.channel == link.channel);
            return Ok(None);
        }
        let message = object(heard)?;
        if let Ok(port) = text(&message, "worker_port port").parse() {
            self.port.set(Some(SocketAddr::new(link.remote().ip(), port)));
        }
        match kind(&message) {
            "alive" if self.pulls.get() && field(&message, "task").is_null() => {
                link.send(&ack(&message));
                return Ok(None);
            }
            "alive" => {
                if self.asked.replace(self.asked.get().saturating_add(1)) == 0 {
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

    /// Sends ACK or NO_TASK. A passive worker gets only the ACK, and not even that if it would take it for a task.
    pub(super) fn reply(&self, run: &Run, link: &Link, message: Value) {
        self.is_confirmed.set(kind(&message) == "ack");
        if !self.passive.get() || self.is_confirmed.get() && !self.takes_ack_for_task.get() {
            link.send(&run.style.get().write(message));
        }
    }

    /// Waits for one of these kinds at a master. Meanwhile both masters have no tasks.
    pub(super) fn until(
        &self,
        run: &Run,
        master: usize,
        kinds: &[&str],
        limit: Duration,
    ) -> Outcome<Option<(Link, Value)>> {
        within(limit, || {
            let Some((at, link, message)) = self.next(run)? else { return Ok(None) };
            match kind(&message) {
                kind if at == master && kinds.contains(&kind) => {
                    compare(run, &message);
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

    /// Answers what the worker has said so far, so that a repeated case begins with a request that is still open.
    pub(super) fn clear(&self, run: &Run) -> Outcome {
        self.masters[AWAY].take();
        self.unread.borrow_mut().take_if(|unread| unread.0 == AWAY);
        self.until(run, HOME, &[], 2 * MOMENT).map(drop)
    }

    /// Whether the worker turns up at a master. Its message stays unread.
    pub(super) fn comes(&self, run: &Run, master: usize, limit: Duration) -> Outcome<bool> {
        let found = self.until(run, master, &["alive", "register"], limit)?;
        Ok(found.map(|(link, message)| self.unread.replace(Some((master, link, message)))).is_some())
    }

    /// Whether the connection of the latest request at home lasts. A worker that later tires of waiting may end it.
    pub(super) fn keeps(&self, run: &Run, link: &Link) -> Outcome<bool> {
        let is_open = || self.requests[HOME].borrow().as_ref().is_some_and(|(open, _)| open.channel == link.channel);
        within(6 * MOMENT, || Ok((self.comes(run, HOME, Duration::ZERO)? || !is_open()).then_some(())))?;
        Ok(is_open())
    }

    /// Answers nothing, until the worker closes its connection or asks again.
    pub(super) fn falls_silent(&self, run: &Run) -> Outcome {
        let (link, _) = self.turn(run, HOME)?;
        require(!self.passive.get(), differs("asks-once"))?;
        self.mute.store(true, SeqCst);
        let reacted = within(run.options.wait + PLAN_TIMEOUT, || {
            Ok((self.comes(run, HOME, Duration::ZERO)? || self.requests[HOME].borrow().is_none()).then_some(()))
        });
        self.mute.store(false, SeqCst);
        reacted?.ok_or(differs("waits-for-ever")).inspect_err(|_| self.reply(run, &link, json!({"TASK": "NO_TASK"})))
    }

    /// A connection on which the worker waits for work, and its request.
    pub(super) fn turn(&self, run: &Run, master: usize) -> Outcome<(Link, Value)> {
        let waits = self.passive.get() && self.requests[master].borrow().is_some();
        let kinds = ["alive", "register"];
        let request = self.until(run, master, &kinds, if waits { MOMENT } else { run.options.wait })?;
        self.is_confirmed.set(false);
        if let Some(request) = request {
            return Ok(request);
        }
        // A worker that has left the borrower may be at home, where the next case finds it.
        let absent = || if master == HOME { run.give_up(not_reached("no-request")) } else { not_reached("no-request") };
        let request = self.requests[master].borrow().clone().ok_or_else(absent)?;
        self.passive.set(true);
        run.note(differs("asks-once"));
        Ok(request)
    }
}
