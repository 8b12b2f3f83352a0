//! Peers that the test plays: programs of the classroom, and nodes that are written by protocol.md alone.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::client::Client;
use super::ports::free_port;
use super::server::Server;
use super::student::{Heard, Student};
use super::wait::wait_until;

/// When a fake peer closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// After each answer, as the seed does.
    AfterAnswer,
    /// When the other side does.
    Never,
}

/// A line that a fake peer heard.
#[derive(Clone, Debug)]
pub(crate) struct Noted {
    /// On which connection, counted from 0.
    pub(crate) connection: usize,
    /// When.
    pub(crate) at: Instant,
    /// What.
    pub(crate) line: Value,
}

/// What a fake peer answers to a heartbeat, if anything.
type Reply = dyn Fn(&Value) -> Option<Value> + Send + Sync;

/// What a fake peer and its threads share.
struct Shared {
    name: String,
    reply: Box<Reply>,
    noted: Mutex<Vec<Noted>>,
    faults: Mutex<Vec<String>>,
}

/// A connection of a fake peer, which is read as a [`Student`] reads.
pub(crate) struct Talk {
    student: Student,
    /// Which connection, counted from 0.
    pub(crate) connection: usize,
    shared: Arc<Shared>,
}

impl Talk {
    fn note(&self, line: &Value) {
        let noted = Noted { connection: self.connection, at: Instant::now(), line: line.clone() };
        self.shared.noted.lock().expect("no holder of this lock panics").push(noted);
    }

    /// The next line that is no heartbeat, within a time. Heartbeats are answered on the way, unless the peer does not.
    pub(crate) fn hear_within(&mut self, within: Duration) -> Heard {
        let begun = Instant::now();
        loop {
            let heard = self.student.hear_within(within.saturating_sub(begun.elapsed()));
            let Heard::Line(line) = &heard else { return heard };
            self.note(line);
            // A node tries generation 2026/2 when its first heartbeat is answered late.
            if line["type"] == "get_loan_status" {
                continue;
            }
            if line["TASK"] != "HEARTBEAT" {
                return heard;
            }
            if let Some(reply) = (self.shared.reply)(line) {
                self.say(&reply);
            }
        }
    }

    /// Returns the next line, even a heartbeat, and does not answer it. `None` at the end of the stream.
    pub(crate) fn hear_all(&mut self) -> Option<Value> {
        self.student.hear_within(Duration::MAX).line().inspect(|line| self.note(line))
    }

    /// The next line that is no heartbeat; `None` at the end of the stream.
    pub(crate) fn hear(&mut self) -> Option<Value> {
        self.hear_within(Duration::MAX).line()
    }

    /// Says a line as Python writes it.
    pub(crate) fn say(&mut self, line: &Value) {
        self.student.say(line);
    }

    /// Sends bytes as they are.
    pub(crate) fn send(&mut self, bytes: &str) {
        self.student.send(bytes);
    }

    /// Runs `serve`, and keeps its panic for the test's own thread.
    fn serve(mut self, serve: &dyn Fn(&mut Talk)) {
        if let Err(fault) = catch_unwind(AssertUnwindSafe(|| serve(&mut self))) {
            let text = fault.downcast_ref::<String>().cloned();
            let text = text.or_else(|| fault.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            let text = text.unwrap_or_else(|| "a panic".to_owned());
            self.shared.faults.lock().expect("no holder of this lock panics").push(text);
        }
        // A plain close would reset a connection with unread lines.
        self.student.close();
    }
}

/// A listener that keeps what it hears. Gone, with its connections, when dropped; a panic of one of its threads is then
/// the test's.
pub(crate) struct FakePeer {
    /// Its port on 127.0.0.1.
    pub(crate) port: u16,
    shared: Arc<Shared>,
    server: Server,
}

impl FakePeer {
    /// The `SERVER_ID` of a [native](FakePeer::native) peer.
    pub(crate) const ID: &str = "5c0de9ee-0000-4000-8000-000000000001";

