//! Opens connections: looks up names, tries each address in turn, and gives up at a deadline.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry};
use mutirao_sorted::SortedSet;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Host};
use slab::Slab;

use super::resolver::Resolver;
use crate::event_loop::timers::{TimerOwner, Timers};
use crate::event_loop::tokens;

/// The result of a connection attempt.
#[derive(Debug)]
pub(crate) enum Dialled {
    /// The connection is open. The caller registers it under its own token.
    Connected {
        /// The link id of the request.
        link: LinkId,
        /// The requested address.
        address: Address,
        /// The connection.
        stream: TcpStream,
    },
    /// The connection could not be opened.
    Refused {
        /// The link id of the request.
        link: LinkId,
        /// The called address.
        address: Address,
        /// The reason, for people.
        reason: String,
    },
}

/// What the dialer needs from the event loop.
pub(crate) struct Context<'a> {
    /// Registers sockets.
    pub(crate) registry: &'a Registry,
    /// Arms deadlines.
    pub(crate) timers: &'a mut Timers,
    /// The time of this turn.
    pub(crate) now: Time,
}

/// All running connection attempts.
pub(crate) struct Dialer {
    dials: Slab<Dial>,
    resolver: Resolver,
    /// Names that are being looked up. One look-up serves all attempts that wait for the name, even later ones. So a
    /// slow name server cannot pile up look-ups.
    looked_up: SortedSet<String>,
}

struct Dial {
    link: LinkId,
    address: Address,
    /// Where that address is reached now.
    route: Address,
    within: Duration,
    /// Deadline of the whole attempt.
    deadline: Time,
    /// The time of the armed timer: the end of the current address's share, or of the look-up.
    armed: Time,
    /// Addresses that are still to be tried.
    left: VecDeque<SocketAddr>,
    /// The address that is being tried. `None` during the name look-up.
    trying: Option<(SocketAddr, TcpStream)>,
    /// Why the last address failed.
    failure: Option<String>,
}

impl Dialer {
    /// A dialer without attempts.
    pub(crate) fn new(resolver: Resolver) -> Dialer {
        Dialer { dials: Slab::new(), resolver, looked_up: SortedSet::new() }
    }

    /// Begins an attempt. Returns its result if it is known at once; otherwise a later call returns it.
    pub(crate) fn open(
        &mut self,
        link: LinkId,
        address: Address,
        within: Duration,
        context: &mut Context<'_>,
    ) -> Option<Dialled> {
        let deadline = context.now + within;
        let route = mutirao_transport::routes::to(&address);
        let left = route.socket().into_iter().collect();
        let mut dial =
            Dial { link, address, route, within, deadline, armed: Time::FAR, left, trying: None, failure: None };
        if !dial.left.is_empty() {
            let key = self.dials.insert(dial);
            return self.try_next(key, context);
        }
        let name = dial.route.host.to_string();
        if !self.looked_up.contains(&name) {
            if let Err(error) = self.resolver.resolve(&name, self.looked_up.len()) {
                return Some(Dialled::Refused {
                    link,
                    address: dial.address,
                    reason: format!("cannot look up {name}: {error}"),
                });
            }
            self.looked_up.insert(name);
        }
        dial.armed = deadline;
        let key = self.dials.insert(dial);
        context.timers.arm(deadline, TimerOwner::Dial(index(key)));
        None
    }

    /// Cancels an attempt. Returns whether there was one.
    pub(crate) fn cancel(&mut self, link: LinkId, timers: &mut Timers) -> bool {
        let Some((key, _)) = self.dials.iter().find(|(_, dial)| dial.link == link) else { return false };
        self.remove(key, timers);
        true
    }

