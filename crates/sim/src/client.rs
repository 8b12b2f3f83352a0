//! The connection of a simulated client, on which it sends one request at a time.
//!
//! ```text
//!   down ──────> connecting ──> up: a request ──> its answer, a delay, the next request
//!    ^                │          │ lost, or no answer in time: the request may have been carried out or not
//!    └────────────────┴──────────┘
//! ```

use std::time::Duration;

use mutirao_wire::time::Time;
use serde_json::Value;

use super::actor::{SimActor, take_line};
use super::context::{InvariantResult, SimContext};
use super::network::{HostId, NetworkEvent, SimConnId};

/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The behaviour of a simulated client: which requests it sends, and how it handles the answers.
pub(super) trait SimClient {
    /// Describes the operation that a request performs.
    type Operation;

    /// Whether each request gets its number as `ID`, by which its answer is recognised.
    const NUMBERS_REQUESTS: bool = true;

    /// Chooses the machine for the next request. `connected` is the machine that the client is connected to, if any.
    fn choose_server(&mut self, connected: Option<HostId>, context: &mut SimContext) -> HostId;

    /// Builds the next request. Returns `None` if the client has nothing to send at the moment.
    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<Self::Operation>>;

    /// Handles a received line. `pending` is the outstanding request, if the line carries its ID.
    fn on_message(
        &mut self,
        line: &Value,
        pending: Option<&SentRequest<Self::Operation>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String>;

    /// Handles a failed connection, or a request without an answer.
    fn on_failure(&mut self, _asked: Option<SentRequest<Self::Operation>>) {}

    /// Called when fault injection stops.
    fn on_faults_stopped(&mut self, _context: &mut SimContext) {}

    /// Describes what the client is still waiting for after faults have stopped.
    fn waiting_for(&self) -> Option<String> {
        None
    }
}

/// A request that a client wants to send.
pub(super) struct ClientRequest<About> {
    pub(super) line: Value,
    /// How long to wait for the answer.
    pub(super) timeout: Duration,
    pub(super) operation: About,
}

/// A request that has been sent but not yet answered.
pub(super) struct SentRequest<About> {
    id: Value,
    deadline: Time,
    pub(super) operation: About,
    pub(super) server: HostId,
    /// When the request was sent.
    pub(super) sent: Time,
}

/// A client's next action after receiving a line.
pub(super) enum ClientAction {
    /// Keep waiting, because the line was not the answer.
    Wait,
    /// Send the next request at this time.
    SendAt(Time),
    /// Like `SendAt`, but on a new connection.
    ReconnectAndSendAt(Time),
}

enum ClientConnState {
    Down,
    Connecting(SimConnId),
    /// Connected. Contains received bytes that are not a complete line yet.
    Up(SimConnId, Vec<u8>),
}

/// A client with its connection.
pub(super) struct ClientActor<C: SimClient> {
    host: HostId,
    client: C,
    request_count: u64,
    server: HostId,
    state: ClientConnState,
    pending: Option<SentRequest<C::Operation>>,
    due: Time,
}

impl<C: SimClient> ClientActor<C> {
    pub(super) fn new(host: HostId, client: C, now: Time) -> ClientActor<C> {
        ClientActor {
            host,
            client,
            request_count: 0,
            server: host,
            state: ClientConnState::Down,
            pending: None,
            due: now,
        }
    }

    fn disconnect(&mut self, context: &mut SimContext) {
        if let ClientConnState::Up(conn, _) = std::mem::replace(&mut self.state, ClientConnState::Down) {
            context.close(self.host, conn);
        }
        self.due = self.due.max(context.random_time(1, 500));
    }

    fn fail(&mut self, context: &mut SimContext) {
        self.disconnect(context);
        self.client.on_failure(self.pending.take());
    }

    fn send_request(&mut self, conn: SimConnId, context: &mut SimContext) -> InvariantResult {
        let Some(ClientRequest { mut line, timeout, operation }) = self.client.next_request(context) else {
            self.due = context.random_time(10, 2000);
            return Ok(());
        };
        if C::NUMBERS_REQUESTS {
            self.request_count += 1;
            line["ID"] = self.request_count.to_string().into();
        }
        let server = self.server;
        let sent = context.now;
        self.pending = Some(SentRequest { id: line["ID"].clone(), deadline: sent + timeout, operation, server, sent });
        context.send(self.host, conn, format!("{line}\n").into_bytes())
    }

    fn on_message(&mut self, line: &Value, context: &mut SimContext) -> InvariantResult {
        let pending = self.pending.as_ref().filter(|pending| pending.id == line["ID"]);
        match self.client.on_message(line, pending, context)? {
            ClientAction::Wait => {}
            ClientAction::SendAt(due) => (self.pending, self.due) = (None, due),
            ClientAction::ReconnectAndSendAt(due) => {
                self.pending = None;
                self.due = due;
                self.disconnect(context);
            }
        }
        Ok(())
    }
}

impl<C: SimClient> SimActor for ClientActor<C> {
    fn deadline(&self) -> Option<Time> {
        match (&self.state, &self.pending) {
            (ClientConnState::Connecting(_), _) => None,
            (_, Some(pending)) => Some(pending.deadline),
            (_, None) => Some(self.due),
        }
    }

    fn tick(&mut self, context: &mut SimContext) -> InvariantResult {
        match self.state {
            ClientConnState::Connecting(_) => {}
            ClientConnState::Down => {
                self.server = self.client.choose_server(None, context);
                self.state = ClientConnState::Connecting(context.connect(self.host, self.server, CONNECT_TIMEOUT));
            }
            ClientConnState::Up(..) if self.pending.is_some() => self.fail(context),
            ClientConnState::Up(conn, _) => match self.client.choose_server(Some(self.server), context) {
                server if server == self.server => return self.send_request(conn, context),
                _ => self.disconnect(context),
            },
        }
        Ok(())
    }

    fn on_arrival(&mut self, arrival: NetworkEvent, context: &mut SimContext) -> InvariantResult {
        match (arrival, &mut self.state) {
            (NetworkEvent::Connected { conn }, ClientConnState::Connecting(mine)) if conn == *mine => {
                self.state = ClientConnState::Up(conn, Vec::new());
                self.due = context.now;
            }
            (NetworkEvent::Refused { conn, .. }, ClientConnState::Connecting(mine)) if conn == *mine => {
                self.fail(context)
            }
            (NetworkEvent::Closed { conn }, ClientConnState::Up(mine, _)) if conn == *mine => self.fail(context),
            (NetworkEvent::Bytes { conn, bytes }, ClientConnState::Up(mine, read)) if conn == *mine => {
                read.extend(bytes);
                while let ClientConnState::Up(_, read) = &mut self.state
                    && let Some(line) = take_line(read)
                {
                    self.on_message(&line, context)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_faults_stopped(&mut self, context: &mut SimContext) {
        self.client.on_faults_stopped(context);
    }

    fn waiting_for(&self) -> Option<String> {
        self.client.waiting_for()
    }
}
