//! Sends one report to the supervisor. The DNS lookup, connect, send and close must all finish within
//! [`REPORT_TIMEOUT`].

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use mutirao_transport::blocking::{BlockingStream, MIN_TIMEOUT, http};
use mutirao_transport::stream::LINGER_BYTES;
use mutirao_wire::{Address, Host};

use super::tls::Tls;
use crate::limits::{LINGER, REPORT_TIMEOUT};
use crate::sockets::resolver::look_up;

/// The result of a DNS lookup.
type LookupResult = Result<Vec<IpAddr>, String>;

/// Sends reports to one supervisor, each on its own connection.
pub(super) struct ReportSender {
    address: Address,
    tls: Option<Tls>,
    /// A DNS lookup that outlasted its report's timeout. The next report uses its result, so only one lookup runs at a
    /// time.
    pending_lookup: Option<Receiver<LookupResult>>,
}

impl ReportSender {
    pub(super) fn new(address: Address, tls: Option<Tls>) -> ReportSender {
        ReportSender { address, tls, pending_lookup: None }
    }

    /// Sends a report as one line. `Ok` means that the supervisor's host received it, not that the application read it.
    pub(super) fn deliver(&mut self, line: &[u8]) -> Result<(), String> {
        self.deliver_within(line, REPORT_TIMEOUT)
    }

    /// Sends a report as an HTTP POST. `Ok` means that the answer has a status of 2xx.
    pub(super) fn post(&mut self, path: &str, body: &[u8]) -> Result<(), String> {
        let mut stream = self.open(REPORT_TIMEOUT)?;
        let fields =
            format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
        let head = http::request("POST", path, &self.address, &fields);
        stream.write_all(&[head.as_bytes(), body].concat()).map_err(|error| send_error(&error))?;
        let status = http::read_status(&mut BufReader::new(&mut stream));
        close_gracefully(stream);
        match status {
            Ok(Ok(200..300)) => Ok(()),
            Ok(Ok(status)) => Err(format!("the supervisor answered POST {path} with the status {status}")),
            _ => Err("the supervisor sent no HTTP answer in time; for plain TCP, leave out http://".to_owned()),
        }
    }

    fn open(&mut self, timeout: Duration) -> Result<BlockingStream, String> {
        let deadline = Instant::now() + timeout;
        let addresses = self.addresses(deadline)?;
        let stream = connect(&addresses, self.address.port, deadline)?;
        Ok(BlockingStream::new(stream, Some(deadline)))
    }

    fn deliver_within(&mut self, line: &[u8], timeout: Duration) -> Result<(), String> {
        let mut stream = self.open(timeout)?;
        match &self.tls {
            None => stream.write_all(line).map_err(|error| send_error(&error))?,
            Some(tls) => tls.send(&mut stream, &self.address.host, line)?,
        }
        close_gracefully(stream);
        Ok(())
    }

    fn addresses(&mut self, deadline: Instant) -> LookupResult {
        let name = match &self.address.host {
            Host::Ip(ip) => return Ok(vec![*ip]),
            Host::Name(name) => name,
        };
        let pending_lookup = match self.pending_lookup.take() {
            Some(pending_lookup) => pending_lookup,
            None => {
                let (answer, pending_lookup) = bounded(1);
                let wanted = name.clone();
                let thread = thread::Builder::new().name("supervisor-name".into()).stack_size(256 * 1024);
                let run_lookup = move || {
                    let _ = answer.send(look_up(&wanted));
                };
                thread.spawn(run_lookup).map_err(|error| format!("cannot look up the name {name}: {error}"))?;
                pending_lookup
            }
        };
        match pending_lookup.recv_timeout(time_left(deadline)) {
            Ok(found) => found,
            Err(RecvTimeoutError::Timeout) => {
                self.pending_lookup = Some(pending_lookup);
                Err(format!("looking up the name {name} takes too long"))
            }
            Err(RecvTimeoutError::Disconnected) => Err(format!("cannot look up the name {name}")),
        }
    }
}

