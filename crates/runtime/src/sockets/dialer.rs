//! Opens connections: looks up names, tries each address in turn, and gives up at a deadline.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry};
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Host};
use slab::Slab;

use super::resolver::Resolver;
use crate::event_loop::timers::{TimerOwner, Timers};
use crate::event_loop::tokens;

/// The result of a connection attempt.
#[derive(Debug)]
pub(crate) enum DialResult {
    /// The connection is open. The caller registers it under its own token.
    Connected {
        /// The link id of the request.
        link: LinkId,
        /// The requested address.
        address: Address,
        stream: TcpStream,
    },
    /// The connection could not be opened.
    Refused {
        /// The link id of the request.
        link: LinkId,
        /// The requested address.
        address: Address,
        /// A human-readable reason.
        reason: String,
        /// Whether the last address tried has answered that nothing listens there.
        is_port_closed: bool,
    },
}

/// The parts of the event loop that the dialer uses.
pub(crate) struct DialContext<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) timers: &'a mut Timers,
    /// The time of the current loop iteration.
    pub(crate) now: Time,
}

/// All running connection attempts.
pub(crate) struct Dialer {
    attempts: Slab<ConnectAttempt>,
    resolver: Resolver,
    /// Host names with a DNS lookup in progress. All attempts for a name share one lookup, even those that start later,
    /// so lookups cannot pile up behind a slow name server.
    pending_lookups: BTreeSet<String>,
}

struct ConnectAttempt {
    link: LinkId,
    address: Address,
    /// The address that is actually dialled. It differs from `address` if a lab's master has moved to a new address.
    route: Address,
    timeout: Duration,
    /// Deadline of the whole attempt.
    deadline: Time,
    /// When the timer fires: the deadline for the current address or for the DNS lookup.
    timer_at: Time,
    /// Addresses that are still to be tried.
    untried: VecDeque<SocketAddr>,
    /// The address that is being tried. `None` during the name look-up.
    current: Option<(SocketAddr, TcpStream)>,
    /// Why the last address failed.
    failure: Option<String>,
    /// Whether that failure is a refusal.
    is_port_closed: bool,
}

impl Dialer {
    pub(crate) fn new(resolver: Resolver) -> Dialer {
        Dialer { attempts: Slab::new(), resolver, pending_lookups: BTreeSet::new() }
    }

    /// Starts a connection attempt. Returns the result if it is known immediately; otherwise a later call returns it.
    pub(crate) fn open(
        &mut self,
        link: LinkId,
        address: Address,
        timeout: Duration,
        context: &mut DialContext<'_>,
    ) -> Option<DialResult> {
        let deadline = context.now + timeout;
        let route = mutirao_transport::routes::resolve(&address);
        let untried = route.socket().into_iter().collect();
        let mut attempt = ConnectAttempt {
            link,
            address,
            route,
            timeout,
            deadline,
            timer_at: Time::FAR,
            untried,
            current: None,
            failure: None,
            is_port_closed: false,
        };
        if !attempt.untried.is_empty() {
            let key = self.attempts.insert(attempt);
            return self.try_next(key, context);
        }
        let name = attempt.route.host.to_string();
        if !self.pending_lookups.contains(&name) {
            if let Err(error) = self.resolver.resolve(&name, self.pending_lookups.len()) {
                return Some(DialResult::Refused {
                    link,
                    address: attempt.address,
                    reason: format!("cannot look up {name}: {error}"),
                    is_port_closed: false,
                });
            }
            self.pending_lookups.insert(name);
        }
        attempt.timer_at = deadline;
        let key = self.attempts.insert(attempt);
        context.timers.arm(deadline, TimerOwner::Dial(timer_index(key)));
        None
    }

    /// Cancels an attempt. Returns whether there was one.
    pub(crate) fn cancel(&mut self, link: LinkId, timers: &mut Timers) -> bool {
        let Some((key, _)) = self.attempts.iter().find(|(_, attempt)| attempt.link == link) else { return false };
        self.remove(key, timers);
        true
    }

