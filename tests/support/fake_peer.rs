//! Fake peers played by a test: student programs, and nodes implemented from protocol.md alone.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::client::LineClient;
use super::ports::free_port;
use super::server::TestServer;
use super::student::{StudentConn, StudentRead};
use super::wait::wait_until;

/// When a fake peer closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClosePolicy {
    /// After each answer, as the course's starter program does.
    AfterAnswer,
    /// Only when the other side closes it.
    Never,
}

/// A line that a fake peer has received.
#[derive(Clone, Debug)]
pub(crate) struct RecordedLine {
    /// The index of the connection, counted from 0.
    pub(crate) connection: usize,
    /// When the line arrived.
    pub(crate) at: Instant,
    pub(crate) line: Value,
}

/// Computes a fake peer's answer to a heartbeat, if any.
type HeartbeatReplyFn = dyn Fn(&Value) -> Option<Value> + Send + Sync;

/// The state shared between a fake peer and its threads.
struct FakePeerShared {
    name: String,
    reply: Box<HeartbeatReplyFn>,
    recorded: Mutex<Vec<RecordedLine>>,
    panics: Mutex<Vec<String>>,
}

/// A fake peer's connection. It reads lines in the same way as [`StudentConn`].
pub(crate) struct PeerConn {
    student: StudentConn,
    /// The index of the connection, counted from 0.
    pub(crate) connection: usize,
    shared: Arc<FakePeerShared>,
}

impl PeerConn {
    fn record(&self, line: &Value) {
        let recorded = RecordedLine { connection: self.connection, at: Instant::now(), line: line.clone() };
        self.shared.recorded.lock().expect("no holder of this lock panics").push(recorded);
    }

    /// Waits up to `within` for a line that is not a heartbeat. Heartbeats are answered meanwhile, if this peer answers
    /// them.
    pub(crate) fn receive_within(&mut self, within: Duration) -> StudentRead {
        let started = Instant::now();
        loop {
            let received = self.student.receive_within(within.saturating_sub(started.elapsed()));
            let StudentRead::Line(line) = &received else { return received };
            self.record(line);
            // Ignore the 2026/2 probe that a node sends if its first heartbeat is answered late.
            if line["type"] == "get_loan_status" {
                continue;
            }
            if line["TASK"] != "HEARTBEAT" {
                return received;
            }
            if let Some(reply) = (self.shared.reply)(line) {
                self.send_json(&reply);
            }
        }
    }

    /// Returns the next line, even a heartbeat, and does not answer it. `None` at the end of the stream.
    pub(crate) fn receive_any(&mut self) -> Option<Value> {
        self.student.receive_within(Duration::MAX).line().inspect(|line| self.record(line))
    }

    /// The next line that is not a heartbeat, or `None` at the end of the stream.
    pub(crate) fn receive(&mut self) -> Option<Value> {
        self.receive_within(Duration::MAX).line()
    }

    /// Sends a JSON line, formatted as Python would.
    pub(crate) fn send_json(&mut self, line: &Value) {
        self.student.send_json(line);
    }

    /// Sends raw text, without adding a newline.
    pub(crate) fn send(&mut self, bytes: &str) {
        self.student.send(bytes);
    }

    /// Runs `serve`, and saves any panic so that the test's main thread can report it.
    fn serve(mut self, serve: &dyn Fn(&mut PeerConn)) {
        if let Err(fault) = catch_unwind(AssertUnwindSafe(|| serve(&mut self))) {
            let text = fault.downcast_ref::<String>().cloned();
            let text = text.or_else(|| fault.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            let text = text.unwrap_or_else(|| "a panic".to_owned());
            self.shared.panics.lock().expect("no holder of this lock panics").push(text);
        }
        // Close gracefully, because dropping a socket with unread data would reset the connection.
        self.student.close();
    }
}

/// A listener that records the lines that it receives. Dropping it closes its connections, and fails the test if one of
/// its threads has panicked.
pub(crate) struct FakePeer {
    /// The peer's port on 127.0.0.1.
    pub(crate) port: u16,
    shared: Arc<FakePeerShared>,
    server: TestServer,
}

impl FakePeer {
    /// The `SERVER_ID` of a [native](FakePeer::native) peer.
    pub(crate) const ID: &str = "5c0de9ee-0000-4000-8000-000000000001";

    /// Listens on `port`. `reply` answers heartbeats. `serve` handles each connection on a separate thread, and the
    /// connection is closed when it returns.
    pub(crate) fn replying(
        port: u16,
        name: &str,
        reply: impl Fn(&Value) -> Option<Value> + Send + Sync + 'static,
        serve: impl Fn(&mut PeerConn) + Send + Sync + 'static,
    ) -> FakePeer {
        let shared = Arc::new(FakePeerShared {
            name: name.to_owned(),
            reply: Box::new(reply),
            recorded: Mutex::default(),
            panics: Mutex::default(),
        });
        let for_conns = Arc::clone(&shared);
        let conn = move |stream: &TcpStream, connection| {
            let student = StudentConn(LineClient::on(stream.try_clone().expect("a stream can be cloned")));
            PeerConn { student, connection, shared: Arc::clone(&for_conns) }.serve(&serve);
        };
        FakePeer { port, shared, server: TestServer::on(port, Arc::new(conn)) }
    }