    /// Continues all attempts that wait for this name.
    pub(crate) fn resolved(
        &mut self,
        name: &str,
        found: &Result<Vec<IpAddr>, String>,
        context: &mut Context<'_>,
    ) -> Vec<Dialled> {
        self.looked_up.remove(name);
        let waits = |dial: &Dial| matches!(dial.looks_up(), Some(Host::Name(wanted)) if wanted == name);
        let waiting: Vec<usize> = self.dials.iter().filter(|(_, dial)| waits(dial)).map(|(key, _)| key).collect();
        let mut results = Vec::new();
        for key in waiting {
            let dial = &mut self.dials[key];
            match found {
                Ok(addresses) => dial.left.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, dial.route.port))),
                Err(reason) => dial.failure = Some(reason.clone()),
            }
            results.extend(self.try_next(key, context));
        }
        results
    }

    /// Handles an event of an attempt's socket.
    pub(crate) fn ready(&mut self, key: usize, context: &mut Context<'_>) -> Option<Dialled> {
        let dial = self.dials.get_mut(key)?;
        let (address, stream) = dial.trying.as_ref()?;
        match connected(stream) {
            Ok(false) => None,
            Ok(true) => {
                let dial = self.remove(key, context.timers);
                let (_, stream) = dial.trying?;
                Some(Dialled::Connected { link: dial.link, address: dial.address, stream })
            }
            Err(error) => {
                dial.failure = Some(explain(*address, &error));
                self.try_next(key, context)
            }
        }
    }

    /// Handles the timer of an attempt.
    pub(crate) fn expired(&mut self, key: usize, context: &mut Context<'_>) -> Option<Dialled> {
        let dial = self.dials.get_mut(key)?;
        // The timer has fired and no longer exists.
        dial.armed = Time::FAR;
        if let Some((address, _)) = &dial.trying {
            dial.failure = Some(format!("{address} did not answer in time"));
        } else {
            dial.failure = Some(format!("looking up {} took more than {:?}", dial.route.host, dial.within));
        }
        self.try_next(key, context)
    }

    /// Tries addresses until one is being connected. Each gets an equal share of the remaining time.
    fn try_next(&mut self, key: usize, context: &mut Context<'_>) -> Option<Dialled> {
        let dial = self.dials.get_mut(key)?;
        // Dropping the old socket also removes it from the poll.
        dial.trying = None;
        context.timers.cancel(dial.armed, TimerOwner::Dial(index(key)));
        dial.armed = Time::FAR;
        while context.now < dial.deadline
            && let Some(address) = dial.left.pop_front()
        {
            let begun = TcpStream::connect(address).and_then(|mut stream| {
                let interest = Interest::READABLE | Interest::WRITABLE;
                context.registry.register(&mut stream, tokens::dial(key), interest)?;
                Ok(stream)
            });
            match begun {
                Ok(stream) => {
                    let tries = u32::try_from(dial.left.len() + 1).unwrap_or(u32::MAX);
                    dial.trying = Some((address, stream));
                    dial.armed = context.now + dial.deadline.since(context.now) / tries;
                    context.timers.arm(dial.armed, TimerOwner::Dial(index(key)));
                    return None;
                }
                Err(error) => dial.failure = Some(explain(address, &error)),
            }
        }
        let dial = self.remove(key, context.timers);
        let reason = dial.failure.unwrap_or_else(|| format!("no answer within {:?}", dial.within));
        Some(Dialled::Refused { link: dial.link, address: dial.address, reason })
    }

    fn remove(&mut self, key: usize, timers: &mut Timers) -> Dial {
        let dial = self.dials.remove(key);
        timers.cancel(dial.armed, TimerOwner::Dial(index(key)));
        dial
    }
}

impl Dial {
    /// The name that this attempt waits for.
    fn looks_up(&self) -> Option<&Host> {
        (self.trying.is_none() && self.left.is_empty() && self.failure.is_none()).then_some(&self.route.host)
    }
}

/// The dialer has few slots: one per link that the core wants.
fn index(key: usize) -> u32 {
    u32::try_from(key).unwrap_or(u32::MAX)
}