    /// Resumes all attempts that were waiting for `name` to be resolved.
    pub(crate) fn on_resolved(
        &mut self,
        name: &str,
        found: &Result<Vec<IpAddr>, String>,
        context: &mut DialContext<'_>,
    ) -> Vec<DialResult> {
        self.pending_lookups.remove(name);
        let waits =
            |attempt: &ConnectAttempt| matches!(attempt.unresolved_host(), Some(Host::Name(wanted)) if wanted == name);
        let waiting: Vec<usize> =
            self.attempts.iter().filter(|(_, attempt)| waits(attempt)).map(|(key, _)| key).collect();
        let mut results = Vec::new();
        for key in waiting {
            let attempt = &mut self.attempts[key];
            match found {
                Ok(addresses) => {
                    attempt.untried.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, attempt.route.port)))
                }
                Err(reason) => attempt.failure = Some(reason.clone()),
            }
            results.extend(self.try_next(key, context));
        }
        results
    }

    /// Handles a readiness event on an attempt's socket.
    pub(crate) fn on_ready(&mut self, key: usize, context: &mut DialContext<'_>) -> Option<DialResult> {
        let attempt = self.attempts.get_mut(key)?;
        let (address, stream) = attempt.current.as_ref()?;
        match is_connected(stream) {
            Ok(false) => None,
            Ok(true) => {
                let attempt = self.remove(key, context.timers);
                let (_, stream) = attempt.current?;
                Some(DialResult::Connected { link: attempt.link, address: attempt.address, stream })
            }
            Err(error) => {
                attempt.failure = Some(describe_error(*address, &error));
                attempt.is_port_closed = error.kind() == ErrorKind::ConnectionRefused;
                self.try_next(key, context)
            }
        }
    }

    /// Handles the timer of an attempt.
    pub(crate) fn on_timeout(&mut self, key: usize, context: &mut DialContext<'_>) -> Option<DialResult> {
        let attempt = self.attempts.get_mut(key)?;
        // The timer has fired and no longer exists.
        attempt.timer_at = Time::FAR;
        attempt.is_port_closed = false;
        if let Some((address, _)) = &attempt.current {
            attempt.failure = Some(format!("{address} did not answer in time"));
        } else {
            attempt.failure = Some(format!("looking up {} took more than {:?}", attempt.route.host, attempt.timeout));
        }
        self.try_next(key, context)
    }

    /// Tries the remaining addresses until a connect is in progress. Each address gets an equal share of the remaining
    /// time.
    fn try_next(&mut self, key: usize, context: &mut DialContext<'_>) -> Option<DialResult> {
        let attempt = self.attempts.get_mut(key)?;
        // Dropping the old socket also removes it from the poll.
        attempt.current = None;
        context.timers.cancel(attempt.timer_at, TimerOwner::Dial(timer_index(key)));
        attempt.timer_at = Time::FAR;
        while context.now < attempt.deadline
            && let Some(address) = attempt.untried.pop_front()
        {
            let connecting = TcpStream::connect(address).and_then(|mut stream| {
                let interest = Interest::READABLE | Interest::WRITABLE;
                context.registry.register(&mut stream, tokens::dial(key), interest)?;
                Ok(stream)
            });
            match connecting {
                Ok(stream) => {
                    let tries = u32::try_from(attempt.untried.len() + 1).unwrap_or(u32::MAX);
                    attempt.current = Some((address, stream));
                    attempt.timer_at = context.now + attempt.deadline.since(context.now) / tries;
                    context.timers.arm(attempt.timer_at, TimerOwner::Dial(timer_index(key)));
                    return None;
                }
                Err(error) => {
                    attempt.failure = Some(describe_error(address, &error));
                    attempt.is_port_closed = error.kind() == ErrorKind::ConnectionRefused;
                }
            }
        }
        let attempt = self.remove(key, context.timers);
        let reason = attempt.failure.unwrap_or_else(|| format!("no answer within {:?}", attempt.timeout));
        let ConnectAttempt { link, address, is_port_closed, .. } = attempt;
        Some(DialResult::Refused { link, address, reason, is_port_closed })
    }

    fn remove(&mut self, key: usize, timers: &mut Timers) -> ConnectAttempt {
        let attempt = self.attempts.remove(key);
        timers.cancel(attempt.timer_at, TimerOwner::Dial(timer_index(key)));
        attempt
    }
}