    /// Listens on `port`. `reply` answers heartbeats. `serve` is called with each connection, on a thread of its own;
    /// the connection ends with it.
    pub(crate) fn replying(
        port: u16,
        name: &str,
        reply: impl Fn(&Value) -> Option<Value> + Send + Sync + 'static,
        serve: impl Fn(&mut Talk) + Send + Sync + 'static,
    ) -> FakePeer {
        let shared = Arc::new(Shared {
            name: name.to_owned(),
            reply: Box::new(reply),
            noted: Mutex::default(),
            faults: Mutex::default(),
        });
        let of_talks = Arc::clone(&shared);
        let talk = move |stream: &TcpStream, connection| {
            let student = Student(Client::on(stream.try_clone().expect("a stream can be cloned")));
            Talk { student, connection, shared: Arc::clone(&of_talks) }.serve(&serve);
        };
        FakePeer { port, shared, server: Server::on(port, Arc::new(talk)) }
    }

    /// A master of the classroom. `beats`: whether it answers heartbeats.
    pub(crate) fn start(
        port: u16,
        name: &str,
        beats: bool,
        serve: impl Fn(&mut Talk) + Send + Sync + 'static,
    ) -> FakePeer {
        let alive = json!({"SERVER_UUID": name, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE"});
        FakePeer::replying(port, name, move |_| beats.then(|| alive.clone()), serve)
    }

    /// A master of the classroom on a free port that answers heartbeats, and calls `each` with every other line.
    pub(crate) fn master(name: &str, each: impl Fn(&mut Talk, Value) + Send + Sync + 'static) -> FakePeer {
        FakePeer::start(free_port(), name, true, move |talk| {
            while let Some(line) = talk.hear() {
                each(talk, line);
            }
        })
    }

    /// Listens on `port` and answers each line with `answer` and a newline.
    pub(crate) fn repeating(port: u16, answer: &str, closing: Closing) -> FakePeer {
        let answer = answer.to_owned();
        FakePeer::answering(port, closing, move |_| Some(answer.clone()))
    }

    /// An idle master that offers these `SERVICES`. It answers heartbeats and HELLO, and all else with what `answer`
    /// returns and the `ID` of the request.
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
        FakePeer::answering(port, Closing::Never, move |request| {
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

    /// Listens on `port` and answers each line with what `answer` returns, if anything, and a newline. As a node does,
    /// it also takes several lines at once.
    pub(crate) fn answering(
        port: u16,
        closing: Closing,
        answer: impl Fn(&Value) -> Option<String> + Send + Sync + 'static,
    ) -> FakePeer {
        FakePeer::start(port, "peer", false, move |talk| {
            let stream = talk.student.0.stream.try_clone().expect("a stream can be cloned");
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                let line = line.parse().unwrap_or(Value::String(line));
                talk.note(&line);
                let Some(answer) = answer(&line) else { continue };
                talk.send(&format!("{answer}\n"));
                if closing == Closing::AfterAnswer {
                    break;
                }
            }
        })
    }

    /// `127.0.0.1:port`.
    pub(crate) fn address(&self) -> String {
        self.server.address()
    }

    /// Everything that it heard so far, heartbeats too.
    pub(crate) fn noted(&self) -> Vec<Noted> {
        self.shared.noted.lock().expect("no holder of this lock panics").clone()
    }

    /// The lines of this kind that it heard so far.
    pub(crate) fn heard(&self, is: impl Fn(&Value) -> bool) -> Vec<Value> {
        self.noted().into_iter().map(|noted| noted.line).filter(is).collect()
    }

    /// The lines that it heard so far and that are no heartbeats.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.heard(|line| line["TASK"] != "HEARTBEAT")
    }

    /// The requests of this task that it heard so far.
    pub(crate) fn asked(&self, task: &str) -> Vec<Value> {
        self.heard(|line| line["TASK"] == task)
    }

    /// How many lines of this kind it heard so far.
    pub(crate) fn count(&self, is: impl Fn(&Value) -> bool) -> usize {
        self.heard(is).len()
    }

    /// Waits until it has heard so many lines of this kind.
    pub(crate) fn wait_count(&self, what: &str, least: usize, is: impl Fn(&Value) -> bool) {
        wait_until(&format!("{}: {least} times {what}", self.shared.name), || {
            self.check();
            self.count(&is) >= least
        });
    }

    /// Panics if a thread of this peer has panicked, so that the test fails.
    fn check(&self) {
        let faults = self.shared.faults.lock().expect("no holder of this lock panics").clone();
        assert!(faults.is_empty(), "{}: {faults:?}; heard {:?}", self.shared.name, self.lines());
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
