//! The checker as a worker or client of the checked master. It sorts what arrives by kind, and so follows every
//! dialect.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::crew::{self, VISITOR};
use super::dialect::{NAME, ack, compare, destination, field, kind};
use super::{MOMENT, Outcome, Run, differs, failed, not_reached, object, peer, within};
use crate::socket::{Heard, Link, Server, TICK};

/// A queue that is longer than this is not emptied.
pub(super) const MAX_TASKS: usize = 2000;
/// The checker's workers listen above the ports that Linux gives to outgoing connections.
const FIRST_PORT: u16 = 61_000;

/// What a worker or client keeps from case to case.
pub(super) struct Seat {
    /// 0 for a client, and for a worker that has died.
    pub(super) number: u8,
    pub(super) id: String,
    pub(super) link: Link,
    /// Its earlier connections that are still open, since the master may write to any of them.
    former: Vec<Link>,
    /// A worker's own port, for masters that dial it.
    pub(super) port: Option<Server>,
    /// Messages that nobody has asked for yet.
    pub(super) inbox: Vec<Value>,
    /// Whether the master has called at `port`.
    dialled: bool,
    used: bool,
    /// The order that has ended the loan of a borrowed worker.
    pub(super) release: Option<Value>,
    /// Whether a task has followed that order.
    pub(super) has_late_task: bool,
}

impl Seat {
    fn on(link: Link) -> Seat {
        Seat {
            number: 0,
            id: NAME.into(),
            link,
            former: Vec::new(),
            port: None,
            inbox: Vec::new(),
            dialled: false,
            used: false,
            release: None,
            has_late_task: false,
        }
    }
}

/// A worker or client that a case is using. When this is dropped, a worker returns to the [`crew`] for later cases.
pub(super) struct Caller<'a> {
    run: &'a Run,
    pub(super) seat: Seat,
    /// Whether its connection is that of an earlier case, and has not been used since.
    is_resumed: bool,
    /// Whether that connection has ended meanwhile.
    is_closed: bool,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        if self.seat.number == 0 {
            return;
        }
        if !self.seat.used {
            // Even a master that closes after each answer may wait for a first line, and serve nobody meanwhile.
            self.seat.link.close();
        }
        if crew::may_rest(self.run) {
            let empty = Seat::on(self.seat.link.clone());
            self.run.crew.rest(std::mem::replace(&mut self.seat, empty));
        } else {
            self.hang_up();
        }
    }
}

/// Opens the port of the worker with this number.
///
/// Many masters never forget a worker or its port, and would lend a former one. So a local worker has the same port in
/// every check of a master, and its id follows from the port. A borrowed one is always new.
pub(super) fn identity(run: &Run, number: u8) -> Outcome<(String, Server)> {
    let listen = |port: u16| {
        run.listen(Some((run.ip.get(), port).into()), |link, order| {
            link.send(&ack(order));
            false
        })
    };
    if number >= VISITOR {
        return Ok((run.uuid(), listen(0)?));
    }
    let port = listen(FIRST_PORT + run.options.target.port() % 1000 * 4 + u16::from(number)).or_else(|_| listen(0))?;
    Ok((format!("c4ec000{number}-0000-4000-8000-{:012}", port.address.port()), port))
}