impl ConnectAttempt {
    /// The host that is being resolved for this attempt, if any.
    fn unresolved_host(&self) -> Option<&Host> {
        (self.current.is_none() && self.untried.is_empty() && self.failure.is_none()).then_some(&self.route.host)
    }
}

/// Converts a slab key to a timer index. Keys are small, because there is only one per link requested by the core.
fn timer_index(key: usize) -> u32 {
    u32::try_from(key).unwrap_or(u32::MAX)
}

/// Whether the connection is established.
fn is_connected(stream: &TcpStream) -> io::Result<bool> {
    if let Some(error) = stream.take_error()? {
        return Err(error);
    }
    let remote = match stream.peer_addr() {
        Ok(remote) => remote,
        Err(error) if error.kind() == ErrorKind::NotConnected => return Ok(false),
        Err(error) => return Err(error),
    };
    // When connecting to an unused ephemeral port, the OS may pick that same port as the source. The socket then
    // connects to itself through a TCP simultaneous open.
    if stream.local_addr()? == remote {
        return Err(io::Error::new(ErrorKind::ConnectionRefused, "connected to itself"));
    }
    Ok(true)
}

fn describe_error(address: SocketAddr, error: &io::Error) -> String {
    let why = match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused; nothing is listening there".to_owned(),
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
    use crate::event_loop::clock::LoopClock;
    use crate::event_loop::mailbox::{LoopMailbox, LoopMessage};

    /// A minimal event loop that drives only the dialer.
    struct TestLoop {
        poll: Poll,
        mailbox: LoopMailbox,
        timers: Timers,
        clock: LoopClock,
        dialer: Dialer,
    }

    impl TestLoop {
        fn new() -> TestLoop {
            let poll = Poll::new().unwrap();
            let mailbox = LoopMailbox::new(poll.registry(), tokens::WAKER).unwrap();
            let dialer = Dialer::new(Resolver::new(mailbox.sender.clone()));
            TestLoop { poll, mailbox, timers: Timers::default(), clock: LoopClock::default(), dialer }
        }

        fn open(&mut self, link: u64, address: &str, timeout: Duration) -> Option<DialResult> {
            let now = self.clock.now();
            let mut context = DialContext { registry: self.poll.registry(), timers: &mut self.timers, now };
            self.dialer.open(LinkId(link), address.parse().unwrap(), timeout, &mut context)
        }

        /// Runs the loop until an attempt has a result.
        fn result(&mut self) -> DialResult {
            let mut events = Events::with_capacity(16);
            let deadline = self.clock.now() + Duration::from_secs(60);
            loop {
                let timeout = self.timers.next().map_or(Duration::from_secs(1), |at| at.since(self.clock.now()));
                self.poll.poll(&mut events, Some(timeout)).unwrap();
                let now = self.clock.now();
                assert!(now < deadline, "nothing came");
                let mut context = DialContext { registry: self.poll.registry(), timers: &mut self.timers, now };
                for event in &events {
                    if let tokens::EventSource::Dial(key) = tokens::source(event.token())
                        && let Some(result) = self.dialer.on_ready(key, &mut context)
                    {
                        return result;
                    }
                }
                while let Some(LoopMessage::Resolved { name, found }) = self.mailbox.take() {
                    if let Some(result) = self.dialer.on_resolved(&name, &found, &mut context).pop() {
                        return result;
                    }
                }
                while let Some(owner) = context.timers.expire(now) {
                    let TimerOwner::Dial(key) = owner else { panic!("{owner:?}") };
                    if let Some(result) = self.dialer.on_timeout(key as usize, &mut context) {
                        return result;
                    }
                }
            }
        }
    }

    const LONG_TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn an_ip_address_is_connected_and_leaves_no_timer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(1, &listener.local_addr().unwrap().to_string(), LONG_TIMEOUT).is_none());
        let DialResult::Connected { link, stream, .. } = test_loop.result() else { panic!("refused") };
        assert_eq!(link, LinkId(1));
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
        assert_eq!(test_loop.timers.next(), None);
        assert!(test_loop.dialer.attempts.is_empty());
    }

    #[test]
    fn a_name_with_two_addresses_reaches_the_one_that_listens() {
        // `localhost` means ::1 and 127.0.0.1 on many machines, and at least one of them everywhere. Only IPv4
        // listens here.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(3, &format!("localhost:{port}"), LONG_TIMEOUT).is_none());
        let result = test_loop.result();
        assert!(matches!(result, DialResult::Connected { link: LinkId(3), .. }), "{result:?}");
    }

    #[test]
    fn every_address_is_tried_before_giving_up() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(5, &format!("two.invalid:{port}"), LONG_TIMEOUT).is_none());
        // Fake the DNS response. Nothing listens on 127.0.0.9.
        let found = Ok(vec!["127.0.0.9".parse().unwrap(), "127.0.0.1".parse().unwrap()]);
        let now = test_loop.clock.now();
        let mut context = DialContext { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now };
        let at_once = test_loop.dialer.on_resolved("two.invalid", &found, &mut context).pop();
        let result = at_once.unwrap_or_else(|| test_loop.result());
        let DialResult::Connected { stream, .. } = result else { panic!("{result:?}") };
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
    }

    #[test]
    fn a_closed_port_is_refused_with_a_readable_reason() {
        let port = {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.local_addr().unwrap().port()
        };
        let mut test_loop = TestLoop::new();
        let result =
            test_loop.open(7, &format!("127.0.0.1:{port}"), LONG_TIMEOUT).unwrap_or_else(|| test_loop.result());
        let DialResult::Refused { link, reason, is_port_closed: true, .. } = result else { panic!("connected") };
        assert_eq!(link, LinkId(7));
        assert_eq!(reason, format!("127.0.0.1:{port}: connection refused; nothing is listening there"));
        assert_eq!(test_loop.timers.next(), None);
    }

    #[test]
    fn an_unknown_host_is_named_in_the_error() {
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(9, "nobody.invalid:9101", LONG_TIMEOUT).is_none());
        let DialResult::Refused { reason, .. } = test_loop.result() else { panic!("connected") };
        assert!(reason.contains("nobody.invalid"), "{reason}");
    }

    #[test]
    fn a_slow_lookup_times_out() {
        let mut test_loop = TestLoop::new();
        assert!(test_loop.open(11, "nobody.invalid:9101", Duration::from_micros(1)).is_none());
        let at = test_loop.timers.next().unwrap();
        assert_eq!(test_loop.timers.expire(at), Some(TimerOwner::Dial(0)));
        let mut context = DialContext { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now: at };
        let result = test_loop.dialer.on_timeout(0, &mut context);
        let Some(DialResult::Refused { reason, .. }) = result else { panic!("{result:?}") };
        assert!(reason.contains("looking up"), "{reason}");
        assert!(test_loop.dialer.attempts.is_empty());
    }

    #[test]
    fn two_attempts_share_one_look_up_and_a_cancelled_one_gets_no_result() {
        let mut test_loop = TestLoop::new();
        for link in [1, 3, 5] {
            assert!(test_loop.open(link, "nobody.invalid:9101", LONG_TIMEOUT).is_none());
        }
        assert!(test_loop.dialer.cancel(LinkId(3), &mut test_loop.timers));
        assert!(!test_loop.dialer.cancel(LinkId(3), &mut test_loop.timers));
        let now = test_loop.clock.now();
        let mut context = DialContext { registry: test_loop.poll.registry(), timers: &mut test_loop.timers, now };
        let results = test_loop.dialer.on_resolved("nobody.invalid", &Err("gone".into()), &mut context);
        let links: Vec<LinkId> = results
            .iter()
            .map(|result| match result {
                DialResult::Refused { link, .. } | DialResult::Connected { link, .. } => *link,
            })
            .collect();
        assert_eq!(links, [LinkId(1), LinkId(5)]);
        assert_eq!(test_loop.timers.next(), None);
    }

    /// Not every system connects a socket to itself.
    #[test]
    #[cfg(target_os = "linux")]
    fn a_connection_to_itself_is_refused() {
        // Force a self-connection, which normally happens only by chance, by binding and connecting to the same port.
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&"127.0.0.1:0".parse::<SocketAddr>().unwrap().into()).unwrap();
        let own = socket.local_addr().unwrap();
        socket.connect(&own).unwrap();
        socket.set_nonblocking(true).unwrap();
        let stream = TcpStream::from_std(socket.into());
        assert_eq!(is_connected(&stream).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
