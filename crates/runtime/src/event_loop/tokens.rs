//! The mapping between poll tokens and event sources.
//!
//! A *token* is the number by which mio identifies an event's source. A *slot* is an index into the table of
//! connections, or into that of connection attempts.

use mio::Token;

/// Messages from other threads.
pub(crate) const WAKER: Token = Token(0);
/// The listening socket.
pub(crate) const LISTENER: Token = Token(1);
/// Requests to stop from outside, such as signals.
pub(crate) const SIGNALS: Token = Token(2);
/// The alarm for the next deadline.
pub(crate) const ALARM: Token = Token(3);
/// The discovery socket.
pub(crate) const DISCOVERY: Token = Token(4);
/// The gossip socket.
pub(crate) const GOSSIP: Token = Token(5);
/// Answers of the processes that serve jobs without a thread.
#[cfg(any(target_os = "linux", test))]
pub(crate) const ANSWERS: Token = Token(6);

/// The first token for slots. It is even, so that connections get even tokens and connection attempts odd ones.
const FIRST_SLOT_TOKEN: usize = 8;

/// The source of a poll event. Slots are reused, so a stale event may reach a slot's new occupant. Events are therefore
/// only hints to check the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventSource {
    Waker,
    Listener,
    Signals,
    Alarm,
    Discovery,
    Gossip,
    Answers,
    /// The connection in this slot.
    Connection(usize),
    /// The connection attempt in this slot of the dialer.
    Dial(usize),
}

/// The token of the connection in a slot.
pub(crate) const fn connection(slot: usize) -> Token {
    Token(FIRST_SLOT_TOKEN + 2 * slot)
}

/// The token of the connection attempt in a slot.
pub(crate) const fn dial(slot: usize) -> Token {
    Token(FIRST_SLOT_TOKEN + 2 * slot + 1)
}

/// The source that a token refers to.
pub(crate) const fn source(token: Token) -> EventSource {
    match token.0 {
        0 => EventSource::Waker,
        1 => EventSource::Listener,
        2 => EventSource::Signals,
        3 => EventSource::Alarm,
        4 => EventSource::Discovery,
        5 => EventSource::Gossip,
        6 => EventSource::Answers,
        number if number % 2 == 0 => EventSource::Connection((number - FIRST_SLOT_TOKEN) / 2),
        number => EventSource::Dial((number - FIRST_SLOT_TOKEN) / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip() {
        assert_eq!(source(WAKER), EventSource::Waker);
        assert_eq!(source(LISTENER), EventSource::Listener);
        assert_eq!(source(SIGNALS), EventSource::Signals);
        assert_eq!(source(ALARM), EventSource::Alarm);
        assert_eq!(source(DISCOVERY), EventSource::Discovery);
        assert_eq!(source(GOSSIP), EventSource::Gossip);
        assert_eq!(source(ANSWERS), EventSource::Answers);
        for slot in [0, 1, 2, 77, 1_000_000] {
            assert_eq!(source(connection(slot)), EventSource::Connection(slot));
            assert_eq!(source(dial(slot)), EventSource::Dial(slot));
        }
    }
}
