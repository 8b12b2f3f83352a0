//! The connection of a simulated client, on which it sends one request at a time.
//!
//! ```text
//!   down ─ call ─> dialling ──> up: a request ──> its answer, a pause, the next request
//!    ^                │          │ lost, or no answer in time: the request may have been carried out or not
//!    └────────────────┴──────────┘
//! ```

use std::time::Duration;

use mutirao_wire::time::Time;
use serde_json::Value;

use super::actor::{Actor, take_line};
use super::context::{Check, Context};
use super::network::{Arrival, Conn, Host};

/// Timeout of a connection attempt.
const DIAL_WITHIN: Duration = Duration::from_secs(5);

/// What distinguishes one kind of client from another: its requests, and what it does with the answers.
pub(super) trait Client {
    /// What a request is about.
    type About;

    /// The machine that the next request goes to. `connected`: the one to which there is a connection.
    fn server(&mut self, connected: Option<Host>, context: &mut Context) -> Host;

    /// The next request. `None` if there is nothing to ask at the moment.
    fn ask(&mut self, context: &mut Context) -> Option<Request<Self::About>>;

    /// Handles a line. `asked`: the request that it answers, if it has the ID of the pending one.
    fn heard(
        &mut self,
        line: &Value,
        asked: Option<&Asked<Self::About>>,
        context: &mut Context,
    ) -> Result<Next, String>;

    /// Handles a failed connection, or a request without an answer.
    fn failed(&mut self, _asked: Option<Asked<Self::About>>) {}

    /// Handles the end of the faults.
    fn calm(&mut self, context: &mut Context);

    /// What it still waits for after the faults, for people.
    fn missing(&self) -> Option<String>;
}

/// A request.
pub(super) struct Request<About> {
    pub(super) line: Value,
    /// How long to wait for the answer.
    pub(super) patience: Duration,
    pub(super) about: About,
}

/// A request without an answer yet.
pub(super) struct Asked<About> {
    id: Value,
    until: Time,
    pub(super) about: About,
    pub(super) server: Host,
    /// When it was sent.
    pub(super) sent: Time,
}

/// What a client does after a line.
pub(super) enum Next {
    /// It waits on: the line was no answer.
    Wait,
    /// It sends the next request at this time.
    Ask(Time),
    /// Like `Ask`, but on a new connection.
    AskAnew(Time),
}

enum Line {
    Down,
    Dialling(Conn),
    /// Connected. Contains received bytes that are not a complete line yet.
    Up(Conn, Vec<u8>),
}

/// A client with its connection.
pub(super) struct Caller<C: Client> {
    host: Host,
    client: C,
    server: Host,
    line: Line,
    asked: Option<Asked<C::About>>,
    due: Time,
}

impl<C: Client> Caller<C> {
    pub(super) fn new(host: Host, client: C, now: Time) -> Caller<C> {
        Caller { host, client, server: host, line: Line::Down, asked: None, due: now }
    }

    fn hang_up(&mut self, context: &mut Context) {
        if let Line::Up(conn, _) = std::mem::replace(&mut self.line, Line::Down) {
            context.close(self.host, conn);
        }
        self.due = self.due.max(context.soon(1, 500));
    }

    fn fail(&mut self, context: &mut Context) {
        self.hang_up(context);
        self.client.failed(self.asked.take());
    }

    fn ask(&mut self, conn: Conn, context: &mut Context) -> Check {
        let Some(Request { line, patience, about }) = self.client.ask(context) else {
            self.due = context.soon(10, 2000);
            return Ok(());
        };
        let server = self.server;
        let sent = context.now;
        self.asked = Some(Asked { id: line["ID"].clone(), until: sent + patience, about, server, sent });
        context.send(self.host, conn, format!("{line}\n").into_bytes())
    }

    fn heard(&mut self, line: &Value, context: &mut Context) -> Check {
        let asked = self.asked.as_ref().filter(|asked| asked.id == line["ID"]);
        match self.client.heard(line, asked, context)? {
            Next::Wait => {}
            Next::Ask(due) => (self.asked, self.due) = (None, due),
            Next::AskAnew(due) => {
                self.asked = None;
                self.due = due;
                self.hang_up(context);
            }
        }
        Ok(())
    }
}

impl<C: Client> Actor for Caller<C> {
    fn deadline(&self) -> Option<Time> {
        match (&self.line, &self.asked) {
            (Line::Dialling(_), _) => None,
            (_, Some(asked)) => Some(asked.until),
            (_, None) => Some(self.due),
        }
    }

    fn tick(&mut self, context: &mut Context) -> Check {
        match self.line {
            Line::Dialling(_) => {}
            Line::Down => {
                self.server = self.client.server(None, context);
                self.line = Line::Dialling(context.call(self.host, self.server, DIAL_WITHIN));
            }
            Line::Up(..) if self.asked.is_some() => self.fail(context),
            Line::Up(conn, _) => match self.client.server(Some(self.server), context) {
                server if server == self.server => return self.ask(conn, context),
                _ => self.hang_up(context),
            },
        }
        Ok(())
    }

    fn arrival(&mut self, arrival: Arrival, context: &mut Context) -> Check {
        match (arrival, &mut self.line) {
            (Arrival::Connected { conn }, Line::Dialling(mine)) if conn == *mine => {
                self.line = Line::Up(conn, Vec::new());
                self.due = context.now;
            }
            (Arrival::Refused { conn, .. }, Line::Dialling(mine)) if conn == *mine => self.fail(context),
            (Arrival::Closed { conn }, Line::Up(mine, _)) if conn == *mine => self.fail(context),
            (Arrival::Bytes { conn, bytes }, Line::Up(mine, read)) if conn == *mine => {
                read.extend(bytes);
                while let Line::Up(_, read) = &mut self.line
                    && let Some(line) = take_line(read)
                {
                    self.heard(&line, context)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn calm(&mut self, context: &mut Context) {
        self.client.calm(context);
    }

    fn missing(&self) -> Option<String> {
        self.client.missing()
    }
}