/// Whether the connection is established.
fn connected(stream: &TcpStream) -> io::Result<bool> {
    if let Some(error) = stream.take_error()? {
        return Err(error);
    }
    let remote = match stream.peer_addr() {
        Ok(remote) => remote,
        Err(error) if error.kind() == ErrorKind::NotConnected => return Ok(false),
        Err(error) => return Err(error),
    };
    // If nobody listens on a port of the ephemeral range, the system may give it to the caller itself. The socket
    // then connects to itself by a simultaneous open.
    if stream.local_addr()? == remote {
        return Err(io::Error::new(ErrorKind::ConnectionRefused, "connected to itself"));
    }
    Ok(true)
}

fn explain(address: SocketAddr, error: &io::Error) -> String {
    let why = match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused; nobody listens there".to_owned(),
        ErrorKind::HostUnreachable => "no route to the host".to_owned(),
        ErrorKind::NetworkUnreachable => "no route to the network".to_owned(),
        ErrorKind::TimedOut => "no answer".to_owned(),
        ErrorKind::ConnectionReset => "connection reset".to_owned(),
        _ => error.to_string(),
    };
    format!("{address}: {why}")
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use mio::{Events, Poll};

    use super::*;
    use crate::event_loop::clock::Clock;
    use crate::event_loop::mailbox::{Mailbox, Note};

    /// An event loop that only dials.
    struct TestLoop {
        poll: Poll,
        mailbox: Mailbox,
        timers: Timers,
        clock: Clock,
        dialer: Dialer,
    }

    impl TestLoop {
        fn new() -> TestLoop {
            let poll = Poll::new().unwrap();
            let mailbox = Mailbox::new(poll.registry(), tokens::WAKER).unwrap();
            let dialer = Dialer::new(Resolver::new(mailbox.post.clone()));
            TestLoop { poll, mailbox, timers: Timers::default(), clock: Clock::default(), dialer }
        }

        fn open(&mut self, link: u64, address: &str, within: Duration) -> Option<Dialled> {
            let now = self.clock.now();
            let mut context = Context { registry: self.poll.registry(), timers: &mut self.timers, now };
            self.dialer.open(LinkId(link), address.parse().unwrap(), within, &mut context)
        }

        /// Runs the loop until an attempt has a result.
        fn result(&mut self) -> Dialled {
            let mut events = Events::with_capacity(16);
            let give_up = self.clock.now() + Duration::from_secs(60);
            loop {
                let timeout = self.timers.next().map_or(Duration::from_secs(1), |at| at.since(self.clock.now()));
                self.poll.poll(&mut events, Some(timeout)).unwrap();
                let now = self.clock.now();
                assert!(now < give_up, "nothing came");
                let mut context = Context { registry: self.poll.registry(), timers: &mut self.timers, now };
                for event in &events {
                    if let tokens::Source::Dial(key) = tokens::source(event.token())
                        && let Some(result) = self.dialer.ready(key, &mut context)
                    {
                        return result;
                    }
                }
                while let Some(Note::Resolved { name, found }) = self.mailbox.take() {
                    if let Some(result) = self.dialer.resolved(&name, &found, &mut context).pop() {
                        return result;
                    }
                }
                while let Some(who) = context.timers.expire(now) {
                    let TimerOwner::Dial(key) = who else { panic!("{who:?}") };
                    if let Some(result) = self.dialer.expired(key as usize, &mut context) {
                        return result;
                    }
                }
            }
        }
    }

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn a_number_is_connected_and_leaves_no_timer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(1, &listener.local_addr().unwrap().to_string(), LONG).is_none());
        let Dialled::Connected { link, stream, .. } = test_loop.result() else { panic!("refused") };
        assert_eq!(link, LinkId(1));
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
        assert_eq!(test_loop.timers.next(), None);
        assert!(test_loop.dialer.dials.is_empty());
    }

    #[test]
    fn a_name_with_two_addresses_reaches_the_one_that_listens() {
        // `localhost` means ::1 and 127.0.0.1 on many machines, and at least one of them everywhere. Only IPv4
        // listens here.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(3, &format!("localhost:{port}"), LONG).is_none());
        let result = test_loop.result();
        assert!(matches!(result, Dialled::Connected { link: LinkId(3), .. }), "{result:?}");
    }

    #[test]
    fn every_address_is_tried_before_giving_up() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(5, &format!("two.invalid:{port}"), LONG).is_none());
        // Replace the name server's answer: nobody listens on 127.0.0.9.
        let found = Ok(vec!["127.0.0.9".parse().unwrap(), "127.0.0.1".parse().unwrap()]);
        let now = test_loop.clock.now();
        let mut context = Context { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now };
        let at_once = test_loop.dialer.resolved("two.invalid", &found, &mut context).pop();
        let result = at_once.unwrap_or_else(|| test_loop.result());
        let Dialled::Connected { stream, .. } = result else { panic!("{result:?}") };
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
    }

    #[test]
    fn a_closed_port_is_refused_with_a_reason_for_people() {
        let port = {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.local_addr().unwrap().port()
        };
        let mut test_loop = TestLoop::new();
        let result = test_loop.open(7, &format!("127.0.0.1:{port}"), LONG).unwrap_or_else(|| test_loop.result());
        let Dialled::Refused { link, reason, .. } = result else { panic!("connected") };
        assert_eq!(link, LinkId(7));
        assert_eq!(reason, format!("127.0.0.1:{port}: connection refused; nobody listens there"));
        assert_eq!(test_loop.timers.next(), None);
    }

    #[test]
    fn an_unknown_name_is_refused_and_names_the_name() {
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(9, "nobody.invalid:9101", LONG).is_none());
        let Dialled::Refused { reason, .. } = test_loop.result() else { panic!("connected") };
        assert!(reason.contains("nobody.invalid"), "{reason}");
    }

    #[test]
    fn a_look_up_that_takes_too_long_is_given_up() {
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(11, "nobody.invalid:9101", Duration::from_micros(1)).is_none());
        let at = test_loop.timers.next().unwrap();
        assert_eq!(test_loop.timers.expire(at), Some(TimerOwner::Dial(0)));
        let mut context = Context { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now: at };
        let result = test_loop.dialer.expired(0, &mut context);
        let Some(Dialled::Refused { reason, .. }) = result else { panic!("{result:?}") };
        assert!(reason.contains("looking up"), "{reason}");
        assert!(test_loop.dialer.dials.is_empty());
    }

    #[test]
    fn two_attempts_wait_for_one_look_up_and_a_cancelled_one_hears_nothing() {
        let mut test_loop = TestLoop::new();
        for link in [1, 3, 5] {
            assert!(test_loop.open(link, "nobody.invalid:9101", LONG).is_none());
        }
        assert!(test_loop.dialer.cancel(LinkId(3), &mut test_loop.timers));
        assert!(!test_loop.dialer.cancel(LinkId(3), &mut test_loop.timers));
        let now = test_loop.clock.now();
        let mut context = Context { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now };
        let results = test_loop.dialer.resolved("nobody.invalid", &Err("gone".into()), &mut context);
        let links: Vec<LinkId> = results
            .iter()
            .map(|result| match result {
                Dialled::Refused { link, .. } | Dialled::Connected { link, .. } => *link,
            })
            .collect();
        assert_eq!(links, [LinkId(1), LinkId(5)]);
        assert_eq!(test_loop.timers.next(), None);
    }

    /// Not every system connects a socket to itself.
    #[test]
    #[cfg(target_os = "linux")]
    fn a_connection_to_itself_is_none() {
        // Bound and connected to the same port: this causes on purpose what otherwise happens by chance.
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&"127.0.0.1:0".parse::<SocketAddr>().unwrap().into()).unwrap();
        let own = socket.local_addr().unwrap();
        socket.connect(&own).unwrap();
        socket.set_nonblocking(true).unwrap();
        let stream = TcpStream::from_std(socket.into());
        assert_eq!(connected(&stream).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
