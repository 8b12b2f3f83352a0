//! A subscription to one node's events or value changes, which reconnects after every failure.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire as wire;
use mutirao_wire::{Address, Body, Event, Message};

use super::ask::{AskError, encode_line};
use super::connection::{Connection, ConnectionError};
use super::credentials::Credentials;

/// The delay before reconnecting. It is short because events during an outage are lost.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Time limit for the connection and for the answer that starts the stream.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Result of waiting for events.
#[derive(Debug)]
pub enum StreamEvent<T = Event> {
    /// The stream started, or started again. Earlier events are not reported.
    Connected,
    Event(T),
    /// The stream failed or could not start. Reported once for each outage, and whenever the credentials are refused.
    Lost(AskError),
    /// No event arrived before the timeout.
    Nothing,
}

/// An event stream that reconnects indefinitely.
pub struct EventStream<T = Event> {
    client: Connection,
    /// The request that starts the stream.
    request: Body,
    /// Extracts the event from a message.
    extract: fn(Body) -> Option<T>,
    is_connected: bool,
    /// Whether the current outage has been reported.
    reported_outage: bool,
    /// Earliest time of the next attempt to connect.
    reconnect_at: Instant,
}

impl EventStream {
    /// Creates a stream for this node. It does not connect yet.
    pub fn new(address: Address, credentials: Credentials) -> EventStream {
        let extract = |body| if let Body::Event(event) = body { Some(*event) } else { None };
        EventStream::of(Connection::new(address, CONNECT_TIMEOUT).with_credentials(credentials), Body::Events, extract)
    }
}

impl<T> EventStream<T> {
    pub(super) fn of(client: Connection, request: Body, extract: fn(Body) -> Option<T>) -> EventStream<T> {
        EventStream {
            client,
            request,
            extract,
            is_connected: false,
            reported_outage: false,
            reconnect_at: Instant::now(),
        }
    }

    /// Makes the first attempt to connect.
    pub(super) fn connected(mut self) -> Result<EventStream<T>, AskError> {
        if let StreamEvent::Lost(error) = self.next(Duration::ZERO) { Err(error) } else { Ok(self) }
    }

    /// Waits up to about `within` for the next event. Connecting may take up to 5 s longer.
    pub fn next(&mut self, within: Duration) -> StreamEvent<T> {
        let deadline = Instant::now() + within;
        if !self.is_connected {
            sleep(self.reconnect_at.min(deadline).saturating_duration_since(Instant::now()));
            if self.reconnect_at > deadline {
                return StreamEvent::Nothing;
            }
            return match self.subscribe() {
                Ok(()) => {
                    self.is_connected = true;
                    self.reported_outage = false;
                    StreamEvent::Connected
                }
                Err(error) => self.on_lost(error),
            };
        }
        match self.client.next_line(Some(deadline)) {
            Ok(Some(line)) => match wire::decode(line.as_bytes()).map(|message| (self.extract)(message.body)) {
                Ok(Some(event)) => StreamEvent::Event(event),
                // Ignore unknown messages, which a newer node may send.
                _ => StreamEvent::Nothing,
            },
            Ok(None) => self.on_lost(ConnectionError::Closed(self.client.address().clone()).into()),
            Err(ConnectionError::NoAnswer(..)) => StreamEvent::Nothing,
            Err(error) => self.on_lost(error.into()),
        }
    }

    fn subscribe(&mut self) -> Result<(), AskError> {
        self.client.send_bytes(&encode_line(&Message::plain(self.request.clone()))?)?;
        let address = self.client.address().clone();
        let answer = self.client.answer(Some(Instant::now() + self.client.timeout))?;
        match wire::decode(answer.as_bytes()).map(|message| message.body) {
            Ok(Body::EventsAnswer { .. } | Body::WatchAnswer) => Ok(()),
            Ok(Body::Error(error)) => Err(AskError::Refused(address, *error)),
            _ => Err(AskError::Unexpected(address, answer.chars().take(200).collect())),
        }
    }

    /// Disconnects, and schedules a reconnection.
    pub(super) fn restart(&mut self) {
        self.client.disconnect();
        self.is_connected = false;
        self.reconnect_at = Instant::now() + RECONNECT_DELAY;
    }

    fn on_lost(&mut self, error: AskError) -> StreamEvent<T> {
        self.restart();
        let is_known = std::mem::replace(&mut self.reported_outage, true) && !error.is_denied();
        if is_known { StreamEvent::Nothing } else { StreamEvent::Lost(error) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};

    use super::*;
    use crate::scripted::peer;

    #[test]
    fn a_broken_stream_is_reported_once_and_reconnects() {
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
        let mut events = Vec::new();
        while events.len() < 5 {
            events.push(match following.next(Duration::from_secs(20)) {
                StreamEvent::Connected => "begun".to_owned(),
                StreamEvent::Event(event) => event.detail,
                StreamEvent::Lost(_) => "lost".to_owned(),
                StreamEvent::Nothing => continue,
            });
        }
        assert_eq!(events, ["begun", "call 1", "lost", "begun", "call 3"]);
    }

    #[test]
    fn an_idle_stream_is_not_reported_as_lost() {
        let address = peer(|mut stream| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"{\"TASK\":\"EVENTS\",\"RESPONSE\":\"OK\",\"SEQ\":0}\n").unwrap();
            // Wait until the client closes the connection.
            let _ = stream.read_line(&mut String::new());
        });
        let mut following = EventStream::new(address, Credentials::default());
        assert!(matches!(following.next(Duration::from_secs(20)), StreamEvent::Connected));
        assert!(matches!(following.next(Duration::from_millis(5)), StreamEvent::Nothing));
        assert!(following.is_connected);
    }
}