    /// Starts a fake student master, which answers heartbeats if `answers_heartbeats` is set.
    pub(crate) fn start(
        port: u16,
        name: &str,
        answers_heartbeats: bool,
        serve: impl Fn(&mut PeerConn) + Send + Sync + 'static,
    ) -> FakePeer {
        let alive = json!({"SERVER_UUID": name, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"});
        FakePeer::replying(port, name, move |_| answers_heartbeats.then(|| alive.clone()), serve)
    }

    /// Starts a fake student master on a free port. It answers heartbeats, and passes all other messages to `each`.
    pub(crate) fn master(name: &str, each: impl Fn(&mut PeerConn, Value) + Send + Sync + 'static) -> FakePeer {
        FakePeer::start(free_port(), name, true, move |conn| {
            while let Some(line) = conn.receive() {
                each(conn, line);
            }
        })
    }

    /// Listens on `port` and answers each line with `answer` and a newline.
    pub(crate) fn repeating(port: u16, answer: &str, closing: ClosePolicy) -> FakePeer {
        let answer = answer.to_owned();
        FakePeer::answering(port, closing, move |_| Some(answer.clone()))
    }

    /// Starts a fake idle native master that offers `services`. It answers heartbeats and HELLO itself, and other
    /// requests with the result of `answer` plus the request's `ID`.
    pub(crate) fn native(
        services: &Value,
        answer: impl Fn(&Value) -> Option<Value> + Send + Sync + 'static,
    ) -> FakePeer {
        let port = free_port();
        let presence = json!({
            "TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": FakePeer::ID, "NAME": "scripted",
            "ADDRESS": format!("127.0.0.1:{port}"), "ROLE": "master", "GROUP": "default", "CPU": 0.0, "MEMORY": 0.0,
            "PENDING": 0, "RUNNING": 0, "WORKERS": 0, "SATURATED": false, "SERVICES": services, "SEES": 1,
        });
        let hello = json!({
            "TASK": "HELLO", "RESPONSE": "OK", "VERSION": "0.1.0", "DIALECTS": ["native"], "LINE_BYTES": 65536,
            "SECRET": false, "UPTIME_MS": 1, "HEARTBEATS": 1, "INTERVAL_MS": 2000, "TIMEOUT_MS": 6000,
        });
        let hello = super::with(&presence, hello);
        FakePeer::answering(port, ClosePolicy::Never, move |request| {
            let mut answer = match request["TASK"].as_str() {
                Some("HEARTBEAT") => presence.clone(),
                Some("HELLO") => hello.clone(),
                _ => answer(request)?,
            };
            if let Some(id) = request.get("ID") {
                answer["ID"] = id.clone();
            }
            Some(answer.to_string())
        })
    }

    /// Listens on `port`, and replies to each line with the result of `answer`, if any. Like a real node, it accepts
    /// pipelined requests.
    pub(crate) fn answering(
        port: u16,
        closing: ClosePolicy,
        answer: impl Fn(&Value) -> Option<String> + Send + Sync + 'static,
    ) -> FakePeer {
        FakePeer::start(port, "peer", false, move |conn| {
            let stream = conn.student.0.stream.try_clone().expect("a stream can be cloned");
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                let line = line.parse().unwrap_or(Value::String(line));
                conn.record(&line);
                let Some(answer) = answer(&line) else { continue };
                conn.send(&format!("{answer}\n"));
                if closing == ClosePolicy::AfterAnswer {
                    break;
                }
            }
        })
    }

    pub(crate) fn address(&self) -> String {
        self.server.address()
    }

    /// All lines received so far, including heartbeats.
    pub(crate) fn recorded(&self) -> Vec<RecordedLine> {
        self.shared.recorded.lock().expect("no holder of this lock panics").clone()
    }

    /// The lines received so far that match the predicate.
    pub(crate) fn received(&self, matches: impl Fn(&Value) -> bool) -> Vec<Value> {
        self.recorded().into_iter().map(|recorded| recorded.line).filter(matches).collect()
    }

    /// The lines received so far, except heartbeats.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.received(|line| line["TASK"] != "HEARTBEAT")
    }

    /// The requests with this task received so far.
    pub(crate) fn requests(&self, task: &str) -> Vec<Value> {
        self.received(|line| line["TASK"] == task)
    }

    /// The number of lines received so far that match the predicate.
    pub(crate) fn count(&self, matches: impl Fn(&Value) -> bool) -> usize {
        self.received(matches).len()
    }

    /// Waits until at least `least` matching lines have been received.
    pub(crate) fn wait_count(&self, what: &str, least: usize, matches: impl Fn(&Value) -> bool) {
        wait_until(&format!("{}: {least} times {what}", self.shared.name), || {
            self.check();
            self.count(&matches) >= least
        });
    }

    /// Panics if a thread of this peer has panicked, so that the test fails.
    fn check(&self) {
        let panics = self.shared.panics.lock().expect("no holder of this lock panics").clone();
        assert!(panics.is_empty(), "{}: {panics:?}; heard {:?}", self.shared.name, self.lines());
    }
}

impl Drop for FakePeer {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- {} heard\n{:#?}", self.shared.name, self.lines());
        } else {
            self.check();
        }
    }
}