impl<'a> Caller<'a> {
    pub(super) fn seated(run: &'a Run, seat: Seat) -> Caller<'a> {
        Caller { run, seat, is_resumed: false, is_closed: false }
    }

    pub(super) fn client(run: &'a Run, link: Link) -> Caller<'a> {
        Caller::seated(run, Seat::on(link))
    }

    /// The worker with this number, as an earlier case has left it, or else a new one.
    pub(super) fn worker(run: &'a Run, number: u8) -> Outcome<Caller<'a>> {
        match Caller::resume(run, number) {
            Some(worker) => Ok(worker),
            None => Caller::named(run, number, identity(run, number)?),
        }
    }

    /// A new worker with this [`identity`].
    pub(super) fn named(run: &'a Run, number: u8, (id, port): (String, Server)) -> Outcome<Caller<'a>> {
        // This can be tried only while no worker is connected.
        crew::may_rest(run);
        let link = run.connect_to(run.options.for_workers())?;
        Ok(Caller::seated(run, Seat { number, id, port: Some(port), ..Seat::on(link) }))
    }

    /// Takes the worker with this number if no case is using it, and reads the lines that it has received meanwhile.
    pub(super) fn resume(run: &'a Run, number: u8) -> Option<Caller<'a>> {
        let seat = run.crew.wake(number)?;
        let mut worker = Caller { run, seat, is_resumed: true, is_closed: false };
        for _ in 0..MAX_TASKS {
            match worker.seat.link.receive(Duration::ZERO) {
                Heard::Object(message) => drop(worker.sort(message)),
                heard => {
                    worker.is_closed = heard == Heard::Closed;
                    break;
                }
            }
        }
        Some(worker)
    }

    pub(super) fn is_borrowed(&self) -> bool {
        self.seat.number >= VISITOR
    }

    /// Whether a local worker gets a task or NO_TASK.
    pub(super) fn is_served(run: &Run) -> bool {
        let answer = Caller::worker(run, 1).and_then(|mut worker| {
            // A task that was pushed earlier says nothing about the present.
            if let Ok(task) = worker.hear(&["task"], Duration::ZERO) {
                let _ = worker.finish(&task, "OK");
            }
            let answer = worker.poll()?;
            // The confirmation has cases of its own.
            let _ = (kind(&answer) == "task").then(|| worker.finish(&answer, "OK"));
            Ok(answer)
        });
        answer.is_ok_and(|answer| answer.is_object())
    }

    /// Ends all its connections. The master may go on listing them.
    pub(super) fn hang_up(&mut self) {
        let dead_links = &self.run.crew.dead_links;
        dead_links.set(dead_links.get() + self.seat.former.len() + usize::from(self.seat.used));
        self.seat.former.drain(..).for_each(|link| link.close());
        self.seat.link.close();
        self.seat.used = false;
    }

    /// Ends its connections and its port, so that no later case gets it.
    pub(super) fn die(mut self) {
        self.hang_up();
        self.seat.number = 0;
    }

    /// Replaces a connection that has ended.
    pub(super) fn reconnect(&mut self) -> Outcome {
        self.seat.link.close();
        self.connect_again()
    }

    /// Goes on with a new connection. The old one stays open if the master can serve both.
    pub(super) fn renew(&mut self) -> Outcome {
        if !self.seat.used || self.is_closed || !crew::may_rest(self.run) {
            return self.reconnect();
        }
        self.seat.former.push(self.seat.link.clone());
        self.connect_again()
    }

    fn connect_again(&mut self) -> Outcome {
        self.seat.link = self.run.connect_to(self.seat.link.channel.address)?;
        self.seat.used = false;
        self.is_resumed = false;
        self.is_closed = false;
        Ok(())
    }

    /// Keeps or answers a message that nobody waits for. Returns the message if no dialect sends it unasked.
    fn sort(&mut self, message: Value) -> Option<Value> {
        match kind(&message) {
            "keepalive" => self.seat.link.send(&json!({"STATUS": "PONG", "WORKER_UUID": self.seat.id})),
            "task" | "redirect" | "release" if self.seat.inbox.len() < MAX_TASKS => self.seat.inbox.push(message),
            "idle" | "ack" => {}
            _ => return Some(message),
        }
        None
    }

    /// Takes what has come to its port or on an earlier connection.
    fn look_around(&mut self) {
        let seat = &mut self.seat;
        if let Some((_, Heard::Object(order))) = seat.port.as_ref().and_then(|port| port.next(Duration::ZERO)) {
            seat.inbox.push(order);
            seat.dialled = true;
        }
        seat.former.retain(|link| match link.receive(Duration::ZERO) {
            Heard::Object(message) if matches!(kind(&message), "task" | "redirect" | "release") => {
                seat.inbox.push(message);
                true
            }
            heard => heard != Heard::Closed,
        });
    }

    /// The next message of one of these kinds.
    pub(super) fn hear(&mut self, kinds: &[&str], limit: Duration) -> Outcome<Value> {
        let mut missing = failed("no-answer");
        let found = within(limit, || {
            self.look_around();
            if let Some(at) = self.seat.inbox.iter().position(|message| kinds.contains(&kind(message))) {
                return Ok(Some(self.seat.inbox.remove(at)));
            }
            let message = match self.seat.link.receive(TICK) {
                Heard::Silence => return Ok(None),
                Heard::Closed if missing.key != "no-answer" => return Err(missing.clone()),
                heard => object(heard)?,
            };
            if kinds.contains(&kind(&message)) {
                return Ok(Some(message));
            }
            if let Some(stray) = self.sort(message) {
                missing = failed("wrong-answer").with(stray);
            }
            Ok(None)
        })?;
        let message = found.ok_or(missing)?;
        // S3-CT06 judges a release, whichever case hears it.
        if kind(&message) != "release" {
            compare(self.run, &message);
        }
        Ok(message)
    }

    /// Sends a message and waits for its answer. Tries a new connection if the master takes one message on each.
    pub(super) fn ask(&mut self, message: Value, kinds: &[&str]) -> Outcome<Value> {
        if self.is_closed {
            self.reconnect()?;
        }
        let was_resumed = std::mem::take(&mut self.is_resumed);
        self.seat.link.send(&self.run.style.get().write(message.clone()));
        let answer = self.run.patiently(kind(&message), |limit| self.hear(kinds, limit));
        match (std::mem::replace(&mut self.seat.used, true), answer) {
            (true, Err(finding)) if finding.key == "closed" => {
                self.reconnect()?;
                let answer = self.ask(message, kinds)?;
                // A master may end a connection that has been idle for long.
                if !was_resumed {
                    self.run.note(differs("one-per-connection"));
                }
                Ok(answer)
            }
            (_, answer) => answer,
        }
    }

    /// `message` with this worker's id and port, for a master that wants more than the plan has.
    pub(super) fn located(&self, message: Value) -> Value {
        let at = self.seat.port.as_ref().map_or(self.seat.link.local(), |port| port.address);
        let mut place = json!({"WORKER_UUID": self.seat.id, "WORKER_HOST": at.ip(), "WORKER_PORT": at.port()});
        if self.run.is_lenient() {
            place["port"] = at.port().into();
        }
        self.run.keys().join(message, place)
    }

    /// `{key: word}` with this worker's id and owner, and in 2025/2 its port.
    pub(super) fn signed(&self, key: &str, word: &str) -> Value {
        let mut message = json!({key: word, "WORKER_UUID": self.seat.id});
        // Some masters of 2025/2 note the port only when they first meet a worker, so a second run would be too late.
        if self.run.is_lenient()
            && let Some(port) = &self.seat.port
        {
            message["port"] = port.address.port().into();
        }
        if self.is_borrowed() {
            message["SERVER_UUID"] = NAME.into();
        }
        self.located(message)
    }

    /// Like `poll_once`, but it follows the orders that it gets. A local worker that a request for help has lent comes
    /// straight home. A borrowed one asks no more after its release, and returns that again.
    pub(super) fn poll(&mut self) -> Outcome<Value> {
        if let Some(release) = &self.seat.release {
            return Ok(release.clone());
        }
        let answer = self.poll_once()?;
        match kind(&answer) {
            "redirect" if !self.is_borrowed() => self.renew().and_then(|()| self.poll_once()),
            // Some borrowers tell an offered worker to come, although it is there.
            "redirect" if !destination(&answer).is_some_and(|to| peer::is_home(self.run, to.port)) => self.poll_once(),
            "redirect" | "release" if self.is_borrowed() => Ok(self.seat.release.insert(answer).clone()),
            _ => Ok(answer),
        }
    }

    /// Says ALIVE. Some masters answer that only once on a connection.
    fn says_alive(&mut self, kinds: &[&str]) -> Outcome<Value> {
        let answers_again = &self.run.crew.answers_again;
        let may_need_new_link = self.is_resumed && !self.is_closed && !self.is_borrowed();
        if may_need_new_link && answers_again.get() == Some(false) {
            self.renew()?;
        }
        let answer = self.ask(self.signed("WORKER", "ALIVE"), kinds);
        let is_silent = answer.as_ref().is_err_and(|finding| finding.key == "no-answer");
        if !(is_silent && may_need_new_link && answers_again.get().is_none()) {
            return answer;
        }
        self.renew()?;
        let answer = self.ask(self.signed("WORKER", "ALIVE"), kinds);
        answers_again.set(Some(answer.is_err()));
        answer
    }

    /// Asks for work. Returns a task, an order, NO_TASK, or null if the master is silent.
    pub(super) fn poll_once(&mut self) -> Outcome<Value> {
        const KINDS: [&str; 5] = ["ack", "idle", "task", "redirect", "release"];
        self.look_around();
        if self.seat.inbox.iter().any(|message| KINDS.contains(&kind(message))) {
            return self.hear(&KINDS, Duration::ZERO);
        }
        let mut answer = self.says_alive(&KINDS);
        if answer.as_ref().is_ok_and(|answer| kind(answer) == "ack") {
            answer = self.hear(&KINDS[1..], MOMENT).or_else(|_| {
                let answer = self.ask(self.signed("TASK", "REQUEST"), &KINDS[1..]);
                answer.inspect(|_| self.run.note(differs("other-message").with("TASK=REQUEST")))
            });
        }
        let is_empty = answer.as_ref().map_or(true, |answer| kind(answer) != "task");
        if answer.as_ref().is_ok_and(|answer| kind(answer) == "idle") {
            self.run.has_said_idle.set(true);
        }
        let since = self.run.empty_since.get().unwrap_or_else(Instant::now);
        self.run.empty_since.set(is_empty.then_some(since));
        match answer {
            Err(finding) if finding.key == "no-answer" => Ok(Value::Null),
            // Some masters hang up in place of NO_TASK.
            Err(finding) if finding.key == "closed" && self.run.served.get() => self.reconnect().map(|()| Value::Null),
            Err(finding) if self.run.is_lenient() && finding.key != "unreachable" => {
                Err(if self.run.served.get() { finding.blocks() } else { not_reached("no-workers") })
            }
            answer => answer.inspect(|_| self.run.served.set(true)),
        }
    }

    /// A task. Some masters answer NO_TASK to a worker that is new to them, and have one for it a moment later.
    pub(super) fn task(&mut self) -> Outcome<Value> {
        let mut answer = self.poll()?;
        if kind(&answer) == "idle" {
            answer = self.hear(&["task"], MOMENT).or_else(|_| self.poll())?;
        }
        match kind(&answer) {
            "task" => Ok(answer),
            "idle" => Err(not_reached("no-tasks")),
            "" => Err(not_reached(if self.run.served.get() { "no-task-answer" } else { "no-workers" })),
            _ => Err(not_reached("not-loaded")),
        }
    }

    pub(super) fn result(&self, task: &Value, status: &str) -> Value {
        let result = json!({"STATUS": status, "TASK": "QUERY", "WORKER_UUID": self.seat.id});
        match field(task, "task_id") {
            Value::Null => result,
            id => self.run.keys().join(result, json!({"TASK_ID": id})),
        }
    }

    /// Reports a result that the master may no longer expect. The plan does not say whether that is confirmed.
    pub(super) fn report_late(&mut self, task: &Value) {
        self.seat.link.send(&self.run.style.get().write(self.result(task, "OK")));
        let _ = self.hear(&["ack"], MOMENT);
    }

    /// Reports a result, and waits for its confirmation.
    pub(super) fn finish(&mut self, task: &Value, status: &str) -> Outcome {
        self.run.crew.record(task);
        self.run.empty_since.set(None);
        // A master that pushes sends the next task instead.
        match self.ask(self.result(task, status), if self.run.is_lenient() { &["ack", "task"] } else { &["ack"] }) {
            Ok(answer) if kind(&answer) == "ack" => return Ok(()),
            Ok(task) => self.seat.inbox.push(task),
            Err(finding) if finding.key == "no-answer" || finding.key == "closed" && self.run.is_lenient() => {}
            Err(finding) => return Err(finding),
        }
        self.run.mistake_of_2026("no-ack")
    }

    /// Does tasks, and shows each to `enough`. Returns the one that is enough, or the first answer that is no task.
    pub(super) fn work(&mut self, mut enough: impl FnMut(&Value) -> bool) -> Outcome<Value> {
        let mut count = 0;
        let last = within(self.run.options.wait, || {
            let answer = self.poll()?;
            if kind(&answer) != "task" {
                return Ok(Some(answer));
            }
            self.finish(&answer, "OK").map_err(|cause| cause.blocks())?;
            count += 1;
            if count > MAX_TASKS { Err(not_reached("never-empty")) } else { Ok(enough(&answer).then_some(answer)) }
        });
        last?.ok_or(not_reached("never-empty"))
    }

    /// Does tasks until neither this worker nor a resting one has any. Returns the answer that was no task.
    pub(super) fn drain(&mut self) -> Outcome<Value> {
        crew::tend(self.run)?;
        let last = within(self.run.options.wait, || {
            let answer = self.work(|_| false)?;
            Ok((!crew::tend(self.run)?).then_some(answer))
        });
        last?.ok_or(not_reached("never-empty"))
    }

    /// Does the tasks that have come unasked, and returns how many it did. A borrowed worker asks for more.
    pub(super) fn catch_up(&mut self) -> Outcome<usize> {
        let mut count = 0;
        if self.is_borrowed() {
            self.work(|_| {
                count += 1;
                false
            })?;
        }
        while let Ok(task) = self.hear(&["task"], Duration::ZERO) {
            // Only on one connection is it known which came first.
            self.seat.has_late_task |= self.seat.release.is_some() && !self.seat.dialled && self.seat.former.is_empty();
            // The confirmation has cases of its own.
            let _ = self.finish(&task, "OK");
            count += 1;
            if count > MAX_TASKS {
                return Err(not_reached("never-empty"));
            }
        }
        Ok(count)
    }
}
