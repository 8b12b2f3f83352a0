//! A stream of one node: its events, or the changes of its values. It reconnects after each failure.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire as wire;
use mutirao_wire::{Address, Body, Event, Message};

use super::ask::{AskError, line};
use super::connection::{Connection, ConnectionError};
use super::credentials::Credentials;

/// Pause before reconnecting. It is short because events during an outage are lost.
const PAUSE: Duration = Duration::from_millis(200);

/// Time limit for the connection and for the answer that starts the stream.
const PATIENCE: Duration = Duration::from_secs(5);

/// Result of waiting for events.
#[derive(Debug)]
pub enum StreamEvent<T = Event> {
    /// The stream started, or started again. Earlier events are not reported.
    Begun,
    /// An event.
    Event(T),
    /// The stream failed or could not start. Reported once for each outage, and whenever the credentials are refused.
    Lost(AskError),
    /// No event within the time.
    Nothing,
}

/// An event stream that reconnects indefinitely.
pub struct EventStream<T = Event> {
    client: Connection,
    /// What starts the stream.
    request: Body,
    /// Takes the event out of a message.
    pick: fn(Body) -> Option<T>,
    stands: bool,
    /// Whether the current outage has been reported.
    told: bool,
    /// Earliest time of the next attempt to connect.
    again: Instant,
}

impl EventStream {
    /// Creates a stream for this node. It does not connect yet.
    pub fn new(address: Address, credentials: Credentials) -> EventStream {
        let pick = |body| if let Body::Event(event) = body { Some(*event) } else { None };
        EventStream::of(Connection::new(address, PATIENCE).showing(credentials), Body::Events, pick)
    }
}

impl<T> EventStream<T> {
    pub(super) fn of(client: Connection, request: Body, pick: fn(Body) -> Option<T>) -> EventStream<T> {
        EventStream { client, request, pick, stands: false, told: false, again: Instant::now() }
    }

    /// Makes the first attempt to connect.
    pub(super) fn begun(mut self) -> Result<EventStream<T>, AskError> {
        if let StreamEvent::Lost(error) = self.next(Duration::ZERO) { Err(error) } else { Ok(self) }
    }

    /// Returns what happens within about `within`. Starting the stream may take up to 5 s longer.
    pub fn next(&mut self, within: Duration) -> StreamEvent<T> {
        let deadline = Instant::now() + within;
        if !self.stands {
            sleep(self.again.min(deadline).saturating_duration_since(Instant::now()));
            if self.again > deadline {
                return StreamEvent::Nothing;
            }
            return match self.begin() {
                Ok(()) => {
                    self.stands = true;
                    self.told = false;
                    StreamEvent::Begun
                }
                Err(error) => self.lost(error),
            };
        }
        match self.client.next_line(Some(deadline)) {
            Ok(Some(line)) => match wire::decode(line.as_bytes()).map(|message| (self.pick)(message.body)) {
                Ok(Some(event)) => StreamEvent::Event(event),
                // Ignore unknown messages, which a newer node may send.
                _ => StreamEvent::Nothing,
            },
            Ok(None) => self.lost(ConnectionError::Closed(self.client.address().clone()).into()),
            Err(ConnectionError::NoAnswer(..)) => StreamEvent::Nothing,
            Err(error) => self.lost(error.into()),
        }
    }

    fn begin(&mut self) -> Result<(), AskError> {
        self.client.send_bytes(&line(&Message::plain(self.request.clone()))?)?;
        let address = self.client.address().clone();
        let answer = self.client.answer(Some(Instant::now() + self.client.patience))?;
        match wire::decode(answer.as_bytes()).map(|message| message.body) {
            Ok(Body::EventsAnswer { .. } | Body::WatchAnswer) => Ok(()),
            Ok(Body::Error(error)) => Err(AskError::Refused(address, *error)),
            _ => Err(AskError::Unexpected(address, answer.chars().take(200).collect())),
        }
    }

    /// Ends the connection. The next one begins after a pause.
    pub(super) fn restart(&mut self) {
        self.client.hang_up();
        self.stands = false;
        self.again = Instant::now() + PAUSE;
    }

    fn lost(&mut self, error: AskError) -> StreamEvent<T> {
        self.restart();
        let is_known = std::mem::replace(&mut self.told, true) && !error.is_denied();
        if is_known { StreamEvent::Nothing } else { StreamEvent::Lost(error) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};

    use super::*;
    use crate::scripted::peer;

    #[test]
    fn a_stream_that_breaks_is_told_once_and_begun_again() {
        let mut calls = 0;
        let address = peer(move |mut stream| {
            calls += 1;
            stream.read_line(&mut String::new()).unwrap();
            // The second connection gets an error.
            if calls != 2 {
                let text = format!(
                    "{{\"TASK\":\"EVENTS\",\"RESPONSE\":\"OK\",\"SEQ\":0}}\n\
                     {{\"TASK\":\"EVENTS\",\"SEQ\":{calls},\"EVENT\":\"SATURATED\",\"DETAIL\":\"call {calls}\"}}\n"
                );
                stream.get_mut().write_all(text.as_bytes()).unwrap();
            }
        });
        let mut following = EventStream::new(address, Credentials::default());
        let mut told = Vec::new();
        while told.len() < 5 {
            told.push(match following.next(Duration::from_secs(20)) {
                StreamEvent::Begun => "begun".to_owned(),
                StreamEvent::Event(event) => event.detail,
                StreamEvent::Lost(_) => "lost".to_owned(),
                StreamEvent::Nothing => continue,
            });
        }
        assert_eq!(told, ["begun", "call 1", "lost", "begun", "call 3"]);
    }

    #[test]
    fn silence_is_no_loss() {
        let address = peer(|mut stream| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"{\"TASK\":\"EVENTS\",\"RESPONSE\":\"OK\",\"SEQ\":0}\n").unwrap();
            // Wait until the client closes the connection.
            let _ = stream.read_line(&mut String::new());
        });
        let mut following = EventStream::new(address, Credentials::default());
        assert!(matches!(following.next(Duration::from_secs(20)), StreamEvent::Begun));
        assert!(matches!(following.next(Duration::from_millis(5)), StreamEvent::Nothing));
        assert!(following.stands);
    }
}
