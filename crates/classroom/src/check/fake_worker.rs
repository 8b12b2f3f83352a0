//! A fake worker or client that the checker connects to the master under test. It matches incoming messages by kind
//! rather than by order, so it works with every dialect.
//!
//! Between cases a fake worker is *parked*: it waits in `worker_pool` for the next case to reuse it. A *local* worker
//! belongs to the master under test, and is not borrowed.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::dialect::{NAME, ack, destination, field, kind, note_deviations};
use super::worker_pool::{self, UNREGISTERED_GUEST};
use super::{CaseOutcome, CheckRun, SHORT_DELAY, differs, expect_object, failed, not_reached, peer, poll_until};
use crate::socket::{JsonLink, JsonListener, POLL_INTERVAL, ReceivedLine};

/// The maximum number of tasks that the checker completes while draining the master's queue.
pub(super) const MAX_TASKS: usize = 2000;
/// The first listening port of fake workers. It is above Linux's ephemeral port range.
const FIRST_PORT: u16 = 61_000;

/// The state of a fake worker or client, which persists between cases.
pub(super) struct FakeWorkerState {
    /// The worker's number. 0 for a client, and for a worker that has died.
    pub(super) number: u8,
    pub(super) id: String,
    pub(super) link: JsonLink,
    /// Earlier connections that are kept open, since the master may write to any of them.
    old_links: Vec<JsonLink>,
    /// The worker's own listening port, for masters that connect to their workers.
    pub(super) port: Option<JsonListener>,
    /// Received messages that no case has consumed yet.
    pub(super) inbox: Vec<Value>,
    /// Whether the master has sent a message to `port`.
    was_contacted: bool,
    used: bool,
    /// The command that ended the loan of a borrowed worker.
    pub(super) release: Option<Value>,
    /// Whether a task arrived after the release command.
    pub(super) has_late_task: bool,
}

impl FakeWorkerState {
    fn new(link: JsonLink) -> FakeWorkerState {
        FakeWorkerState {
            number: 0,
            id: NAME.into(),
            link,
            old_links: Vec::new(),
            port: None,
            inbox: Vec::new(),
            was_contacted: false,
            used: false,
            release: None,
            has_late_task: false,
        }
    }
}

/// A fake worker or client in use by a test case. On drop, a worker returns to the [`worker_pool`] for later cases.
pub(super) struct FakeWorker<'a> {
    run: &'a CheckRun,
    pub(super) state: FakeWorkerState,
    /// Whether the connection comes from an earlier case and has not been used since.
    is_resumed: bool,
    /// Whether the master closed the connection between cases.
    is_closed: bool,
}

impl Drop for FakeWorker<'_> {
    fn drop(&mut self) {
        if self.state.number == 0 {
            return;
        }
        if !self.state.used {
            // Close an unused connection: even a master that closes after each answer may block while waiting for its
            // first line.
            self.state.link.close();
        }
        if worker_pool::may_park(self.run) {
            let empty = FakeWorkerState::new(self.state.link.clone());
            self.run.pool.park(std::mem::replace(&mut self.state, empty));
        } else {
            self.disconnect();
        }
    }
}

/// Opens the listening port of worker `number`. Returns the worker's id and the listener.
///
/// Many masters never forget a worker or its port, and would try to lend one from an earlier check. A local worker
/// therefore uses the same port, and an id derived from it, in every check of a given master. A borrowed worker always
/// gets a new identity.
pub(super) fn identity(run: &CheckRun, number: u8) -> CaseOutcome<(String, JsonListener)> {
    let listen = |port: u16| {
        run.listen(Some((run.ip.get(), port).into()), |link, command| {
            link.send(&ack(command));
            false
        })
    };
    if number >= UNREGISTERED_GUEST {
        return Ok((run.uuid(), listen(0)?));
    }
    let port = listen(FIRST_PORT + run.options.target.port() % 1000 * 4 + u16::from(number)).or_else(|_| listen(0))?;
    Ok((format!("c4ec000{number}-0000-4000-8000-{:012}", port.address.port()), port))
}

