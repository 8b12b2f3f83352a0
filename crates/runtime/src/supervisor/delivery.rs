//! Sends one report: looks up the name, connects, sends and closes, all within [`REPORT_WITHIN`].

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use mutirao_transport::blocking::{SHORTEST, Stream, http};
use mutirao_wire::{Address, Host};

use super::tls::Tls;
use crate::limits::{LINGER, LINGER_BYTES, REPORT_WITHIN};
use crate::sockets::resolver::look_up;

/// The addresses of a name, or why there are none.
type Found = Result<Vec<IpAddr>, String>;

/// Sends reports to one supervisor, each on its own connection.
pub(super) struct Courier {
    address: Address,
    tls: Option<Tls>,
    /// A look-up that took longer than its report could wait. The next report uses its result, so there is only one
    /// look-up at a time.
    looking: Option<Receiver<Found>>,
}

impl Courier {
    pub(super) fn new(address: Address, tls: Option<Tls>) -> Courier {
        Courier { address, tls, looking: None }
    }

    /// Sends one line. `Ok` means that the supervisor's system has received it, not that somebody has read it.
    pub(super) fn deliver(&mut self, line: &[u8]) -> Result<(), String> {
        self.deliver_within(line, REPORT_WITHIN)
    }

    /// Sends a report as an HTTP POST. `Ok` means that the answer has a status of 2xx.
    pub(super) fn post(&mut self, path: &str, body: &[u8]) -> Result<(), String> {
        let mut stream = self.open(REPORT_WITHIN)?;
        let fields =
            format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
        let head = http::request("POST", path, &self.address, &fields);
        stream.write_all(&[head.as_bytes(), body].concat()).map_err(|error| unsent(&error))?;
        let status = http::read_status(&mut BufReader::new(&mut stream));
        finish(stream);
        match status {
            Ok(Ok(200..300)) => Ok(()),
            Ok(Ok(status)) => Err(format!("it answered POST {path} with the status {status}")),
            _ => Err("it sent no HTTP answer in time; for plain TCP, leave out http://".to_owned()),
        }
    }

    fn open(&mut self, within: Duration) -> Result<Stream, String> {
        let until = Instant::now() + within;
        let addresses = self.addresses(until)?;
        let stream = connect(&addresses, self.address.port, until)?;
        Ok(Stream::new(stream, Some(until)))
    }

    fn deliver_within(&mut self, line: &[u8], within: Duration) -> Result<(), String> {
        let mut stream = self.open(within)?;
        match &self.tls {
            None => stream.write_all(line).map_err(|error| unsent(&error))?,
            Some(tls) => tls.send(&mut stream, &self.address.host, line)?,
        }
        finish(stream);
        Ok(())
    }

    fn addresses(&mut self, until: Instant) -> Found {
        let name = match &self.address.host {
            Host::Ip(ip) => return Ok(vec![*ip]),
            Host::Name(name) => name,
        };
        let looking = match self.looking.take() {
            Some(looking) => looking,
            None => {
                let (answer, looking) = bounded(1);
                let wanted = name.clone();
                let thread = thread::Builder::new().name("supervisor-name".into()).stack_size(256 * 1024);
                let asks = move || {
                    let _ = answer.send(look_up(&wanted));
                };
                thread.spawn(asks).map_err(|error| format!("cannot look up the name {name}: {error}"))?;
                looking
            }
        };
        match looking.recv_timeout(left(until)) {
            Ok(found) => found,
            Err(RecvTimeoutError::Timeout) => {
                self.looking = Some(looking);
                Err(format!("looking up the name {name} takes too long"))
            }
            Err(RecvTimeoutError::Disconnected) => Err(format!("cannot look up the name {name}")),
        }
    }
}

/// Connects to the first address that accepts. Each gets an equal share of the time.
fn connect(addresses: &[IpAddr], port: u16, until: Instant) -> Result<TcpStream, String> {
    let mut trouble = "it has no address".to_owned();
    for (nth, ip) in addresses.iter().enumerate() {
        let rest = u32::try_from(addresses.len() - nth).unwrap_or(u32::MAX);
        let socket = SocketAddr::new(*ip, port);
        match TcpStream::connect_timeout(&socket, (left(until) / rest).max(SHORTEST)) {
            Ok(stream) => return Ok(stream),
            Err(error) => trouble = format!("cannot connect to {socket}: {error}"),
        }
    }
    Err(trouble)
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

/// Explains why a report was not sent, for people.
pub(super) fn unsent(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => {
            "it accepted the connection, but did not accept the whole report in time".to_owned()
        }
        ErrorKind::WriteZero | ErrorKind::UnexpectedEof => {
            "it closed the connection before it had received the report".to_owned()
        }
        _ => format!("sending the report failed: {error}"),
    }
}

