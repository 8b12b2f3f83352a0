//! The mapping between poll tokens and event sources.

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
/// The socket of gossip.
pub(crate) const GOSSIP: Token = Token(5);

/// Even, so that connections have even tokens and connection attempts odd ones.
const FIRST: usize = 6;

/// An event source. Slots are reused, so a late event may refer to the successor in a slot. So every event is only a
/// hint to check that slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// [`WAKER`].
    Waker,
    /// [`LISTENER`].
    Listener,
    /// [`SIGNALS`].
    Signals,
    /// [`ALARM`].
    Alarm,
    /// [`DISCOVERY`].
    Discovery,
    /// [`GOSSIP`].
    Gossip,
    /// The connection in this slot.
    Connection(usize),
    /// The connection attempt in this slot of the dialer.
    Dial(usize),
}

/// The token of the connection in a slot.
pub(crate) const fn connection(slot: usize) -> Token {
    Token(FIRST + 2 * slot)
}

/// The token of the connection attempt in a slot.
pub(crate) const fn dial(slot: usize) -> Token {
    Token(FIRST + 2 * slot + 1)
}

/// The source that a token refers to.
pub(crate) const fn source(token: Token) -> Source {
    match token.0 {
        0 => Source::Waker,
        1 => Source::Listener,
        2 => Source::Signals,
        3 => Source::Alarm,
        4 => Source::Discovery,
        5 => Source::Gossip,
        number if number % 2 == 0 => Source::Connection((number - FIRST) / 2),
        number => Source::Dial((number - FIRST) / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_read_back() {
        assert_eq!(source(WAKER), Source::Waker);
        assert_eq!(source(LISTENER), Source::Listener);
        assert_eq!(source(SIGNALS), Source::Signals);
        assert_eq!(source(ALARM), Source::Alarm);
        assert_eq!(source(DISCOVERY), Source::Discovery);
        assert_eq!(source(GOSSIP), Source::Gossip);
        for slot in [0, 1, 2, 77, 1_000_000] {
            assert_eq!(source(connection(slot)), Source::Connection(slot));
            assert_eq!(source(dial(slot)), Source::Dial(slot));
        }
    }
}