impl<'a> FakeWorker<'a> {
    pub(super) fn from_state(run: &'a CheckRun, state: FakeWorkerState) -> FakeWorker<'a> {
        FakeWorker { run, state, is_resumed: false, is_closed: false }
    }

    pub(super) fn client(run: &'a CheckRun, link: JsonLink) -> FakeWorker<'a> {
        FakeWorker::from_state(run, FakeWorkerState::new(link))
    }

    /// Takes worker `number` from the pool, or creates it if no earlier case has left it there.
    pub(super) fn worker(run: &'a CheckRun, number: u8) -> CaseOutcome<FakeWorker<'a>> {
        match FakeWorker::resume(run, number) {
            Some(worker) => Ok(worker),
            None => FakeWorker::named(run, number, identity(run, number)?),
        }
    }

    /// Creates a worker with the given [`identity`].
    pub(super) fn named(
        run: &'a CheckRun,
        number: u8,
        (id, port): (String, JsonListener),
    ) -> CaseOutcome<FakeWorker<'a>> {
        // Whether the master tolerates idle connections can only be tested while no worker is connected, so test it
        // before connecting.
        worker_pool::may_park(run);
        let link = run.connect_to(run.options.worker_address())?;
        Ok(FakeWorker::from_state(run, FakeWorkerState { number, id, port: Some(port), ..FakeWorkerState::new(link) }))
    }

    /// Takes worker `number` from the pool, if it is there, and reads the messages that arrived while it was parked.
    pub(super) fn resume(run: &'a CheckRun, number: u8) -> Option<FakeWorker<'a>> {
        let state = run.pool.unpark(number)?;
        let mut worker = FakeWorker { run, state, is_resumed: true, is_closed: false };
        for _ in 0..MAX_TASKS {
            match worker.state.link.receive(Duration::ZERO) {
                ReceivedLine::Object(message) => drop(worker.handle_unsolicited(message)),
                received => {
                    worker.is_closed = received == ReceivedLine::Closed;
                    break;
                }
            }
        }
        Some(worker)
    }

    pub(super) fn is_borrowed(&self) -> bool {
        self.state.number >= UNREGISTERED_GUEST
    }

    /// Whether the master answers a local worker's request for work, with a task or NO_TASK.
    pub(super) fn is_served(run: &CheckRun) -> bool {
        let answer = FakeWorker::worker(run, 1).and_then(|mut worker| {
            // Complete any previously pushed task first, since it does not prove that the master is still responsive.
            if let Ok(task) = worker.receive(&["task"], Duration::ZERO) {
                let _ = worker.finish(&task, "OK");
            }
            let answer = worker.poll()?;
            // Ignore errors: other cases test the acknowledgement.
            let _ = (kind(&answer) == "task").then(|| worker.finish(&answer, "OK"));
            Ok(answer)
        });
        answer.is_ok_and(|answer| answer.is_object())
    }

    /// Closes all of this worker's connections. The master may continue to list them.
    pub(super) fn disconnect(&mut self) {
        let dead_links = &self.run.pool.dead_links;
        dead_links.set(dead_links.get() + self.state.old_links.len() + usize::from(self.state.used));
        self.state.old_links.drain(..).for_each(|link| link.close());
        self.state.link.close();
        self.state.used = false;
    }

    /// Closes the worker's connections and port, so that no later case reuses it.
    pub(super) fn kill(mut self) {
        self.disconnect();
        self.state.number = 0;
    }

    /// Replaces a closed connection.
    pub(super) fn reconnect(&mut self) -> CaseOutcome {
        self.state.link.close();
        self.connect_again()
    }

    /// Switches to a new connection. The old one stays open if the master can serve both.
    pub(super) fn open_new_link(&mut self) -> CaseOutcome {
        if !self.state.used || self.is_closed || !worker_pool::may_park(self.run) {
            return self.reconnect();
        }
        self.state.old_links.push(self.state.link.clone());
        self.connect_again()
    }

    fn connect_again(&mut self) -> CaseOutcome {
        self.state.link = self.run.connect_to(self.state.link.channel.address)?;
        self.state.used = false;
        self.is_resumed = false;
        self.is_closed = false;
        Ok(())
    }

    /// Queues or answers a message that the master may send unprompted. Returns any other message to the caller.
    fn handle_unsolicited(&mut self, message: Value) -> Option<Value> {
        match kind(&message) {
            "keepalive" => self.state.link.send(&json!({"STATUS": "PONG", "WORKER_UUID": self.state.id})),
            "task" | "redirect" | "release" if self.state.inbox.len() < MAX_TASKS => self.state.inbox.push(message),
            "idle" | "ack" => {}
            _ => return Some(message),
        }
        None
    }

    /// Collects messages that arrived at the worker's port or on an earlier connection.
    fn poll_other_links(&mut self) {
        let state = &mut self.state;
        if let Some((_, ReceivedLine::Object(command))) = state.port.as_ref().and_then(|port| port.next(Duration::ZERO))
        {
            state.inbox.push(command);
            state.was_contacted = true;
        }
        state.old_links.retain(|link| match link.receive(Duration::ZERO) {
            ReceivedLine::Object(message) if matches!(kind(&message), "task" | "redirect" | "release") => {
                state.inbox.push(message);
                true
            }
            received => received != ReceivedLine::Closed,
        });
    }

    /// Waits up to `limit` for a message of one of the given kinds.
    pub(super) fn receive(&mut self, kinds: &[&str], limit: Duration) -> CaseOutcome<Value> {
        let mut missing = failed("no-answer");
        let found = poll_until(limit, || {
            self.poll_other_links();
            if let Some(at) = self.state.inbox.iter().position(|message| kinds.contains(&kind(message))) {
                return Ok(Some(self.state.inbox.remove(at)));
            }
            let message = match self.state.link.receive(POLL_INTERVAL) {
                ReceivedLine::Silence => return Ok(None),
                ReceivedLine::Closed if missing.key != "no-answer" => return Err(missing.clone()),
                received => expect_object(received)?,
            };
            if kinds.contains(&kind(&message)) {
                return Ok(Some(message));
            }
            if let Some(stray) = self.handle_unsolicited(message) {
                missing = failed("wrong-answer").with(stray);
            }
            Ok(None)
        })?;
        let message = found.ok_or(missing)?;
        // Leave the format of a release command to case S3-CT06, even if another case receives it.
        if kind(&message) != "release" {
            note_deviations(self.run, &message);
        }
        Ok(message)
    }

    /// Sends a message and waits for its answer. Reconnects and retries if the master handles only one message per
    /// connection.
    pub(super) fn ask(&mut self, message: Value, kinds: &[&str]) -> CaseOutcome<Value> {
        if self.is_closed {
            self.reconnect()?;
        }
        let was_resumed = std::mem::take(&mut self.is_resumed);
        self.state.link.send(&self.run.style.get().write(message.clone()));
        let answer = self.run.with_adaptive_timeout(kind(&message), |limit| self.receive(kinds, limit));
        match (std::mem::replace(&mut self.state.used, true), answer) {
            (true, Err(finding)) if finding.key == "closed" => {
                self.reconnect()?;
                let answer = self.ask(message, kinds)?;
                // Don't report the closed connection if it came from an earlier case, because a master may close idle
                // connections.
                if !was_resumed {
                    self.run.note(differs("one-per-connection"));
                }
                Ok(answer)
            }
            (_, answer) => answer,
        }
    }

    /// Adds this worker's id and port to `message`, for a master that needs more keys than the specification has.
    pub(super) fn with_address(&self, message: Value) -> Value {
        let at = self.state.port.as_ref().map_or(self.state.link.local(), |port| port.address);
        let mut address = json!({"WORKER_UUID": self.state.id, "WORKER_HOST": at.ip(), "WORKER_PORT": at.port()});
        if self.run.is_lenient() {
            address["port"] = at.port().into();
        }
        self.run.keys().join(message, address)
    }

    /// Builds the message `{key: word}` with the id of this worker, and its home master if it is borrowed. For a master
    /// that may be of generation 2025/2, it also adds the port of the worker.
    pub(super) fn with_identity(&self, key: &str, word: &str) -> Value {
        let mut message = json!({key: word, "WORKER_UUID": self.state.id});
        // Always include the port: some 2025/2 masters record it only on first contact, so adding it in a retry would
        // be too late.
        if self.run.is_lenient()
            && let Some(port) = &self.state.port
        {
            message["port"] = port.address.port().into();
        }
        if self.is_borrowed() {
            message["SERVER_UUID"] = NAME.into();
        }
        self.with_address(message)
    }

    /// Like `poll_once`, but handles redirect and release commands. If the master lends out one of its own fake
    /// workers, that worker reconnects to it immediately. A borrowed worker stops asking for work after its release,
    /// and every later call returns the release command.
    pub(super) fn poll(&mut self) -> CaseOutcome<Value> {
        if let Some(release) = &self.state.release {
            return Ok(release.clone());
        }
        let answer = self.poll_once()?;
        match kind(&answer) {
            "redirect" if !self.is_borrowed() => self.open_new_link().and_then(|()| self.poll_once()),
            // Some borrowers redirect an offered worker to themselves although it has already arrived.
            "redirect" if !destination(&answer).is_some_and(|to| peer::is_home(self.run, to.port)) => self.poll_once(),
            "redirect" | "release" if self.is_borrowed() => Ok(self.state.release.insert(answer).clone()),
            _ => Ok(answer),
        }
    }

    /// Sends ALIVE. Some masters answer it only once per connection, so a new connection is tried if a reused one stays
    /// silent.
    fn send_alive(&mut self, kinds: &[&str]) -> CaseOutcome<Value> {
        let answers_again = &self.run.pool.answers_again;
        let may_need_new_link = self.is_resumed && !self.is_closed && !self.is_borrowed();
        if may_need_new_link && answers_again.get() == Some(false) {
            self.open_new_link()?;
        }
        let answer = self.ask(self.with_identity("WORKER", "ALIVE"), kinds);
        let is_silent = answer.as_ref().is_err_and(|finding| finding.key == "no-answer");
        if !(is_silent && may_need_new_link && answers_again.get().is_none()) {
            return answer;
        }
        self.open_new_link()?;
        let answer = self.ask(self.with_identity("WORKER", "ALIVE"), kinds);
        answers_again.set(Some(answer.is_err()));
        answer
    }

    /// Asks for work. Returns a task, a command, NO_TASK, or null if the master is silent.
    pub(super) fn poll_once(&mut self) -> CaseOutcome<Value> {
        const KINDS: [&str; 5] = ["ack", "idle", "task", "redirect", "release"];
        self.poll_other_links();
        if self.state.inbox.iter().any(|message| KINDS.contains(&kind(message))) {
            return self.receive(&KINDS, Duration::ZERO);
        }
        let mut answer = self.send_alive(&KINDS);
        if answer.as_ref().is_ok_and(|answer| kind(answer) == "ack") {
            answer = self.receive(&KINDS[1..], SHORT_DELAY).or_else(|_| {
                let answer = self.ask(self.with_identity("TASK", "REQUEST"), &KINDS[1..]);
                answer.inspect(|_| self.run.note(differs("other-message").with("TASK=REQUEST")))
            });
        }
        let is_empty = answer.as_ref().map_or(true, |answer| kind(answer) != "task");
        if answer.as_ref().is_ok_and(|answer| kind(answer) == "idle") {
            self.run.has_sent_no_task.set(true);
        }
        let since = self.run.empty_since.get().unwrap_or_else(Instant::now);
        self.run.empty_since.set(is_empty.then_some(since));
        match answer {
            Err(finding) if finding.key == "no-answer" => Ok(Value::Null),
            // Some masters disconnect instead of sending NO_TASK.
            Err(finding) if finding.key == "closed" && self.run.has_served_worker.get() => {
                self.reconnect().map(|()| Value::Null)
            }
            Err(finding) if self.run.is_lenient() && finding.key != "unreachable" => {
                Err(if self.run.has_served_worker.get() {
                    finding.into_not_reached()
                } else {
                    not_reached("no-workers")
                })
            }
            answer => answer.inspect(|_| self.run.has_served_worker.set(true)),
        }
    }

    /// Obtains a task. Some masters answer NO_TASK to a new worker, and have a task for it a moment later.
    pub(super) fn task(&mut self) -> CaseOutcome<Value> {
        let mut answer = self.poll()?;
        if kind(&answer) == "idle" {
            answer = self.receive(&["task"], SHORT_DELAY).or_else(|_| self.poll())?;
        }
        match kind(&answer) {
            "task" => Ok(answer),
            "idle" => Err(not_reached("no-tasks")),
            "" => Err(not_reached(if self.run.has_served_worker.get() { "no-task-answer" } else { "no-workers" })),
            _ => Err(not_reached("not-loaded")),
        }
    }

    pub(super) fn result(&self, task: &Value, status: &str) -> Value {
        let result = json!({"STATUS": status, "TASK": "QUERY", "WORKER_UUID": self.state.id});
        match field(task, "task_id") {
            Value::Null => result,
            id => self.run.keys().join(result, json!({"TASK_ID": id})),
        }
    }

    /// Reports a result that the master may no longer expect. The specification does not say whether it is
    /// acknowledged.
    pub(super) fn report_late(&mut self, task: &Value) {
        self.state.link.send(&self.run.style.get().write(self.result(task, "OK")));
        let _ = self.receive(&["ack"], SHORT_DELAY);
    }

    /// Reports a task's result, and waits for the acknowledgement.
    pub(super) fn finish(&mut self, task: &Value, status: &str) -> CaseOutcome {
        self.run.pool.record(task);
        self.run.empty_since.set(None);
        // A master that pushes tasks may send the next task instead of an acknowledgement.
        match self.ask(self.result(task, status), if self.run.is_lenient() { &["ack", "task"] } else { &["ack"] }) {
            Ok(answer) if kind(&answer) == "ack" => return Ok(()),
            Ok(task) => self.state.inbox.push(task),
            Err(finding) if finding.key == "no-answer" || finding.key == "closed" && self.run.is_lenient() => {}
            Err(finding) => return Err(finding),
        }
        self.run.mistake_of_2026("no-ack")
    }

    /// Completes tasks until `enough` returns true for one. Returns that task, or the first answer that is not a task.
    pub(super) fn work(&mut self, mut enough: impl FnMut(&Value) -> bool) -> CaseOutcome<Value> {
        let mut count = 0;
        let last = poll_until(self.run.options.wait, || {
            let answer = self.poll()?;
            if kind(&answer) != "task" {
                return Ok(Some(answer));
            }
            self.finish(&answer, "OK").map_err(|cause| cause.into_not_reached())?;
            count += 1;
            if count > MAX_TASKS { Err(not_reached("never-empty")) } else { Ok(enough(&answer).then_some(answer)) }
        });
        last?.ok_or(not_reached("never-empty"))
    }

    /// Completes tasks until neither this worker nor a parked one gets any more. Returns the last answer.
    pub(super) fn drain(&mut self) -> CaseOutcome<Value> {
        worker_pool::serve_parked(self.run)?;
        let last = poll_until(self.run.options.wait, || {
            let answer = self.work(|_| false)?;
            Ok((!worker_pool::serve_parked(self.run)?).then_some(answer))
        });
        last?.ok_or(not_reached("never-empty"))
    }

    /// Completes the tasks that the master has pushed, and returns their number. A borrowed worker also asks for more.
    pub(super) fn catch_up(&mut self) -> CaseOutcome<usize> {
        let mut count = 0;
        if self.is_borrowed() {
            self.work(|_| {
                count += 1;
                false
            })?;
        }
        while let Ok(task) = self.receive(&["task"], Duration::ZERO) {
            // Blame the master for a task after the release only if both came on the same connection. Otherwise their
            // order is unknown.
            self.state.has_late_task |=
                self.state.release.is_some() && !self.state.was_contacted && self.state.old_links.is_empty();
            // Ignore errors: other cases test the acknowledgement.
            let _ = self.finish(&task, "OK");
            count += 1;
            if count > MAX_TASKS {
                return Err(not_reached("never-empty"));
            }
        }
        Ok(count)
    }
}