/// Closes the connection so that everything sent arrives. Reads and discards what the supervisor sends, because
/// unread input would cause a reset, which may overtake the report.
fn finish(mut stream: Stream) {
    if stream.socket.shutdown(Shutdown::Write).is_err() {
        return;
    }
    stream.until = stream.until.min(Some(Instant::now() + LINGER));
    let _ = io::copy(&mut stream.take(u64::from(LINGER_BYTES)), &mut io::sink());
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(300);
    const PATIENCE: Duration = Duration::from_secs(20);

    fn courier(listener: &TcpListener) -> Courier {
        Courier::new(Address::of(listener.local_addr().unwrap()), None)
    }

    fn listener() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    #[test]
    fn a_supervisor_that_never_reads_costs_no_more_than_the_time() {
        let listener = listener();
        let begun = Instant::now();
        // More than the buffers of both sides hold.
        let reason = courier(&listener).deliver_within(&vec![b'x'; 64 << 20], SHORT).unwrap_err();
        assert_eq!(reason, "it accepted the connection, but did not accept the whole report in time");
        assert!(begun.elapsed() < PATIENCE, "{:?}", begun.elapsed());
        // A report that fits into the buffers is accepted.
        assert_eq!(courier(&listener).deliver_within(b"{}\n", PATIENCE), Ok(()));
    }

    #[test]
    fn what_the_supervisor_says_does_not_cost_it_the_report() {
        let listener = listener();
        let mut courier = courier(&listener);
        // More than the buffers of both sides hold, so that some of it is still in transit when the last byte is
        // written.
        let line = vec![b'y'; 16 << 20];
        let sender = thread::spawn({
            let line = line.clone();
            move || courier.deliver_within(&line, Duration::from_secs(20))
        });
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.write_all(&[b'!'; 10_000]).unwrap();
        let mut got = Vec::new();
        stream.read_to_end(&mut got).unwrap();
        drop(stream);
        assert_eq!(got, line);
        assert_eq!(sender.join().unwrap(), Ok(()));
    }

    #[test]
    fn a_name_that_does_not_exist_is_told_as_such() {
        // RFC 6761: names under `invalid` never exist.
        let address = Address { host: Host::Name("nobody.invalid".to_owned()), port: 1 };
        let reason = Courier::new(address, None).deliver_within(b"{}\n", Duration::from_secs(60)).unwrap_err();
        assert!(reason.contains("nobody.invalid"), "{reason}");
    }

    #[test]
    fn a_look_up_that_takes_too_long_answers_the_next_report() {
        let listener = listener();
        let port = listener.local_addr().unwrap().port();
        let mut courier = Courier::new(Address { host: Host::Name("slow.invalid".to_owned()), port }, None);
        let (answer, looking) = bounded(1);
        courier.looking = Some(looking);
        let reason = courier.deliver_within(b"{}\n", SHORT).unwrap_err();
        assert_eq!(reason, "looking up the name slow.invalid takes too long");
        answer.send(Ok(vec![IpAddr::from([127, 0, 0, 1])])).unwrap();
        assert_eq!(courier.deliver_within(b"{}\n", Duration::from_secs(20)), Ok(()));
        assert!(courier.looking.is_none(), "the next one looks anew");
    }

    #[test]
    fn an_address_that_refuses_leaves_time_for_the_next_one() {
        let taken = listener();
        let port = taken.local_addr().unwrap().port();
        let addresses = [IpAddr::from([127, 0, 0, 77]), IpAddr::from([127, 0, 0, 1])];
        let stream = connect(&addresses, port, Instant::now() + Duration::from_secs(20)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), taken.local_addr().unwrap());
        assert_eq!(connect(&[], port, Instant::now()).unwrap_err(), "it has no address");
    }
}
