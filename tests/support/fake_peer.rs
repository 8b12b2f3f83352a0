//! Peers that the test plays, written by protocol.md alone.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use super::ports::free_port;
use super::server::Server;

/// When a fake peer closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// After each answer, as the seed does.
    AfterAnswer,
    /// When the other side does.
    Never,
}

/// A listener that answers lines and keeps them. Gone, with its connections, when dropped.
pub(crate) struct FakePeer {
    server: Server,
    heard: Arc<Mutex<Vec<String>>>,
}

impl FakePeer {
    /// The `SERVER_ID` of a [native](FakePeer::native) peer.
    pub(crate) const ID: &str = "5c0de9ee-0000-4000-8000-000000000001";

    /// Listens on `port` and answers each line with `answer` and a newline.
    pub(crate) fn start(port: u16, answer: &str, closing: Closing) -> FakePeer {
        let answer = answer.to_owned();
        FakePeer::answering(port, closing, move |_| Some(answer.clone()))
    }

    /// An idle master that offers these `SERVICES`. It answers heartbeats itself, and all else with what `answer` returns
    /// and the `ID` of the request.
    pub(crate) fn native(
        services: &Value,
        answer: impl Fn(&Value) -> Option<Value> + Send + Sync + 'static,
    ) -> FakePeer {
        let port = free_port();
        let presence = json!({
            "TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": FakePeer::ID, "NAME": "scripted",
            "ADDRESS": format!("127.0.0.1:{port}"), "ROLE": "master", "GROUP": "default", "CPU": 0.0, "MEMORY": 0.0,
            "PENDING": 0, "RUNNING": 0, "WORKERS": 0, "SATURATED": false, "SERVICES": services,
        });
        FakePeer::answering(port, Closing::Never, move |line| {
            let request: Value = line.parse().unwrap_or_default();
            let mut answer = if request["TASK"] == "HEARTBEAT" { presence.clone() } else { answer(&request)? };
            if let Some(id) = request.get("ID") {
                answer["ID"] = id.clone();
            }
            Some(answer.to_string())
        })
    }

    /// Listens on `port` and answers each line with what `answer` returns, if anything, and a newline.
    pub(crate) fn answering(
        port: u16,
        closing: Closing,
        answer: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
    ) -> FakePeer {
        let heard = Arc::<Mutex<Vec<String>>>::default();
        let noted = Arc::clone(&heard);
        let serve = move |mut stream: &TcpStream, _| {
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                noted.lock().expect("no holder of this lock panics").push(line.clone());
                let Some(answer) = answer(&line) else { continue };
                if stream.write_all(format!("{answer}\n").as_bytes()).is_err() || closing == Closing::AfterAnswer {
                    break;
                }
            }
        };
        FakePeer { server: Server::on(port, Arc::new(serve)), heard }
    }

    /// `127.0.0.1:port`.
    pub(crate) fn address(&self) -> String {
        self.server.address()
    }

    /// The lines that it was sent so far.
    pub(crate) fn heard(&self) -> Vec<String> {
        self.heard.lock().expect("no holder of this lock panics").clone()
    }

    /// The requests of this task that it was sent so far.
    pub(crate) fn asked(&self, task: &str) -> Vec<Value> {
        let requests = self.heard().into_iter().filter_map(|line| line.parse::<Value>().ok());
        requests.filter(|request| request["TASK"] == task).collect()
    }
}