/// Connects to the first address that accepts. Each gets an equal share of the time.
fn connect(addresses: &[IpAddr], port: u16, deadline: Instant) -> Result<TcpStream, String> {
    let mut failure = "the host name has no address".to_owned();
    for (nth, ip) in addresses.iter().enumerate() {
        let rest = u32::try_from(addresses.len() - nth).unwrap_or(u32::MAX);
        let socket = SocketAddr::new(*ip, port);
        match TcpStream::connect_timeout(&socket, (time_left(deadline) / rest).max(MIN_TIMEOUT)) {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = format!("cannot connect to {socket}: {error}"),
        }
    }
    Err(failure)
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// A human-readable explanation of why a report was not sent.
pub(super) fn send_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => {
            "the supervisor accepted the connection, but did not accept the whole report in time".to_owned()
        }
        ErrorKind::WriteZero | ErrorKind::UnexpectedEof => {
            "the supervisor closed the connection before it had received the report".to_owned()
        }
        _ => format!("sending the report failed: {error}"),
    }
}

/// Closes the connection gracefully. Input is drained first, because unread input would cause a reset that may discard
/// the report.
fn close_gracefully(mut stream: BlockingStream) {
    if stream.socket.shutdown(Shutdown::Write).is_err() {
        return;
    }
    stream.deadline = stream.deadline.min(Some(Instant::now() + LINGER));
    let _ = io::copy(&mut stream.take(u64::from(LINGER_BYTES)), &mut io::sink());
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(300);
    const DEADLINE: Duration = Duration::from_secs(20);

    fn report_sender(listener: &TcpListener) -> ReportSender {
        ReportSender::new(Address::of(listener.local_addr().unwrap()), None)
    }

    fn listener() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    #[test]
    fn a_supervisor_that_never_reads_costs_no_more_than_the_timeout() {
        let listener = listener();
        let begun = Instant::now();
        // The report is larger than the socket buffers on both sides.
        let reason = report_sender(&listener).deliver_within(&vec![b'x'; 64 << 20], SHORT).unwrap_err();
        assert_eq!(reason, "the supervisor accepted the connection, but did not accept the whole report in time");
        assert!(begun.elapsed() < DEADLINE, "{:?}", begun.elapsed());
        // A report that fits into the buffers is accepted.
        assert_eq!(report_sender(&listener).deliver_within(b"{}\n", DEADLINE), Ok(()));
    }

    #[test]
    fn a_supervisor_that_replies_still_gets_the_whole_report() {
        let listener = listener();
        let mut courier = report_sender(&listener);
        // Exceed the socket buffers on both sides, so that data is still in transit when the last byte is written.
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
    fn an_unknown_name_is_reported_as_such() {
        // RFC 6761: names under `invalid` never exist.
        let address = Address { host: Host::Name("nobody.invalid".to_owned()), port: 1 };
        let reason = ReportSender::new(address, None).deliver_within(b"{}\n", Duration::from_secs(60)).unwrap_err();
        assert!(reason.contains("nobody.invalid"), "{reason}");
    }

    #[test]
    fn a_slow_lookup_is_reused_by_the_next_report() {
        let listener = listener();
        let port = listener.local_addr().unwrap().port();
        let mut report_sender = ReportSender::new(Address { host: Host::Name("slow.invalid".to_owned()), port }, None);
        let (answer, pending_lookup) = bounded(1);
        report_sender.pending_lookup = Some(pending_lookup);
        let reason = report_sender.deliver_within(b"{}\n", SHORT).unwrap_err();
        assert_eq!(reason, "looking up the name slow.invalid takes too long");
        answer.send(Ok(vec![IpAddr::from([127, 0, 0, 1])])).unwrap();
        assert_eq!(report_sender.deliver_within(b"{}\n", Duration::from_secs(20)), Ok(()));
        assert!(report_sender.pending_lookup.is_none(), "the next one looks anew");
    }

    #[test]
    fn an_address_that_refuses_leaves_time_for_the_next_one() {
        let taken = listener();
        let port = taken.local_addr().unwrap().port();
        let addresses = [IpAddr::from([127, 0, 0, 77]), IpAddr::from([127, 0, 0, 1])];
        let stream = connect(&addresses, port, Instant::now() + Duration::from_secs(20)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), taken.local_addr().unwrap());
        assert_eq!(connect(&[], port, Instant::now()).unwrap_err(), "the host name has no address");
    }
}
